"""The gateway's log. Clients cause most of its warnings, so each kind is limited, and is kept to one line."""

from __future__ import annotations

import logging
from collections import Counter
from time import monotonic

from zbroker._util.text import escape_text

BURST, WINDOW = 5, 10.0
"""Warnings of one kind that are logged within so many seconds. The next line counts the rest."""
LINE_MAX = 1000

logger = logging.getLogger("zbroker.kafka")
totals: Counter[str] = Counter()
"""All warnings since the start, by kind."""
_windows: dict[str, float] = {}
_counts: Counter[str] = Counter()


def warn(event: str, sentence: str) -> None:
    """Logs a warning, unless there were many of its kind just now."""
    if monotonic() >= _windows.get(event, 0.0):
        _windows[event] = monotonic() + WINDOW
        if (skipped := _counts.pop(event, 0) - BURST) > 0:
            sentence += f" (and {skipped} similar warnings before)"
    _counts[event] += 1
    totals[event] += 1
    if _counts[event] <= BURST:
        logger.warning("Kafka gateway: %s", escape_text(sentence[:LINE_MAX]), extra={"event": f"kafka_{event}"})

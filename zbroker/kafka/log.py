"""The gateway's log. Clients cause most of its warnings, so each kind is limited, and is kept to one line."""

from __future__ import annotations

import logging
from collections import Counter
from itertools import takewhile
from time import monotonic

from zbroker._util.text import escape_text

BURST, WINDOW = 5, 10.0
"""Warnings of one kind that are logged within so many seconds. The next line counts the rest."""
REPEAT_AFTER = 600.0
"""Seconds before the same sentence is logged again. A client that is refused tries many times a second."""
LINE_MAX = 1000

logger = logging.getLogger("zbroker.kafka")
totals: Counter[str] = Counter()
"""All warnings since the start, by kind."""
_windows: dict[tuple[str, bool], float] = {}
_counts: Counter[tuple[str, bool]] = Counter()
_quiet_until: dict[str, float] = {}
"""By sentence, the oldest first. It has only those that were logged, so `BURST` limits its size."""


def warn(event: str, sentence: str, *, is_temporary: bool = False) -> None:
    """Logs a warning, unless it is a repetition, or there were many of its kind just now.

    Args:
        is_temporary: clients try again by themselves, as in a fail-over. That is logged as information, since the nodes
            warn of the cause if it lasts.
    """
    now, sentence = monotonic(), sentence[:LINE_MAX]
    if not is_temporary:
        totals[event] += 1
    if now < _quiet_until.get(sentence, 0.0):
        return
    kind, skipped = (event, is_temporary), 0
    if now >= _windows.get(kind, 0.0):
        _windows[kind] = now + WINDOW
        skipped = _counts.pop(kind, 0) - BURST
    _counts[kind] += 1
    if _counts[kind] > BURST:
        return
    for old in list(takewhile(lambda said: _quiet_until[said] <= now, _quiet_until)):
        del _quiet_until[old]
    _quiet_until[sentence] = now + REPEAT_AFTER
    if skipped > 0:
        sentence += f" (and {skipped} similar warnings before)"
    level = logging.INFO if is_temporary else logging.WARNING
    logger.log(level, "Kafka gateway: %s", escape_text(sentence), extra={"event": f"kafka_{event}"})

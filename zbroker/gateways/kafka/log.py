"""The gateway's log. Clients cause most of its warnings, so each kind is limited, and is kept to one line."""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from time import monotonic

from zbroker.base.log_limits import LogLimiter
from zbroker.base.text import escape_text

BURST, WINDOW = 5, 10.0
"""Warnings of one kind that are logged within so many seconds. The next line counts the rest."""
REPEAT_AFTER = 600.0
"""Seconds before the same sentence is logged again. A client that is refused tries many times a second."""
SENTENCES_MAX = 5000
LINE_MAX = 1000

logger = logging.getLogger("zbroker.kafka")
totals: Counter[str] = Counter()
"""All warnings since the start, by kind."""
_bursts: defaultdict[tuple[str, bool], LogLimiter] = defaultdict(lambda: LogLimiter(WINDOW, BURST))
_sentences = LogLimiter(REPEAT_AFTER, SENTENCES_MAX)


def warn(event: str, sentence: str, *, is_temporary: bool = False) -> None:
    """Logs a warning, unless it is a repetition, or there were many of its kind just now.

    Args:
        is_temporary: clients try again by themselves, as in a fail-over. That is logged as information, since the nodes
            warn of the cause if it lasts.
    """
    now, sentence = monotonic(), sentence[:LINE_MAX]
    if not is_temporary:
        totals[event] += 1
    burst = _bursts[event, is_temporary]
    if _sentences.is_repeat(sentence, now) or not burst.admits(sentence, now):
        return
    _sentences.admits(sentence, now)  # only now: a sentence that a burst has hidden is no repetition next time
    if skipped := burst.take_left_out():
        sentence += f" (and {skipped} similar warnings before)"
    level = logging.INFO if is_temporary else logging.WARNING
    logger.log(level, "Kafka gateway: %s", escape_text(sentence), extra={"event": f"kafka_{event}"})

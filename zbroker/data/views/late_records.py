"""Sums up the records that have arrived for final periods, for the log and for the finding `view_failing`. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from zbroker.base.text import format_count

KEYS_SHOWN = 5
KEY_LENGTH_SHOWN = 40


class LateRecords(NamedTuple):
    """Some ignored records of one topic.

    Attributes:
        oldest, newest: their timestamps.
        keys: the first of their keys in alphabetical order, one more than are shown.
    """

    number: int
    oldest: int
    newest: int
    keys: list[str]

    def plus(self, other: LateRecords) -> LateRecords:
        """Returns the records of both."""
        return LateRecords(
            self.number + other.number,
            min(self.oldest, other.oldest),
            max(self.newest, other.newest),
            sorted({*self.keys, *other.keys})[: KEYS_SHOWN + 1],
        )

    def describe(self, topic: str, describe_time: Callable[[int], str]) -> str:
        """Returns the records' number, times and keys.

        >>> LateRecords(2, 5, 7, ["m08"]).describe("meters", str)
        '2 late records of meters (5 to 7; m08)'
        """
        times = " to ".join(dict.fromkeys(map(describe_time, (self.oldest, self.newest))))
        keys = ", ".join(self.keys[:KEYS_SHOWN]) + (" and other keys" if len(self.keys) > KEYS_SHOWN else "")
        return f"{format_count(self.number, 'late record')} of {topic} ({'; '.join(filter(None, (times, keys)))})"

"""Decides how long a bridge gathers records before it writes them. Times are monotonic seconds.

Each commit of SQLite writes many pages, however few rows it has, and that wears out an SD card. So a steady stream of
records is written only once in each interval.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from zbroker.client.records import Record

FREE_WRITES = 10
"""After a quiet time, about so many writes need not wait, as in a token bucket. So rare records are not late."""
RECORDS_MAX, BYTES_MAX = 5000, 4 << 20
"""With so much, the write does not wait any longer. So gathering neither limits the rate nor takes much memory."""


class Gathering:
    """Keeps a steady stream to one write in each interval. With an interval of 0, no record waits."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._write_at = -inf
        self._records = self._bytes = 0

    def goes_on(self, now: float) -> bool:
        """Returns whether the records since the last write are to wait for more."""
        return now < self._write_at and self._records < RECORDS_MAX and self._bytes < BYTES_MAX

    def add(self, records: Sequence[Record], now: float) -> None:
        """Counts records that are to be written."""
        self._records += len(records)
        if self.goes_on(now):
            self._bytes += sum(map(_size_of, records))

    def on_written(self, now: float) -> None:
        """Notes that the sink is done with all records."""
        saved_from = now - FREE_WRITES * self._interval_s
        self._write_at = min(max(self._write_at, saved_from), now) + self._interval_s
        self._records = self._bytes = 0


def _size_of(record: Record) -> int:
    parts = [record.key, record.value, *(value for _, value in record.headers)]
    return sum(len(part) for part in parts if part)

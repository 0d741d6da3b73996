"""`--speed`: when each record of a replay is due. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zbroker import Record


class Pace:
    """All times count from the moment when the first record left, so that delays do not add up."""

    def __init__(self, speed: float) -> None:
        self._seconds_per_ms = 0.001 / speed
        self._origin: tuple[int, float] | None = None

    def begin(self, record: Record, now: float) -> None:
        """A record has left. Only the first one counts."""
        if self._origin is None:
            self._origin = record.timestamp, now

    def time_of(self, record: Record) -> float:
        """When a record is due, on the clock of `now`."""
        assert self._origin is not None
        timestamp, began = self._origin
        return began + (record.timestamp - timestamp) * self._seconds_per_ms

    def count_due(self, records: Sequence[Record], now: float) -> int:
        """How many of the first records may leave."""
        if self._origin is None:
            return min(1, len(records))
        return next((index for index, record in enumerate(records) if self.time_of(record) > now), len(records))

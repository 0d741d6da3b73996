"""Counts the records and bytes that a partition has taken since its node started, and gives their recent rates.

The rates are exponential moving averages for each second. They need no update every second, which spares idle
partitions any work: an update lets them decay by the time since the last one.
"""

from __future__ import annotations

SMOOTHING = 0.3
"""How much the latest second counts in the smoothed rates."""
SECOND_MS = 1000


class IngestMeter:
    """One partition's records and bytes.

    Attributes:
        records, size: taken in so far; the partition counts them here.
        records_rate, size_rate: a second, smoothed, as of the last look.
    """

    __slots__ = ("_looked_at", "_seen", "records", "records_rate", "size", "size_rate")

    def __init__(self) -> None:
        self.records = self.size = 0
        self.records_rate = self.size_rate = 0.0
        self._seen = (0, 0)
        self._looked_at = 0

    def update_rates(self, now: int) -> None:
        """Brings the rates up to date, if a second has passed.

        >>> meter = IngestMeter()
        >>> meter.records = 100
        >>> meter.update_rates(1000); meter.records_rate
        30.0
        >>> meter.update_rates(60_000); round(meter.records_rate, 3)
        0.0
        """
        passed = (now - self._looked_at + SECOND_MS // 2) // SECOND_MS
        if passed < 1:
            return
        decay = (1 - SMOOTHING) ** passed
        records, size = self._seen
        self.records_rate = self.records_rate * decay + (self.records - records) * SMOOTHING
        self.size_rate = self.size_rate * decay + (self.size - size) * SMOOTHING
        self._seen, self._looked_at = (self.records, self.size), now

"""Partitions that take no records at present, and why. The log says so long before the records' time is up.

Pure, and without cost while partitions take records.
"""

from __future__ import annotations

from zbroker.client.logger import log

WARN_AFTER = 5.0
"""Seconds that a record has waited before the log warns. An election takes less."""
WARN_INTERVAL = 30.0


class StalledPartitions:
    """By topic and partition, why records wait."""

    def __init__(self) -> None:
        self.reasons: dict[tuple[str, int], str] = {}
        self._warn_at = 0.0

    def add(self, tp: tuple[str, int], since: float, reason: str, now: float) -> None:
        """A partition did not take its records; `since`: when its oldest batch was opened."""
        self.reasons[tp] = reason
        if now >= max(since + WARN_AFTER, self._warn_at):
            self._warn_at = now + WARN_INTERVAL
            log.warning("%s; trying on", self.describe())

    def remove(self, tp: tuple[str, int]) -> None:
        """The partition has taken a record, or has none waiting."""
        self.reasons.pop(tp, None)

    def describe(self) -> str:
        """The latest of them in a sentence; empty if there is none."""
        if not self.reasons:
            return ""
        (topic, partition), reason = next(reversed(self.reasons.items()))
        others = len(self.reasons) - 1
        verb = f"and {others} more take" if others else "takes"
        return f"{topic}/{partition} {verb} no records now: {reason}"

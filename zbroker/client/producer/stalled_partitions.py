"""Tracks the partitions that do not take a producer's records at present, and logs why.

A producer retries for minutes or for ever, for example while a partition has no leader or its disk is full. Without a
warning, the program would seem to hang. The reasons also go into the errors of waits that time out, and tell the
accumulator which topics must not use up the buffer of the others.

If no node answers at all, the metadata's warning names that cause, and no partition is blamed.

Pure, and without cost while partitions take records.
"""

from __future__ import annotations

from zbroker.base.log_limits import USUAL_GAP_S
from zbroker.client.lasting_warning import LastingWarning
from zbroker.client.network.metadata import MetadataCache

WARN_AFTER = 5.0
"""Seconds that a record has waited before the log tells of it. An election takes less."""


class StalledPartitions:
    """By topic and partition, why records wait.

    Attributes:
        warned_of: the partition that the log has named last, until it takes a record.
    """

    def __init__(self, metadata: MetadataCache) -> None:
        self.reasons: dict[tuple[str, int], str] = {}
        self.warned_of: tuple[str, int] | None = None
        self._metadata = metadata
        self._warning = LastingWarning()
        self._stalled_at = 0.0
        """When the first of the partitions did not take its records."""

    def add(self, tp: tuple[str, int], since: float, reason: str, now: float, *, is_answer: bool) -> None:
        """Notes that a partition did not take its records.

        Args:
            since: when its oldest batch was opened.
            is_answer: the reason itself shows that a node answers.
        """
        if not self.reasons:
            self._stalled_at = now
        self.reasons[tp] = reason
        metadata = self._metadata
        if not is_answer and (metadata.unreachable_reason or metadata.answered_at < self._stalled_at):
            return
        if now < max(since, metadata.recovered_at) + WARN_AFTER:
            return
        grace_s = 0.0 if is_answer else USUAL_GAP_S  # a missing leader comes back by itself, but a full disk stays full
        has_warned = self._warning.note(f"{self.describe()}; trying on", now, since, grace_s=grace_s)
        if has_warned or self.warned_of is None:
            self.warned_of = next(reversed(self.reasons))

    def on_accepted(self, tp: tuple[str, int], now: float) -> None:
        """Notes that a partition has taken a record."""
        self.remove(tp)
        if tp == self.warned_of:
            self.warned_of = None
            self._warning.end(f"{tp[0]}/{tp[1]} takes records again", now)

    def remove(self, tp: tuple[str, int]) -> None:
        """Notes that a partition has no records waiting."""
        self.reasons.pop(tp, None)

    def refused_topics(self) -> set[str]:
        """Returns the topics of these partitions, unless no node answers at all."""
        return set() if self._metadata.unreachable_reason else {topic for topic, _ in self.reasons}

    def describe(self) -> str:
        """Returns the latest of them in a sentence; empty if there is none."""
        if not self.reasons:
            return ""
        (topic, partition), reason = next(reversed(self.reasons.items()))
        others = len(self.reasons) - 1
        verb = f"and {others} more take" if others else "takes"
        return f"{topic}/{partition} {verb} no records now: {reason}"

"""Keeps a series of `GaplessProducer`s from storing a batch twice when a timed-out attempt reaches the log late.

A gapless producer stops as soon as a topic's schema refuses one of its records, so that nothing is stored behind the
gap. The program that owns it then reads the log to see what was stored, and continues with a new producer. But the
refused batch may have had an earlier attempt that got no answer. That *late attempt* may still be on its way, and would
be appended if the schema were loosened meanwhile. The new producer would then store the same records again.

So the new producer continues the old producer's id with a higher epoch, and its first batch fences the late attempts.
Until then its batches name the first late batch in `Produce.replaces`. If the log has that batch, the leader answers
`Conflict`. The producer then stops too, its owner reads the log again, and the next producer names the next late batch.

Only one producer of a series runs at a time, and only that producer's thread uses this state.
"""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.client.producer.delivery import ProducerBatch
from zbroker.client.producer.producer_identity import ProducerIdentity
from zbroker.client.records import TopicPartition
from zbroker.protocol.batch import NO_PRODUCER


class LateAttempts:
    """The batches that earlier producers have given up, and that may still reach the log."""

    def __init__(self) -> None:
        self._batches: dict[TopicPartition, list[tuple[int, int]]] = {}
        """The epoch and the first sequence of each batch, in the order in which the log would take them."""
        self._cluster_id = ""
        self._producer_id = NO_PRODUCER
        self._highest_epoch = 0

    def pass_on(self, identity: ProducerIdentity, cluster_id: str) -> None:
        """Gives a new producer the id of the late batches, if there are any, and an epoch that no batch has had."""
        if cluster_id != self._cluster_id:  # another cluster may give the same id to another producer
            self._batches.clear()
            self._cluster_id = cluster_id
        if self._batches:
            self._highest_epoch += 1
            identity.producer_id = self._producer_id
            identity.producer_epoch = self._highest_epoch

    def note_epoch(self, epoch: int) -> None:
        """Records that the running producer has begun to use an epoch."""
        self._highest_epoch = max(self._highest_epoch, epoch)

    def add(self, tp: TopicPartition, producer_id: int, batches: Iterable[ProducerBatch]) -> None:
        """Remembers those of some unacknowledged batches that have an attempt without an answer."""
        late = [(batch.epoch, batch.sequence) for batch in batches if batch.maybe_appended]
        if late:
            self._producer_id = producer_id
            self._batches.setdefault(tp, []).extend(late)

    def first(self, tp: TopicPartition) -> tuple[int, int] | None:
        """Returns the epoch and the sequence of a partition's first late batch, or None if there is no such batch."""
        if tp not in self._batches:
            return None
        return self._batches[tp][0]

    def forget_first(self, tp: TopicPartition) -> None:
        """Forgets a partition's first late batch, which has reached the log."""
        if others := self._batches.pop(tp, [])[1:]:
            self._batches[tp] = others

    def forget_all(self, tp: TopicPartition) -> None:
        """Forgets a partition's late batches, which a batch of a higher epoch has fenced."""
        self._batches.pop(tp, None)

"""Collects the batches that producers send to one partition in one turn of the node's loop, and appends them together.

With many small batches, the work for each append would cost more than their records. So each batch is stamped as it
comes, and all share one write, one message to each follower, one commit, and one entry in the purgatory.

The stamps have the offsets that the batches are going to get, so nothing else may append to the partition while an
intake has batches. An intake therefore ends within the call that began it.
"""

from __future__ import annotations

from zbroker.core.broker.interfaces import RequestContext, WaitingProducer
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.partitions.purgatory import DelayedProduce
from zbroker.core.broker.request_channel import RequestChannel
from zbroker.protocol.batch import APPEND_TIME, BatchHeader, Buffer
from zbroker.protocol.messages import Acks, ProduceReply

INTAKE_MAX = 64 << 10
"""Once so many bytes have come, they are appended before the turn ends, so that the disk and the followers can
begin."""


class Intake:
    """One partition's batches that are stamped and not appended yet.

    Attributes:
        needs_keys: the topic is compacted.
        producers: the idempotent ones among their producers. The log knows nothing yet of their newest sequences.
        next_offset, append_time, run_time, epoch, attributes: what the next batch is stamped with.
    """

    __slots__ = (
        "_awaiting_commit",
        "_awaiting_write",
        "_batches",
        "_headers",
        "_size",
        "append_time",
        "attributes",
        "epoch",
        "leader",
        "needs_keys",
        "next_offset",
        "partition",
        "producers",
        "request_channel",
        "run_time",
    )

    def __init__(
        self, partition: Partition, request_channel: RequestChannel, wall: int, stamp_attributes: int = 0
    ) -> None:
        """Raises as `Partition.check_writable` and `check_not_restoring` do."""
        self.leader = partition.check_writable()
        if partition.restoring:
            partition.check_not_restoring()
        self.partition = partition
        self.request_channel = request_channel
        self.needs_keys = partition.log.settings.compact
        self.next_offset = partition.log.end_offset
        self.append_time = wall
        self.run_time = partition.run_time()
        self.epoch = self.leader.epoch
        self.attributes = stamp_attributes
        if partition.settings.timestamp == "append":
            self.attributes |= APPEND_TIME
        self._empty()

    def _empty(self) -> None:
        self.producers: set[int] = set()
        self._batches: list[Buffer] = []
        self._headers: list[BatchHeader] = []
        self._awaiting_commit: list[WaitingProducer] = []
        self._awaiting_write: list[WaitingProducer] = []
        self._size = 0

    def add(self, batch: Buffer, header: BatchHeader, acks: Acks, deadline: int, to: RequestContext) -> None:
        """Takes a batch that is stamped as the next one. Its producer is answered once it is as safe as `acks` asks."""
        self._batches.append(batch)
        self._headers.append(header)
        base_offset = self.next_offset
        self.next_offset = base_offset + header.span
        size = len(batch)
        self._size += size
        self.partition.memory_quota.used += size
        if header.producer_id >= 0:
            self.producers.add(header.producer_id)
        if acks == "all":
            self._awaiting_commit.append(WaitingProducer(to, base_offset, self.next_offset, deadline))
        elif acks == "leader":
            self._awaiting_write.append(WaitingProducer(to, base_offset, self.next_offset, deadline))
        if self._size >= INTAKE_MAX:
            self.append()

    def append(self) -> None:
        """Appends the batches that have come so far. More may follow."""
        self.end()
        self._empty()
        self.next_offset = self.partition.log.end_offset

    def end(self) -> None:
        """Appends the batches that have come so far. No more may follow."""
        if not self._batches:
            return
        partition = self.partition
        if self._awaiting_commit:
            partition.produce_purgatory.awaiting_commit.append(self._delayed(self._awaiting_commit))
        if self._awaiting_write:
            partition.produce_purgatory.awaiting_write.append(self._delayed(self._awaiting_write))
        partition.memory_quota.used -= self._size  # the partition counts them from here on
        partition.append_stamped(self._batches, self._headers, write_now=True)

    def _delayed(self, producers: list[WaitingProducer]) -> DelayedProduce:
        reply = ProduceReply(
            partition=self.partition.number, append_time=self.append_time, leader_epoch=self.epoch,
            log_start_offset=self.partition.log.start_offset,
        )  # fmt: skip
        return DelayedProduce(producers, producers[-1].next_offset, reply, self.request_channel.reply_to_producers)

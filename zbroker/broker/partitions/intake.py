"""The batches that one partition takes in one turn of the node's loop.

Each is stamped as it comes, and all are appended in one step, so they share one write, one message to each follower and
one commit. An intake ends within the call that began it: nothing else happens to its partition meanwhile.
"""

from __future__ import annotations

from zbroker.broker.interfaces import Respond
from zbroker.broker.partitions.partition import Partition
from zbroker.protocol.batch import APPEND_TIME, BatchHeader, Buffer, stamped
from zbroker.protocol.frames import Frame
from zbroker.protocol.messages import Acks, ProduceReply

INTAKE_MAX = 64 << 10
"""Bytes that are appended without regard to the turn's end: the disk and the followers work while more is checked."""


class Intake:
    """One partition's batches that are stamped and not appended yet.

    Attributes:
        needs_keys: the topic is compacted.
        producers: the idempotent ones among their producers. The log knows nothing yet of their newest sequences.
    """

    __slots__ = (
        "_attributes",
        "_batches",
        "_headers",
        "_run_time",
        "_size",
        "_span",
        "_wall",
        "leader",
        "needs_keys",
        "partition",
        "producers",
    )

    def __init__(self, partition: Partition, wall: int, stamp_attributes: int = 0) -> None:
        """Raises as `Partition.check_writable` and `check_not_restoring` do."""
        self.leader = partition.check_writable()
        partition.check_not_restoring()
        self.partition = partition
        self.needs_keys = partition.settings.compacts
        self.producers: set[int] = set()
        self._batches: list[Buffer] = []
        self._headers: list[BatchHeader] = []
        self._size = self._span = 0
        self._wall = wall
        self._run_time = partition.run_time()
        self._attributes = stamp_attributes | (APPEND_TIME if partition.settings.timestamp == "append" else 0)

    def stamp(self, batch: Frame) -> tuple[Buffer, BatchHeader]:
        """A batch as it would be the next one, and its header. That changes nothing here."""
        offset = self.partition.log.end_offset + self._span
        return stamped(batch, offset, self._wall, self._run_time, self.leader.epoch, self._attributes)

    def add(self, batch: Buffer, header: BatchHeader, acks: Acks, deadline: int, respond: Respond) -> None:
        """Takes the batch that was stamped last. Its producer is answered once it is as safe as `acks` asks."""
        partition, offset = self.partition, header.base_offset
        self._batches.append(batch)
        self._headers.append(header)
        self._span += header.span
        self._size += (size := len(batch))
        partition.memory_quota.used += size
        if header.producer_id >= 0:
            self.producers.add(header.producer_id)
        if acks != "none":
            reply = ProduceReply(
                partition=partition.number, base_offset=offset, append_time=self._wall, leader_epoch=header.leader_epoch
            )
            partition.produce_purgatory.add(respond, reply, offset + header.span, deadline, commit=acks == "all")
        if self._size >= INTAKE_MAX:
            self.append()

    def append(self) -> None:
        """Appends the batches that have come so far."""
        batches, headers, partition = self._batches, self._headers, self.partition
        if not batches:
            return
        partition.memory_quota.used -= self._size  # the partition counts them from here on
        self._batches, self._headers = [], []
        self._size = self._span = 0
        self.producers.clear()
        partition.append_stamped(batches, headers, write_now=True)

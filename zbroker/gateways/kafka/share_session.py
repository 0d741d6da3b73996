"""A share consumer's session (KIP-932) as one worker of a queue. It does no I/O, and is given the time.

Kafka's consumers name a record by its offset, and say nothing of those that they still work on. So the session keeps
each job's receipt, and tells the coordinator in every `work` that it holds the job, until the record is acknowledged
or its lock has run out. A silent consumer causes no request, so its leases run out at the coordinator.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import repeat

import msgspec

from zbroker.gateways.kafka.errors import Code, KafkaError
from zbroker.gateways.kafka.wire import Message
from zbroker.protocol import messages
from zbroker.shared.topics import TopicIdPartition

OPEN, CLOSE = 0, -1
"""Epochs of requests."""
EPOCH_MAX = 2**31 - 1
GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
"""Types of acknowledgements."""
EXPIRED = -1
ERRORS = {
    RELEASE: "released by a share consumer",
    EXPIRED: "not acknowledged within the lease",
    REJECT: "rejected by a share consumer",
    GAP: "a share consumer found no record there",
}
"""The error that the queue stores for a job, by its outcome.

A consumer acknowledges an offset as `GAP` if it has found no record there, and Kafka then forgets the offset. But this
gateway hands out only offsets with records, so such a job is kept as a dead one.
"""
FAILURES_MAX = 100
"""The most failed jobs in one `Work` request, whose size is limited. The others are reported in the next."""


class _Lock(msgspec.Struct):
    """A job that the consumer was given. It is kept until the coordinator has answered to its outcome."""

    receipt: bytes
    ends_at: float
    outcome: int | None = None


class ShareSession:
    """See the module.

    Attributes:
        epoch: that of the next request.
        partitions: what the consumer fetches here, by topic id. It has a session with the leader of each partition.
        topics: the names that each `work` has. Without any, it would need the right to read all topics of the queue.
        lease: the queue's, in ms; 0 until the coordinator has answered.
    """

    def __init__(self, queue: str, member_id: str, worker_id: str) -> None:
        self.queue, self.member_id = queue, member_id
        self.epoch = OPEN
        self.partitions: dict[str, set[int]] = {}
        self.topics: list[str] = []
        self.lease = 0
        self._worker_id = worker_id
        self._number = 0
        self._locks: dict[tuple[TopicIdPartition, int], _Lock] = {}

    @property
    def unsettled(self) -> int:
        """How many outcomes the coordinator has not confirmed."""
        return sum(lock.outcome is not None for lock in self._locks.values())

    def is_busy(self, now: float) -> bool:
        """Whether the consumer has records that it may still acknowledge."""
        return any(lock.ends_at > now for lock in self._locks.values())

    def begin(self, epoch: int, now: float) -> None:
        """A request has arrived. Raises `KafkaError` if it is out of turn."""
        if epoch not in (OPEN, CLOSE, self.epoch):
            raise KafkaError(Code.INVALID_SHARE_SESSION_EPOCH, f"found the epoch {epoch}, expected {self.epoch}")
        if epoch in (OPEN, CLOSE):
            self.partitions = {}
        self.epoch = epoch % EPOCH_MAX + 1
        for lock in self._locks.values():
            if lock.outcome is None and lock.ends_at <= now:
                lock.outcome = EXPIRED

    def acknowledge(self, place: TopicIdPartition, batches: list[Message], may_renew: bool, now: float) -> set[bytes]:
        """Notes all acknowledgements of one partition, or none. Returns their receipts. Raises `KafkaError`."""
        found, previous = [], -1
        for batch in batches:
            first, last, kinds = batch.first_offset, batch.last_offset, batch.acknowledge_types
            if not previous < first <= last or len(kinds) not in (1, last - first + 1):
                raise KafkaError(Code.INVALID_REQUEST, "expected ascending offsets, with one type for all or for each")
            if not GAP <= min(kinds) <= max(kinds) <= (RENEW if may_renew else REJECT):
                raise KafkaError(Code.INVALID_REQUEST, "an acknowledgement has a type that this request cannot have")
            for offset, kind in enumerate(kinds if len(kinds) > 1 else repeat(kinds[0]), first):
                if offset > last:
                    break
                lock = self._locks.get((place, offset))
                if lock is None or lock.outcome not in (None, kind):  # Java repeats one that has timed out
                    raise KafkaError(Code.INVALID_RECORD_STATE, f"the consumer has no lock on offset {offset}")
                found.append((lock, kind))
            previous = last
        for lock, kind in found:
            if kind == RENEW:
                lock.ends_at = now + self.lease / 1000
            else:
                lock.outcome = kind
        return {lock.receipt for lock, _ in found}

    def report(self) -> messages.Work:
        """The next request, with all that the coordinator has to know. It asks for no jobs."""
        self._number += 1
        work = messages.Work(queue=self.queue, worker_id=self._worker_id, number=self._number, topics=self.topics)
        for lock in self._locks.values():
            if lock.outcome == ACCEPT:
                work.ack.append(lock.receipt)
            elif lock.outcome is None or len(work.retry) + len(work.reject) >= FAILURES_MAX:
                work.holding.append(lock.receipt)
            else:
                failures = work.retry if lock.outcome in (RELEASE, EXPIRED) else work.reject
                failures.append(messages.Failure(receipt=lock.receipt, error=ERRORS[lock.outcome]))
        return work

    def on_reply(
        self, work: messages.Work, reply: messages.WorkReply, topic_ids: Mapping[str, str], now: float
    ) -> None:
        """Forgets what is settled or lost, and locks the new jobs."""
        self.lease, kept = reply.lease, set(work.holding).difference(reply.lost)
        self._locks = {key: lock for key, lock in self._locks.items() if lock.receipt in kept}
        for job in reply.jobs:
            self._locks[(topic_ids[job.topic], job.partition), job.offset] = _Lock(job.receipt, now + self.lease / 1000)


def runs_of(jobs: Iterable[messages.LeasedJob], is_append_time: bool) -> list[list[messages.LeasedJob]]:
    """One partition's jobs in the order of their offsets, cut wherever they cannot share a batch and a range."""
    runs: list[list[messages.LeasedJob]] = []
    expected = None
    for job in sorted(jobs, key=lambda each: each.offset):
        shared = job.attempt, job.timestamp if is_append_time else 0
        if (job.offset, shared) != expected:
            runs.append([])
        runs[-1].append(job)
        expected = job.offset + 1, shared
    return runs

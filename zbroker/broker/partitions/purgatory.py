"""Requests that wait at one partition: producers until their batches are as safe as they asked, fetches for a record,
and a transaction's first batches for its coordinator.

Owns their order and their deadlines. Never decides what is safe: it is told offsets.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import msgspec

from zbroker.broker.interfaces import Respond
from zbroker.broker.quotas import MemoryQuota
from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import ProduceReply, RestoreRecordsReply


class _DelayedProduce(msgspec.Struct, eq=False):
    """A producer that waits until all below `offset` is safe."""

    respond: Respond
    reply: ProduceReply | RestoreRecordsReply
    offset: int
    deadline: int


class ProducePurgatory:
    """Producers that wait for a commit (acks all) or for a write (acks leader)."""

    def __init__(self) -> None:
        self._awaiting_commit: deque[_DelayedProduce] = deque()
        self._awaiting_write: deque[_DelayedProduce] = deque()

    def __bool__(self) -> bool:
        return bool(self._awaiting_commit or self._awaiting_write)

    @property
    def due(self) -> int | None:
        """The first deadline; None where no producer waits."""
        return min((each.deadline for each in (*self._awaiting_commit, *self._awaiting_write)), default=None)

    def add(
        self, respond: Respond, reply: ProduceReply | RestoreRecordsReply, offset: int, deadline: int, *, commit: bool
    ) -> None:
        """A producer waits until all below the offset is committed, or (not `commit`) written."""
        delayed = self._awaiting_commit if commit else self._awaiting_write
        delayed.append(_DelayedProduce(respond, reply, offset, deadline))

    def complete(self, *, written: int, flushed: int, committed: int, commits_are_flushed: bool) -> None:
        """Answers every producer whose batch is as safe as it asked.

        Args:
            written, flushed, committed: all below each is so.
            commits_are_flushed: what is committed is flushed, on every in-sync replica.
        """
        for delayed, safe in ((self._awaiting_write, written), (self._awaiting_commit, committed)):
            while delayed and delayed[0].offset <= safe:
                producer = delayed.popleft()
                if flushed >= producer.offset or (commits_are_flushed and delayed is self._awaiting_commit):
                    producer.reply.durability = "flushed"
                producer.respond(producer.reply)

    def refuse_from(self, offset: int, error: ZBrokerError) -> None:
        """Nothing at the offset or later was kept."""
        self._refuse_where(lambda producer: producer.offset > offset, error)

    def refuse_expired(self, now: int, error: ZBrokerError) -> None:
        """Refuses the producers whose time is up."""
        self._refuse_where(lambda producer: producer.deadline <= now, error)

    def refuse_commits(self, error: ZBrokerError) -> None:
        """Nothing more is committed for now: refuses the producers that wait for a commit."""
        delayed, self._awaiting_commit = self._awaiting_commit, deque()
        for producer in delayed:
            producer.respond(error)

    def refuse_all(self, error: ZBrokerError) -> None:
        """Refuses every producer."""
        self._refuse_where(lambda _: True, error)

    def _refuse_where(self, applies: Callable[[_DelayedProduce], bool], error: ZBrokerError) -> None:
        for delayed in (self._awaiting_commit, self._awaiting_write):
            for producer in [each for each in delayed if applies(each)]:
                delayed.remove(producer)
                producer.respond(error)


class HeldBatch(msgspec.Struct):
    """A batch of so many bytes that is not appended yet. `append` raises the error that it is to be refused with."""

    size: int
    deadline: int
    append: Callable[[], None]
    refuse: Callable[[ZBrokerError], None]


Transaction = tuple[str, int, int]
"""Transactional id, producer id, producer epoch."""


class TransactionPurgatory:
    """First batches of transactions, and those behind them. They count against the node's memory.

    One transaction's batches are refused together: without the first, the others would be out of sequence.
    """

    def __init__(self, quota: MemoryQuota) -> None:
        self.waiting: dict[Transaction, list[HeldBatch]] = {}
        self._quota = quota

    def add(self, transaction: Transaction, batch: HeldBatch) -> list[HeldBatch]:
        """Holds a batch; returns all of its transaction that are held."""
        self._quota.used += batch.size
        queue = self.waiting.setdefault(transaction, [])
        queue.append(batch)
        return queue

    def complete(self, transaction: Transaction, error: ZBrokerError | None) -> None:
        """Appends a transaction's batches in order, or refuses them with an error."""
        queue = self.waiting.pop(transaction, [])
        self._quota.used -= sum(batch.size for batch in queue)
        for batch in queue:
            try:
                batch.append() if error is None else batch.refuse(error)
            except ZBrokerError as refusal:
                batch.refuse(refusal)

    def refuse(self, error: ZBrokerError, expired_at: int | None = None) -> None:
        """Refuses all transactions' batches, or those of which one's time is up."""
        for transaction, queue in list(self.waiting.items()):
            if expired_at is None or any(batch.deadline <= expired_at for batch in queue):
                self.complete(transaction, error)


class FetchPurgatory:
    """Fetches at the partition's end.

    Each is resumed once: without an error when there is a record, or when the fetch is to be answered without one.
    """

    def __init__(self) -> None:
        self._delayed: list[tuple[int, int, bool, Callable[[ZBrokerError | None], None]]] = []
        """Deadline, offset, whether it reads what is not stable, and what resumes the fetch."""

    @property
    def due(self) -> int | None:
        """The first deadline; None where no fetch waits."""
        return min((deadline for deadline, _, _, _ in self._delayed), default=None)

    def add(self, offset: int, deadline: int, uncommitted: bool, resume: Callable[[ZBrokerError | None], None]) -> None:
        """A fetch waits for the record at an offset."""
        self._delayed.append((deadline, offset, uncommitted, resume))

    def complete(self, stable: int, high_watermark: int) -> None:
        """The last stable offset or the high watermark moved: resumes the fetches that there is a record for."""
        if self._delayed:
            self._resume_where(lambda _, offset, uncommitted: offset < (high_watermark if uncommitted else stable))

    def expire(self, now: int) -> None:
        """Resumes the fetches whose time is up."""
        if any(deadline <= now for deadline, _, _, _ in self._delayed):
            self._resume_where(lambda deadline, *_: deadline <= now)

    def resume_all(self, error: ZBrokerError | None = None) -> None:
        """Resumes every fetch: the node is stopping, or the partition is not read here any more."""
        self._resume_where(lambda *_: True, error)

    def _resume_where(self, applies: Callable[[int, int, bool], bool], error: ZBrokerError | None = None) -> None:
        delayed, self._delayed = self._delayed, []
        for each in delayed:
            if applies(each[0], each[1], each[2]):
                each[3](error)
            else:
                self._delayed.append(each)

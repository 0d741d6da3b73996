"""Holds the requests that wait at one partition, until they can be answered or their time is up.

A producer waits until its batch is written or committed, as it has asked. A fetch waits for a record. A transaction's
first batches wait until its coordinator has confirmed that the transaction is open.

Owns their order and their deadlines. It never decides what is safe: the partition passes it the offsets.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import filterfalse
from operator import itemgetter

import msgspec

from zbroker.core.broker.interfaces import RequestContext, Respond, Response, WaitingProducer
from zbroker.core.broker.quotas import MemoryQuota
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import Buffer
from zbroker.protocol.messages import ProduceReply, RestoreRecordsReply

AnswerProducers = Callable[[list[WaitingProducer], Response], None]
_NO_CLIENT = RequestContext(b"", (), 0)


class DelayedProduce(msgspec.Struct, eq=False):
    """Producers that are answered together, once all below `offset` is safe. They are in the order of their offsets."""

    producers: list[WaitingProducer]
    offset: int
    reply: ProduceReply | RestoreRecordsReply
    answer: AnswerProducers

    def take(self, applies: Callable[[WaitingProducer], bool]) -> list[WaitingProducer]:
        """Removes and returns some of the producers. The others wait only for their own batches from now on."""
        taken = list(filter(applies, self.producers))
        if taken:
            self.producers = list(filterfalse(applies, self.producers))
            self.offset = max((producer.next_offset for producer in self.producers), default=0)
        return taken


class ProducePurgatory:
    """Producers that wait for a commit (acks all) or for a write (acks leader). A turn's producers are one entry."""

    __slots__ = ("awaiting_commit", "awaiting_write")

    def __init__(self) -> None:
        self.awaiting_commit: deque[DelayedProduce] = deque()
        self.awaiting_write: deque[DelayedProduce] = deque()

    def __bool__(self) -> bool:
        return bool(self.awaiting_commit or self.awaiting_write)

    @property
    def due(self) -> int | None:
        """The first deadline; None where no producer waits."""
        first = None
        for entries in self.awaiting_commit, self.awaiting_write:
            for entry in entries:
                for producer in entry.producers:
                    if first is None or producer.deadline < first:
                        first = producer.deadline
        return first

    def add(self, respond: Respond, reply: ProduceReply | RestoreRecordsReply, offset: int, deadline: int) -> None:
        """Has a single request wait until all below the offset is committed."""
        producers = [WaitingProducer(_NO_CLIENT, offset, offset, deadline)]
        self.awaiting_commit.append(DelayedProduce(producers, offset, reply, lambda _, response: respond(response)))

    def complete(self, written: int, flushed: int, committed: int, commits_are_flushed: bool) -> None:
        """Answers every producer whose batch is as safe as it asked.

        Args:
            written, flushed, committed: the offsets below which all records are written, flushed and committed.
            commits_are_flushed: what is committed is flushed, on every in-sync replica.
        """
        if self.awaiting_write:
            _complete(self.awaiting_write, written, flushed)
        if self.awaiting_commit:
            _complete(self.awaiting_commit, committed, committed if commits_are_flushed else flushed)

    def refuse_from(self, offset: int, error: ZBrokerError) -> None:
        """Refuses the producers of batches at the offset or later, which were not kept."""
        self._refuse_where(lambda producer: producer.next_offset > offset, error)

    def refuse_expired(self, now: int, error: ZBrokerError) -> None:
        """Refuses the producers whose time is up."""
        self._refuse_where(lambda producer: producer.deadline <= now, error)

    def refuse_commits(self, error: ZBrokerError) -> None:
        """Refuses the producers that wait for a commit, since nothing more is committed for now."""
        _refuse_where(self.awaiting_commit, lambda _: True, error)

    def refuse_all(self, error: ZBrokerError) -> None:
        """Refuses every producer."""
        self._refuse_where(lambda _: True, error)

    def _refuse_where(self, applies: Callable[[WaitingProducer], bool], error: ZBrokerError) -> None:
        _refuse_where(self.awaiting_commit, applies, error)
        _refuse_where(self.awaiting_write, applies, error)


def _complete(entries: deque[DelayedProduce], safe: int, flushed: int) -> None:
    while entries and entries[0].offset <= safe:
        entry = entries.popleft()
        if flushed >= entry.offset:
            entry.reply.durability = "flushed"
        entry.answer(entry.producers, entry.reply)


def _refuse_where(
    entries: deque[DelayedProduce], applies: Callable[[WaitingProducer], bool], error: ZBrokerError
) -> None:
    # An answer may add or complete entries, so all are taken apart before the first answer is given.
    refusals = [(entry.answer, entry.take(applies)) for entry in entries]
    kept = [entry for entry in entries if entry.producers]
    entries.clear()
    entries.extend(kept)
    for answer, producers in refusals:
        if producers:
            answer(producers, error)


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
        self.waiting: list[tuple[int, int, bool, Callable[[ZBrokerError | None], None]]] = []
        """Deadline, offset, whether it reads what is not stable, and what resumes the fetch."""
        self.committed: Sequence[Buffer] = ()
        """The batches whose commit is resuming fetches. They are not kept, so no change of the log can outdate them."""

    @property
    def due(self) -> int | None:
        """The first deadline; None where no fetch waits."""
        return min(map(itemgetter(0), self.waiting), default=None)

    def add(self, offset: int, deadline: int, uncommitted: bool, resume: Callable[[ZBrokerError | None], None]) -> None:
        """A fetch waits for the record at an offset."""
        self.waiting.append((deadline, offset, uncommitted, resume))

    def complete(self, stable: int, high_watermark: int, batches: Sequence[Buffer]) -> None:
        """The last stable offset or the high watermark moved: resumes the fetches that there is a record for.

        Args:
            batches: those that have just been committed, if every reader may have them as they are.
        """
        self.committed = batches
        self._resume_where(lambda _, offset, uncommitted: offset < (high_watermark if uncommitted else stable))
        self.committed = ()

    def expire(self, now: int) -> None:
        """Resumes the fetches whose time is up."""
        if any(deadline <= now for deadline, _, _, _ in self.waiting):
            self._resume_where(lambda deadline, *_: deadline <= now)

    def resume_all(self, error: ZBrokerError | None = None) -> None:
        """Resumes every fetch: the node is stopping, or the partition is not read here any more."""
        self._resume_where(lambda *_: True, error)

    def _resume_where(self, applies: Callable[[int, int, bool], bool], error: ZBrokerError | None = None) -> None:
        delayed, self.waiting = self.waiting, []
        for each in delayed:
            if applies(each[0], each[1], each[2]):
                each[3](error)
            else:
                self.waiting.append(each)

"""Tells whether an idempotent producer's batch is new, a duplicate or out of order, and tracks open transactions.

A producer that gets no answer sends its batch again, and the partition must store it only once. As in Kafka, each batch
has a producer id, an epoch and sequence numbers. For each producer, the last five written batches are remembered, and
all that are not written yet. The state follows from the log's headers alone, so every replica has the same. Idle
producers expire by run time, not by the clock: a leader whose clock is wrong forgets nobody.

For example, a producer has written batches with the sequences 0 to 4 and 5 to 9. A batch with 10 to 12 is new. One with
5 to 9 is a duplicate, and is answered with the first one's offset. One that begins at 15 is refused as out of order.

A *producer snapshot* is this state at one offset, saved in a file, so that a restart reads only the later headers. A
*rollback* takes the state in memory back to an earlier offset, after a truncation or a failed write. For that, the
batches that newer ones have pushed out are kept aside for a while. Below `rollback_limit`, the state has to be rebuilt
from a snapshot instead.

An outbox may repeat its last batch after months. So the newest producer id of each outbox stays for a year, and its
earlier ids expire like all others (see `protocol.outbox_epochs`).

Each run of a short program is a new producer, so idle producers are stored compactly (see `idle_producers`). That
changes no answer: whatever concerns such a producer first *wakes* it, which unpacks its block of idle producers.

A transactional producer also has an open transaction or a last marker. An open transaction's *hold* is its first offset
that is still in the log. The last stable offset cannot pass the lowest hold. The module is pure.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from heapq import nlargest
from operator import itemgetter

import msgspec

from zbroker.core.log import durable_file
from zbroker.core.log.batch_metadata import BatchMetadata
from zbroker.core.log.idle_producers import IdleBlock, IdleProducers, SavedProducers
from zbroker.errors import OutOfOrderSequence, ProducerFenced, UnknownProducer
from zbroker.protocol.batch import TRANSACTIONAL, BatchHeader
from zbroker.protocol.markers import encode_marker, is_blank
from zbroker.protocol.outbox_epochs import FIRST_EPOCHS

MAGIC = b"ZBPR"


class DuplicateBatch(msgspec.Struct, frozen=True, gc=False):
    """The batch is in the log already: the reply has these values, once the batch in the log is committed."""

    base_offset: int
    append_time: int
    leader_epoch: int


class TransactionState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A transactional producer in one partition.

    Attributes:
        epoch: the highest of its transactions and markers.
        first_offset: where its open transaction begins, -1 where none is open.
        run_time: of that transaction's first batch, or else of the last marker.
        decision, marker_offset: of its last marker, -1 where it has none.
    """

    epoch: int = -1
    first_offset: int = -1
    run_time: int = -1
    decision: int = -1
    marker_offset: int = -1

    @property
    def is_open(self) -> bool:
        """Whether the producer has batches that no marker has ended."""
        return self.first_offset >= 0


_NO_TRANSACTION = TransactionState()


class ProducerSnapshot(msgspec.Struct, array_like=True):
    """The state below an offset; `last_run_time` is the run time of the last batch before it."""

    offset: int
    last_run_time: int
    producers: Mapping[int, list[BatchMetadata]]
    transactions: dict[int, TransactionState] = {}

    @property
    def has_state(self) -> bool:
        """Whether it knows any producer."""
        return bool(self.producers or self.transactions)

    def encode(self) -> bytes:
        """The snapshot file's bytes."""
        fields = msgspec.structs.astuple(self)
        body = msgspec.msgpack.encode(fields if self.transactions else fields[:-1], enc_hook=SavedProducers.encoded)
        return durable_file.encode(MAGIC, body)


decode = msgspec.msgpack.Decoder(ProducerSnapshot).decode
"""The snapshot in a file's body; raises `msgspec.MsgspecError` where it makes no sense."""


class ProducerStates:
    """The remembered batches of each producer.

    Attributes:
        expiry: ms of run time after which an idle producer is forgotten, unless it is the newest of an outbox.
        written_offset: everything below it is written. Of those batches, each producer keeps the last five.
        last_run_time: run time of the newest batch in the log.
        changes: grows with each change: the newest snapshot is up to date as long as this stays.
        rollback_limit: the smallest offset to which `rollback` is exact.
        transactions: the transactional producers.
        transactional_end: the offset after the newest transactional batch or marker that was appended, or 0.
        fence_end: the offset after the newest blank that was appended to fence a producer's lower epochs, or 0. It is
            not saved.
    """

    BATCHES_RETAINED = 5
    ROLLBACK_MAX = 64
    """How many batches are kept aside for `rollback`: more than a few producers have in flight."""
    TRANSACTION_CHANGES_MAX = 256
    """How many written beginnings and ends of transactions are remembered."""
    TRANSACTIONS_KEPT, ENDED_MS = 1000, 300_000
    """A producer is forgotten once so many have had a transaction since its own ended, and no copy of its marker can
    come any more. Flink has a new producer for each checkpoint, and every snapshot lists them all."""
    OUTBOXES_KEPT, OUTBOX_EXPIRY = 10_000, 366 * 86_400_000
    """So many outboxes are remembered for so many ms. Beyond that number, those that are idle for longest expire."""
    IDLE_MS, BLOCK_SIZE = 600_000, 512
    """Producers that have not written for so many ms are stored compactly, so many together."""

    __slots__ = (
        "_earlier", "_forgotten", "_holds", "_idle", "_next_sweep", "_producers", "changes", "expiry", "fence_end",
        "last_run_time", "rollback_limit", "transactional_end", "transactions", "written_offset",
    )  # fmt: skip

    def __init__(self, expiry: int) -> None:
        self.expiry = expiry
        self.written_offset = 0
        self.last_run_time = -1
        self.changes = 0
        self.rollback_limit = 0
        self._producers: dict[int, list[BatchMetadata]] = {}
        """The producers that are not in `_idle`."""
        self._idle = IdleProducers()
        self._next_sweep = 0
        """The run time from which `_producers` is searched for idle producers again."""
        self._forgotten: deque[tuple[int, int, BatchMetadata]] = deque()
        """Batches kept aside, oldest first: offset of the batch that pushed it out, producer id, batch."""
        self.transactions: dict[int, TransactionState] = {}
        self.transactional_end = 0
        self.fence_end = 0
        self._holds: dict[int, int] = {}
        """For each open transaction, its first offset that is still in the log, as far as known; in rising order."""
        self._earlier: deque[tuple[int, int, TransactionState, int | None]] = deque()
        """The last changes of `transactions`, oldest first: offset, producer id, and its state and hold before."""

    def __len__(self) -> int:
        return len(self._producers) + len(self._idle)

    def check(self, header: BatchHeader, any_sequence: bool = False) -> DuplicateBatch | None:
        """Checks a batch before it is appended. Returns None for a new batch.

        Raises:
            UnknownProducer: the producer is not known, and the batch does not begin at sequence 0, which
                `any_sequence` allows.
            OutOfOrderSequence: the batch does not continue the producer's sequence, and is no remembered duplicate.
            ProducerFenced: the producer has written with a newer epoch, or a marker has one.
        """
        if header.producer_id < 0:
            return None
        state = self.transactions.get(header.producer_id) if self.transactions else None
        if state is not None and header.producer_epoch < state.epoch:
            raise _fenced(header, state.epoch)
        entries = self._producers.get(header.producer_id) or self._batches_of(header.producer_id)
        if entries is None or (
            self.last_run_time - entries[-1].run_time > self.expiry and self._has_expired(header.producer_id)
        ):
            if not any_sequence:
                self._check_unknown(header)
            return None
        last = entries[-1]
        sequence, epoch = header.base_sequence, header.producer_epoch
        if epoch == last.epoch:
            if sequence == last.last_sequence + 1:
                return None
            return self._find_duplicate(header, entries)
        if epoch < last.epoch:
            raise _fenced(header, last.epoch)
        if sequence:
            raise OutOfOrderSequence(
                f"epoch {epoch} of producer {header.producer_id} is new here and begins at sequence 0, "
                f"not at {sequence}",
                expected=0,
            )  # fmt: skip
        return None

    def contains(self, header: BatchHeader) -> bool:
        """Whether a batch is known to be in the log."""
        try:
            return self.check(header) is not None
        except (UnknownProducer, OutOfOrderSequence, ProducerFenced):
            return False

    def last_written(self, producer_id: int) -> tuple[int, int] | None:
        """Returns the epoch and the sequence of a producer's last record, or None if the producer is not known."""
        last = self.last_batch(producer_id)
        return None if last is None else (last.epoch, last.last_sequence)

    def last_batch(self, producer_id: int) -> BatchMetadata | None:
        """Returns a producer's newest batch, or None if the producer is not known."""
        entries = self._batches_of(producer_id)
        return entries[-1] if entries else None

    def _has_expired(self, producer: int) -> bool:
        """Returns whether a producer that has been idle for longer than `expiry` counts as unknown.

        An outbox's earlier ids count as known until the next snapshot forgets them, which does no harm.
        """
        last = self._producers[producer][-1]
        if last.outbox:
            return self.last_run_time - last.run_time > self.OUTBOX_EXPIRY
        return not self.transactions.get(producer, _NO_TRANSACTION).is_open

    def _check_unknown(self, header: BatchHeader) -> None:
        if header.base_sequence:
            raise UnknownProducer(
                f"producer {header.producer_id} is not known to this partition, and its batch begins at "
                f"sequence {header.base_sequence}"
            )

    def _find_duplicate(self, header: BatchHeader, entries: list[BatchMetadata]) -> DuplicateBatch:
        wanted = (header.producer_epoch, header.base_sequence, header.last_sequence)
        for entry in reversed(entries):
            if (entry.epoch, entry.base_sequence, entry.last_sequence) == wanted:
                return DuplicateBatch(entry.base_offset, entry.append_time, entry.leader_epoch)
            if entry.is_first:
                break
        expected = entries[-1].last_sequence + 1
        raise OutOfOrderSequence(
            f"producer {header.producer_id} continues at sequence {expected}, and the batch has "
            f"{header.base_sequence} to {header.last_sequence}",
            expected=expected,
        )  # fmt: skip

    def append(self, header: BatchHeader) -> None:
        """Takes note of a batch that was appended to the log."""
        if header.producer_id >= 0:
            self._remember(header)
        self.last_run_time = header.run_time

    def append_all(self, headers: list[BatchHeader]) -> None:
        """Takes note of batches that were appended to the log."""
        for header in headers:
            if header.producer_id >= 0:
                self._remember(header)
            self.last_run_time = header.run_time

    def replay(self, header: BatchHeader) -> None:
        """Takes note of the next batch that a scan finds in the log."""
        if header.base_offset != self.written_offset:
            self.skip_to(header.base_offset)
        self.append(header)
        self.written_offset = header.base_offset + header.span

    def skip_to(self, offset: int) -> None:
        """Continues a scan at an offset, below which it has found no further batch.

        What the scan could not read may have been a marker. So open transactions begin anew behind the gap, and a later
        marker does not decide the batches before it.
        """
        if offset > self.written_offset:
            for producer in self._holds:
                shortened = msgspec.structs.replace(self.transactions[producer], first_offset=offset)
                self._change(offset - 1, producer, shortened)
        self.written_offset = offset

    def last_batches(self) -> dict[int, BatchMetadata]:
        """Each producer's newest batch."""
        return {producer: entries[-1] for producer, entries in self._idle.beside(self._producers).items()}

    def _remember(self, header: BatchHeader) -> None:
        if header.stamp_attributes & TRANSACTIONAL and header.is_control:
            self._end_transaction(header)
            return
        entries = self._producers.get(header.producer_id) or self._activate(header.producer_id)
        fresh = not entries or (
            self.last_run_time - entries[-1].run_time > self.expiry and self._has_expired(header.producer_id)
        )
        first_epoch = 0
        if header.producer_epoch >= FIRST_EPOCHS.start:
            first_epoch = header.producer_epoch if fresh else entries[-1].outbox
        if header.stamp_attributes & TRANSACTIONAL:
            self._join_transaction(header)
        elif not header.max_timestamp and is_blank(header):
            self.fence_end = header.next_offset
        entry = BatchMetadata(
            header.producer_epoch,
            header.base_sequence,
            header.base_sequence + header.span - 1,
            header.base_offset,
            header.append_time,
            header.run_time,
            header.leader_epoch,
            fresh,
            first_epoch,
        )
        self.changes += 1
        entries.append(entry)
        while len(entries) > self.BATCHES_RETAINED and entries[self.BATCHES_RETAINED].base_offset < self.written_offset:
            self._forgotten.append((header.base_offset, header.producer_id, entries.pop(0)))
            if len(self._forgotten) > self.ROLLBACK_MAX:
                self.rollback_limit = max(self.rollback_limit, self._forgotten.popleft()[0] + 1)

    def rollback(self, offset: int, time: int) -> None:
        """Forgets all batches from an offset on; `time` is the run time of the last batch before it."""
        self.last_run_time = time
        self.written_offset = min(self.written_offset, offset)
        self.changes += 1
        self._wake_beyond(offset)
        while self._forgotten and self._forgotten[-1][0] >= offset:
            _, producer, entry = self._forgotten.pop()
            self._producers.setdefault(producer, []).insert(0, entry)
        for producer in list(self._producers):
            entries = self._producers[producer]
            while entries and entries[-1].base_offset >= offset:
                entries.pop()
            if not entries:
                del self._producers[producer]
        self.transactional_end = min(self.transactional_end, offset)
        transactions = self._transactions_below(offset)
        while self._earlier and self._earlier[-1][0] >= offset:
            self._earlier.pop()
        self._set_transactions(transactions)

    def snapshot(self, offset: int, time: int) -> ProducerSnapshot:
        """The state below an offset, the same on every replica. Forgets expired producers."""
        transactions, forgotten = self._transactions_below(offset), {}
        self._wake_beyond(offset)
        for producer in transactions:  # a marker may have followed an idle producer's batches
            self._batches_of(producer)
        self._expire_idle(offset, time)
        newest = nlargest(self.TRANSACTIONS_KEPT, (each.run_time for each in transactions.values()))
        kept_from = max(time - self.expiry, min([time - self.ENDED_MS, *newest]))
        for producer, last in list(transactions.items()):
            if not last.is_open and last.run_time < kept_from:
                forgotten[producer] = transactions.pop(producer).marker_offset
                if self.transactions[producer] is last:
                    del self.transactions[producer]
                    self.rollback_limit = max(self.rollback_limit, offset)
        state = {}
        outboxes = self._newest_of_outboxes(offset, time)
        for producer, entries in list(self._producers.items()):
            known = [entry for entry in entries if entry.base_offset < offset]
            is_open = transactions.get(producer, _NO_TRANSACTION).is_open
            is_kept = known and known[-1].base_offset > forgotten.get(producer, -1)
            if is_kept and (is_open or producer in outboxes or time - known[-1].run_time <= self.expiry):
                state[producer] = self._batches_to_save(known)
            elif len(known) == len(entries):
                del self._producers[producer]  # expired, and nothing in flight
                self.rollback_limit = max(self.rollback_limit, offset)
        snapshot = ProducerSnapshot(offset, time, self._idle.beside(state), transactions)
        self._sweep()
        return snapshot

    def _batches_to_save(self, entries: list[BatchMetadata]) -> list[BatchMetadata]:
        """Returns the last of a producer's batches, which a snapshot has."""
        return _since_first(entries)[-self.BATCHES_RETAINED :]

    def _newest_of_outboxes(self, offset: int, time: int) -> set[int]:
        """Returns the producer id with which each remembered outbox has last written below an offset."""
        newest: dict[int, tuple[int, int]] = {}
        for producer, entries in self._producers.items():
            if not entries[-1].outbox:
                continue
            last = next((entry for entry in reversed(entries) if entry.base_offset < offset), None)
            if last is not None and last.outbox and time - last.run_time <= self.OUTBOX_EXPIRY:
                newest[last.outbox] = max((last.base_offset, producer), newest.get(last.outbox, (-1, -1)))
        return {producer for _, producer in nlargest(self.OUTBOXES_KEPT, newest.values())}

    def restore(self, snapshot: ProducerSnapshot) -> None:
        """Replaces the state by that of a snapshot."""
        self._producers = {producer: list(entries) for producer, entries in snapshot.producers.items()}
        self.last_run_time = snapshot.last_run_time
        self.written_offset = self.rollback_limit = snapshot.offset
        self._forgotten.clear()
        self._earlier.clear()
        self._set_transactions(dict(snapshot.transactions))
        self.changes += 1
        self._idle = IdleProducers()
        self._next_sweep = 0
        self._sweep()

    # Idle producers ---

    def _batches_of(self, producer: int) -> list[BatchMetadata] | None:
        """Returns a producer's batches, and wakes it if it is idle."""
        if (block := self._idle.block_of(producer)) is not None:
            self._wake(block)
        return self._producers.get(producer)

    def _activate(self, producer: int) -> list[BatchMetadata]:
        """Returns the list for the next batch of a producer that is new or idle."""
        self._sweep()
        return self._batches_of(producer) or self._producers.setdefault(producer, [])

    def _wake(self, block: IdleBlock) -> None:
        self._idle.remove(block)
        self._producers |= block.all_batches()

    def _wake_beyond(self, offset: int) -> None:
        """Wakes the producers that may not have been idle when the log ended at an offset."""
        for block in self._idle.blocks:
            if block.written_offset > offset:
                self._wake(block)

    def _expire_idle(self, offset: int, time: int) -> None:
        """Forgets the blocks whose producers have all expired, and wakes those of which some have."""
        for block in self._idle.blocks:
            if time - block.newest_run_time > self.expiry:
                self._idle.remove(block)
                self.rollback_limit = max(self.rollback_limit, offset)
            elif time - block.oldest_run_time > self.expiry:
                self._wake(block)

    def _sweep(self) -> None:
        """Moves idle producers into blocks, at most once in `IDLE_MS`.

        A transactional producer and the newest of an outbox stay, since their age alone does not tell when they expire.
        """
        now, size = self.last_run_time, self.BLOCK_SIZE
        if now < self._next_sweep or len(self._producers) < size:
            return
        self._next_sweep = now + self.IDLE_MS
        staying = self._newest_of_outboxes(self.written_offset, now) | self.transactions.keys()
        idle = [producer for producer, entries in self._producers.items() if self._is_idle(entries[-1])]
        idle = [producer for producer in idle if producer not in staying]
        idle.sort(key=lambda producer: self._producers[producer][-1].run_time)  # so a block expires at about one time
        for end in range(size, len(idle) + 1, size):
            batches = {producer: self._producers.pop(producer) for producer in idle[end - size : end]}
            self._idle.add(IdleBlock(batches, self._batches_to_save, self.written_offset))
        self._producers = dict(self._producers)  # a dict does not shrink by itself

    def _is_idle(self, last: BatchMetadata) -> bool:
        return last.base_offset < self.written_offset and self.last_run_time - last.run_time >= self.IDLE_MS

    # Transactions ---

    def end_before_markers(self, end: int) -> int:
        """Returns an offset without the markers just below it, as far as they are their producers' last markers."""
        markers = {state.marker_offset for state in self.transactions.values()}
        while end > 0 and end - 1 in markers:
            end -= 1
        return end

    def open_transactions(self) -> dict[int, TransactionState]:
        """The producers that have an open transaction."""
        return {producer: state for producer, state in self.transactions.items() if state.is_open}

    def make_marker(self, producer_id: int, producer_epoch: int, decision: int, *, commit: bool) -> bytearray:
        """The marker that ends whatever a producer has open. It has to be the next batch of the log."""
        first = self.transactions.get(producer_id, _NO_TRANSACTION).first_offset
        return encode_marker(producer_id, producer_epoch, decision, first, commit=commit)

    def first_unstable(self, high_watermark: int) -> int:
        """Where the first transaction begins that has no marker below the high watermark, at most the high watermark.

        A marker from before a restart, or from very many transactions ago, counts wherever it is. That is safe, since
        every marker tells a decision that is committed in the coordinator's log.
        """
        first = min(high_watermark, next(iter(self._holds.values()), high_watermark))
        for offset, _, _, hold in reversed(self._earlier):
            if offset < high_watermark:
                break
            if hold is not None and hold < first:
                first = hold
        return first

    def holds_below(self, offset: int) -> dict[int, int]:
        """The open transactions that hold the last stable offset below an offset, and where."""
        return {producer: hold for producer, hold in self._holds.items() if hold < offset}

    def first_remembered(self, producer: int, offset: int) -> int | None:
        """The first offset, from the given one on, in a producer's remembered batches."""
        for entry in self._batches_of(producer) or []:
            if entry.base_offset + entry.last_sequence - entry.base_sequence >= offset:
                return max(entry.base_offset, offset)
        return None

    def move_hold(self, producer: int, old: int, new: int | None) -> None:
        """Moves a transaction's hold from `old` to `new` after a deletion, or drops it if `new` is None.

        Does nothing if the hold is no longer at `old`, as when the transaction has ended meanwhile.
        """
        if self._holds.get(producer) == old:
            del self._holds[producer]
            if new is not None:
                self._holds = dict(sorted([*self._holds.items(), (producer, new)], key=itemgetter(1)))

    def _join_transaction(self, header: BatchHeader) -> None:
        producer, offset, epoch = header.producer_id, header.base_offset, header.producer_epoch
        last = self.transactions.get(producer, _NO_TRANSACTION)
        if not last.is_open or last.epoch < epoch:
            begun = TransactionState(max(epoch, last.epoch), offset, header.run_time, last.decision, last.marker_offset)
            self._change(offset, producer, begun)
            self._holds.pop(producer, None)
        self._holds.setdefault(producer, offset)
        self.transactional_end = header.next_offset

    def _end_transaction(self, header: BatchHeader) -> None:
        producer, offset = header.producer_id, header.base_offset
        epoch = max(header.producer_epoch, self.transactions.get(producer, _NO_TRANSACTION).epoch)
        self._change(offset, producer, TransactionState(epoch, -1, header.run_time, header.base_sequence, offset))
        self._holds.pop(producer, None)
        self.transactional_end = header.next_offset

    def _change(self, offset: int, producer: int, state: TransactionState) -> None:
        earlier = self._earlier
        earlier.append((offset, producer, self.transactions.get(producer, _NO_TRANSACTION), self._holds.get(producer)))
        self.transactions[producer] = state
        self.changes += 1
        while len(earlier) > self.TRANSACTION_CHANGES_MAX and earlier[0][0] < self.written_offset:
            self.rollback_limit = max(self.rollback_limit, earlier.popleft()[0] + 1)

    def _transactions_below(self, offset: int) -> dict[int, TransactionState]:
        transactions = dict(self.transactions)
        for changed_at, producer, before, _ in reversed(self._earlier):
            if changed_at < offset:
                break
            transactions[producer] = before
        return {producer: state for producer, state in transactions.items() if state is not _NO_TRANSACTION}

    def _set_transactions(self, transactions: dict[int, TransactionState]) -> None:
        self.transactions = transactions
        firsts = ((producer, state.first_offset) for producer, state in self.open_transactions().items())
        self._holds = dict(sorted(firsts, key=itemgetter(1)))


def _fenced(header: BatchHeader, epoch: int) -> ProducerFenced:
    return ProducerFenced(
        f"producer {header.producer_id} has written with epoch {epoch}, newer than {header.producer_epoch}", epoch=epoch
    )


def _since_first(entries: list[BatchMetadata]) -> list[BatchMetadata]:
    """The batches from the last one on that is a producer's first."""
    for at in range(len(entries) - 1, 0, -1):
        if entries[at].is_first:
            return entries[at:]
    return entries

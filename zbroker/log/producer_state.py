"""The state of idempotent producers in one partition: tells whether a batch is new, a duplicate or out of order.

The state follows from the log's headers alone, so every replica has the same. Idle producers expire by run time, not by
the clock: a leader whose clock is wrong forgets nobody.

For each producer the last five written batches are remembered, and all that are not written yet. The state is rolled
back with the log, down to `rollback_floor`: batches that newer ones pushed out are kept aside for a while. Pure.
"""

from __future__ import annotations

from collections import deque

import msgspec

from zbroker.errors import OutOfOrderSequence, ProducerFenced, UnknownProducer
from zbroker.log import durable_file
from zbroker.protocol.batch import BatchHeader

MAGIC = b"ZBPR"


class BatchMetadata(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A producer's batch, from its header; `is_first`: the producer was unknown before it, or had expired."""

    epoch: int
    base_sequence: int
    last_sequence: int
    base_offset: int
    append_time: int
    run_time: int
    leader_epoch: int
    is_first: bool = False


class DuplicateBatch(msgspec.Struct, frozen=True, gc=False):
    """The batch is in the log already: the reply has these values, once the batch in the log is committed."""

    base_offset: int
    append_time: int
    leader_epoch: int


class ProducerSnapshot(msgspec.Struct, array_like=True):
    """The state below an offset; `last_run_time` is the run time of the last batch before it."""

    offset: int
    last_run_time: int
    producers: dict[int, list[BatchMetadata]]

    def encode(self) -> bytes:
        """The snapshot file's bytes."""
        return durable_file.encode(MAGIC, msgspec.msgpack.encode(self))


decode = msgspec.msgpack.Decoder(ProducerSnapshot).decode
"""The snapshot in a file's body; raises `msgspec.MsgspecError` where it makes no sense."""


class ProducerStates:
    """The remembered batches of each producer.

    Attributes:
        expiry: ms of run time after which an idle producer is forgotten.
        written_offset: everything below it is written. Of those batches, each producer keeps the last five.
        last_run_time: run time of the newest batch in the log.
        changes: grows with each change: the newest snapshot is up to date as long as this stays.
        rollback_floor: the smallest offset to which `rollback` is exact.
    """

    BATCHES_RETAINED = 5
    ROLLBACK_MAX = 64
    """How many batches are kept aside for `rollback`: more than a few producers have in flight."""

    __slots__ = ("_forgotten", "_producers", "changes", "expiry", "last_run_time", "rollback_floor", "written_offset")

    def __init__(self, expiry: int) -> None:
        self.expiry = expiry
        self.written_offset = 0
        self.last_run_time = -1
        self.changes = 0
        self.rollback_floor = 0
        self._producers: dict[int, list[BatchMetadata]] = {}
        self._forgotten: deque[tuple[int, int, BatchMetadata]] = deque()
        """Batches kept aside, oldest first: offset of the batch that pushed it out, producer id, batch."""

    def __len__(self) -> int:
        return len(self._producers)

    def check(self, header: BatchHeader, any_sequence: bool = False) -> DuplicateBatch | None:
        """Checks a batch before it is appended. Returns None for a new batch.

        Raises:
            UnknownProducer: the producer is not known, and the batch does not begin at sequence 0, which
                `any_sequence` allows.
            OutOfOrderSequence: the batch does not continue the producer's sequence, and is no remembered duplicate.
            ProducerFenced: the producer has written with a newer epoch.
        """
        if header.producer_id < 0:
            return None
        entries = self._producers.get(header.producer_id)
        if entries is None or self.last_run_time - entries[-1].run_time > self.expiry:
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
            raise ProducerFenced(
                f"producer {header.producer_id} has written with epoch {last.epoch}, newer than {epoch}",
                epoch=last.epoch,
            )  # fmt: skip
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

    def _remember(self, header: BatchHeader) -> None:
        entries = self._producers.setdefault(header.producer_id, [])
        fresh = not entries or self.last_run_time - entries[-1].run_time > self.expiry
        entry = BatchMetadata(
            header.producer_epoch,
            header.base_sequence,
            header.base_sequence + header.span - 1,
            header.base_offset,
            header.append_time,
            header.run_time,
            header.leader_epoch,
            fresh,
        )
        self.changes += 1
        entries.append(entry)
        while len(entries) > self.BATCHES_RETAINED and entries[self.BATCHES_RETAINED].base_offset < self.written_offset:
            self._forgotten.append((header.base_offset, header.producer_id, entries.pop(0)))
            if len(self._forgotten) > self.ROLLBACK_MAX:
                self.rollback_floor = max(self.rollback_floor, self._forgotten.popleft()[0] + 1)

    def rollback(self, offset: int, time: int) -> None:
        """Forgets all batches from an offset on; `time` is the run time of the last batch before it."""
        self.last_run_time = time
        self.written_offset = min(self.written_offset, offset)
        self.changes += 1
        while self._forgotten and self._forgotten[-1][0] >= offset:
            _, producer, entry = self._forgotten.pop()
            self._producers.setdefault(producer, []).insert(0, entry)
        for producer in list(self._producers):
            entries = self._producers[producer]
            while entries and entries[-1].base_offset >= offset:
                entries.pop()
            if not entries:
                del self._producers[producer]

    def snapshot(self, offset: int, time: int) -> ProducerSnapshot:
        """The state below an offset, the same on every replica. Forgets expired producers."""
        state = {}
        for producer, entries in list(self._producers.items()):
            known = [entry for entry in entries if entry.base_offset < offset]
            if known and time - known[-1].run_time <= self.expiry:
                state[producer] = _since_first(known)[-self.BATCHES_RETAINED :]
            elif len(known) == len(entries):
                del self._producers[producer]  # expired, and nothing in flight
                self.rollback_floor = max(self.rollback_floor, offset)
        return ProducerSnapshot(offset, time, state)

    def restore(self, snapshot: ProducerSnapshot) -> None:
        """Replaces the state by that of a snapshot."""
        self._producers = {producer: list(entries) for producer, entries in snapshot.producers.items()}
        self.last_run_time = snapshot.last_run_time
        self.written_offset = self.rollback_floor = snapshot.offset
        self._forgotten.clear()
        self.changes += 1


def _since_first(entries: list[BatchMetadata]) -> list[BatchMetadata]:
    """The batches from the last one on that is a producer's first."""
    for at in range(len(entries) - 1, 0, -1):
        if entries[at].is_first:
            return entries[at:]
    return entries

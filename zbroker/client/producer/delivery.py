"""Defines a producer's batch in memory, and the `Delivery` through which an application learns a record's outcome.

A `Delivery` is only a batch and an index in it, so that a `send` needs no future of its own. Application threads fill a
batch without a lock (`batch_appender`), and the client's thread encodes and sends it. A batch is *divided* if its
records turn out to belong to several partitions, are too large together, or partly misfit a schema. Its deliveries then
follow `moved_to` to the new batches. A batch is *settled* once it is finished or divided:

=========== ============================================ ========================================================
state       who may touch it                             what marks it
=========== ============================================ ========================================================
open        its appender, one thread at a time           `sealed` is False
sealed      the client's thread                          `sealed`; `count`, `values` and `timestamp_runs` are final
divided     nobody: its records went into other batches  `moved_to`
finished    nobody: all threads may read it              `done`; `error` or `base_offset`
=========== ============================================ ========================================================

Records never fail silently. If a record has no `on_delivery` and nobody has asked its `Delivery`, `flush` or `close`
raises the error (`unnoticed_failures`). If the batch is garbage collected before that, the error also goes to the log
(`BatchOwner.on_unreported`).

Sealing does not wait for a running append. It sets `sealed` and then copies the values. An appender that adds a record
and then finds `sealed` False did so before the copy, so the batch has the record. If it finds `sealed` True, it checks
under the lock whether the record's index is below `count`.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import repeat
from time import monotonic
from typing import Any, Protocol

import msgspec

from zbroker.client.base_client import NotPicklable, unreported
from zbroker.client.latch import Latch, check_timeout, wait_timed_out
from zbroker.client.producer.unnoticed_failures import Failure, UnnoticedFailures, Wait
from zbroker.client.records import Headers, RecordMetadata
from zbroker.errors import WaitTimedOut, ZBrokerError, clone_error
from zbroker.protocol.batch import NO_PRODUCER, decode_records, finish_batch, read_header
from zbroker.protocol.column_encoder import TimestampRuns, encode_columns, expand_runs, runs_of

OnDelivery = Callable[[RecordMetadata | None, ZBrokerError | None], Any]
Appender = Callable[[bytes, bytes | None, int | None, OnDelivery | None, Headers], "Delivery"]
"""Appends a value with its key, timestamp, callback and headers to one batch; see `batch_appender`."""

EXPIRY_GRACE = 2.0
"""Seconds after a batch's deadline by which the client's thread has failed it, unless a callback blocks the thread."""

_NO_RUNS = TimestampRuns((), ())


class Appending(Protocol):
    """What adds records to an open batch; see `batch_appender`."""

    @property
    def append(self) -> Appender:
        """The function that appends one record without the lock."""

    def append_prepared(self, records: Any) -> Delivery:
        """Appends `PreparedRecords`, and returns the delivery of the first record."""


class BatchOwner(Protocol):
    """What a batch needs of the accumulator that it belongs to."""

    lock: threading.RLock
    delivery_timeout: float
    keeps_unwatched: bool
    running_callback: OnDelivery | None
    unnoticed: UnnoticedFailures
    on_unreported: Callable[[str, int, ZBrokerError], None]
    """Called with the topic, the number and the error of failed records if nobody has asked for their outcome."""

    stall_reason: Callable[[], str]
    """Why records are not acknowledged, for an error's sentence; empty if nothing is known to be wrong."""
    is_loading: bool

    def attributes_of(self, timestamps: Sequence[int]) -> int:
        """Returns the attributes of a loaded batch whose records have these timestamps."""

    def check_wait(self, timeout: float | None) -> None:
        """Refuses a wait that would be a deadlock, or in a forked process."""

    def keep(self, batch: ProducerBatch) -> None:
        """Exempts a batch from its deadline."""

    def expedite(self, batch: ProducerBatch) -> None:
        """Has a batch sent without lingering."""

    def wait(self, latch: Latch, timeout: float | None) -> bool:
        """Waits until the client's thread sets a latch; True if it did in time."""

    def on_coarse_clock(self, batch: ProducerBatch) -> None:
        """The batch's appender reads the clock less often from now on."""


class UnreportedFailure:
    """The records of a failed batch whose outcome nobody knows yet.

    It is garbage collected with its batch, when no `Delivery` is left that could be asked, and then reports the rest.
    """

    __slots__ = ("__weakref__", "failure", "owner")

    def __init__(self, owner: BatchOwner, failure: Failure) -> None:
        self.owner = owner
        self.failure = failure
        owner.unnoticed.update(failure)
        unreported.add(self)

    def report(self) -> None:
        """Reports the records whose outcome nobody has asked for."""
        if count := self.owner.unnoticed.abandon(self.failure):
            self.owner.on_unreported(self.failure.topic, count, self.failure.error)

    __del__ = report


class ProducerBatch:
    """Records of one partition that are sent together. Application threads use it through `Delivery` only."""

    __slots__ = (
        "__weakref__", "append_time", "appender", "attempts", "base_offset", "callbacks",
        "chosen_partitions", "clock_ms", "coarse_clock", "count", "deadline", "done", "due_at", "durability", "encoded",
        "epoch", "error", "expedited", "header_marks", "headers", "is_kept", "keys", "latch", "listeners", "max_bytes",
        "maybe_appended", "mixed_lengths", "moved_to", "must_check", "next_tick", "opened_at", "owner", "partition",
        "reserved_bytes", "sealed", "send_order", "sequence", "size", "timestamp_marks", "timestamp_runs", "topic",
        "unreported", "values", "waits", "wall_clock",
    )  # fmt: skip

    def __init__(
        self,
        owner: BatchOwner,
        topic: str,
        partition: int,
        *,
        limit: int,
        opened_at: float,
        wall_clock: Callable[[], float],
    ) -> None:
        self.owner = owner
        self.topic = topic
        self.partition = partition
        """Its partition; -1 while the topic's partitions are not known."""
        self.values: list[bytes | None] = []
        self.keys: list[bytes | None] | None = None
        """At least one per value, once any record has a key."""
        self.header_marks: dict[int, Headers] | None = None
        """By ascending index from 0, the headers of the records from that index on, once any record has headers."""
        self.headers: list[Headers] | None = None
        """`header_marks` of the sealed batch, with an entry for each value."""
        self.mixed_lengths = False
        """Whether the values differ in length, or some are None."""
        self.timestamp_marks: dict[int, int] = {}
        """By ascending index, the timestamp of the records from that index on."""
        self.timestamp_runs = _NO_RUNS
        """`timestamp_marks` of the sealed batch."""
        self.appender: Appending | None = None
        """Adds records while the batch is open."""
        self.max_bytes = limit
        self.size = 0
        """Upper bound of the bytes that its records take."""
        self.wall_clock = wall_clock
        self.clock_ms = int(wall_clock() * 1000)
        """The latest time that the wall clock has shown."""
        self.next_tick: float | None = None
        """Wall clock time, in seconds, from which on the last mark is out of date; None if no clock made that mark."""
        self.opened_at = opened_at
        self.due_at = opened_at
        """When its linger ends."""
        self.deadline = 0.0
        self.is_kept = False
        """Whether it is retried beyond its deadline; see `expiry`."""
        self.reserved_bytes = 0
        """Bytes of the buffer that it reserves."""
        self.sealed = False
        self.must_check = False
        """Tells the appender to read the clock and to check `sealed`."""
        self.coarse_clock = False
        """Whether the appender reads the clock only every `COARSE_CLOCK_BYTES`."""
        self.expedited = False
        self.chosen_partitions: dict[int, int] | None = None
        """By index, the partitions that `send` was given while the topic's partitions were not known."""
        self.callbacks: dict[int, OnDelivery] = {}
        """By index, the records' `on_delivery`."""
        self.waits: dict[int, Wait] = {}
        """By index, the last call that has waited for a record."""

        self.count = 0
        self.encoded: bytearray | None = None
        self.sequence = -1
        self.epoch = -1
        self.send_order = 0
        """How many batches were sent to the partition before this one."""
        self.attempts = 0
        self.maybe_appended = False
        """Whether an attempt got no answer, so that the batch may be in the log."""

        self.done = False
        self.error: ZBrokerError | None = None
        self.unreported: UnreportedFailure | None = None
        self.base_offset = -1
        self.append_time: int | None = None
        """The records' timestamp if the topic uses the time of the append; else None."""
        self.durability = "none"
        self.moved_to: list[tuple[ProducerBatch, int]] | None = None
        """After a division: by index, the batch that has the record now, and the index there."""
        self.latch: Latch | None = None
        """Waiting threads block on it. `listeners` contains its `set`."""
        self.listeners: list[Callable[[], None]] = []
        """Called once the batch is finished or divided."""

    def fail(self, error: ZBrokerError) -> None:
        """Notes why its records are not delivered. `Accumulator.finish` must follow."""
        self.error = error
        unnoticed = set(range(self.count)).difference(self.callbacks)
        self.unreported = UnreportedFailure(self.owner, Failure(self.topic, error, unnoticed, self.waits))

    def mark_reported(self, indexes: Iterable[int]) -> None:
        """Notes that the application has the outcome of some records."""
        if self.unreported is not None:
            self.unreported.failure.indexes.difference_update(indexes)
            self.owner.unnoticed.update(self.unreported.failure)

    def mark_unreported(self, index: int) -> None:
        """Notes that a record's `on_delivery` could not be run."""
        if self.unreported is not None:
            self.unreported.failure.indexes.add(index)
            self.owner.unnoticed.update(self.unreported.failure)

    def is_watched(self) -> bool:
        """Returns whether each record has an `on_delivery`, or a call that waits for it now."""
        waits = self.waits
        return all(at in self.callbacks or (at in waits and waits[at].is_active) for at in range(self.count))

    def mark_time(self, index: int) -> None:
        """Gives the records from an index on the current time. Ignores a clock that was set back."""
        wall_clock = self.wall_clock()
        if self.next_tick is None or wall_clock >= self.next_tick:
            milliseconds = int(wall_clock * 1000)
            self.next_tick = (milliseconds + 1) / 1000
            self.clock_ms = max(self.clock_ms, milliseconds)
            self.timestamp_marks[index] = self.clock_ms

    def mark_timestamps(self, index: int, timestamps: Iterable[int]) -> None:
        """Gives the records from an index on these timestamps. The last timestamp holds until the next mark."""
        self.next_tick = None
        self.timestamp_marks.update(enumerate(timestamps, index))

    def seal(self) -> None:
        """Ends appends. The lock is held. An append that is running notices by itself."""
        self.sealed = True
        self.must_check = True
        self.values = self.values[:]
        self.count = count = len(self.values)
        # The rest is copied after the values, since an appender adds the value last.
        self.timestamp_runs = TimestampRuns.of(self.timestamp_marks.copy(), count)
        self.callbacks = self.callbacks.copy()
        self.callbacks.pop(count, None)
        if self.header_marks is not None:
            self.headers = list(expand_runs(*runs_of(self.header_marks.copy(), count), count))
        self.appender = None

    def select(self, partition: int, indexes: Sequence[int]) -> ProducerBatch:
        """Returns a sealed batch with some of this sealed batch's records."""
        part = ProducerBatch(
            self.owner, self.topic, partition,
            limit=self.max_bytes, opened_at=self.opened_at, wall_clock=self.wall_clock,
        )  # fmt: skip
        part.deadline, part.is_kept, part.expedited = self.deadline, self.is_kept, self.expedited
        part.values = [self.values[index] for index in indexes]
        part.keys = self.keys and [self.keys[index] for index in indexes]
        part.headers = self.headers and [self.headers[index] for index in indexes]
        part.mixed_lengths, part.size = self.mixed_lengths, self.size
        part.maybe_appended = self.maybe_appended
        part.mark_timestamps(0, map(self.timestamp_runs.at, indexes))
        part.callbacks = {at: self.callbacks[index] for at, index in enumerate(indexes) if index in self.callbacks}
        if waits := self.waits:
            part.waits = {at: waits[index] for at, index in enumerate(indexes) if index in waits}
        part.seal()
        part.reserved_bytes = self.reserved_bytes * part.count // self.count
        return part

    def encode(self, codec: int, producer_id: int, *, with_crc: bool) -> int:
        """Encodes the records, with the producer's id if the batch has a sequence; returns the size in bytes.

        Args:
            with_crc: False if `set_producer` will follow, which writes the CRC.
        """
        count, runs = self.count, self.timestamp_runs
        payload = encode_columns(
            self.values, self.keys and self.keys[:count], self.headers, runs,
            same_length=not self.mixed_lengths, size_hint=self.size,
        )  # fmt: skip
        self.encoded = finish_batch(
            payload, count, base_timestamp=runs.times[0], max_timestamp=max(runs.times), codec=codec,
            producer_id=producer_id if self.sequence >= 0 else NO_PRODUCER, producer_epoch=self.epoch,
            base_sequence=self.sequence, with_crc=with_crc,
            attributes=self.owner.attributes_of(runs.times) if self.owner.is_loading else 0,
        )  # fmt: skip
        self.drop_records()
        return len(self.encoded)

    def decode(self) -> None:
        """Restores the records from the encoded batch."""
        assert self.encoded is not None
        header = read_header(self.encoded)
        rows = [row for row in decode_records(self.encoded, 0, header) if row is not None]
        self.keys, self.values = [row[1] for row in rows], [row[2] for row in rows]
        self.headers, self.mixed_lengths = [row[3] for row in rows], True

    def reset_attempts(self) -> None:
        """Treats the batch as never sent, because it is certainly not in the log."""
        self.sequence = self.epoch = -1
        self.attempts = 0
        self.maybe_appended = False
        if self.encoded is not None:
            self.encoded = bytearray(self.encoded)  # a socket may still hold the old one

    def drop_records(self) -> None:
        """Frees the records, which are encoded or no longer needed."""
        self.values = []
        self.keys = self.headers = self.header_marks = None
        self.timestamp_marks = {}

    def timestamps(self) -> Iterable[int]:
        """Returns the timestamp of each record of the sealed batch."""
        return self.timestamp_runs.expand(self.count)

    def all_metadata(self) -> list[RecordMetadata]:
        """Returns the `metadata` of every record, several times as fast as a call for each record."""
        count, first = self.count, self.base_offset
        offsets = range(first, first + count) if first >= 0 else repeat(-1, count)
        times = self.timestamps() if self.append_time is None else repeat(self.append_time)
        topics, partitions, durabilities = repeat(self.topic), repeat(self.partition), repeat(self.durability)
        return list(map(RecordMetadata, topics, partitions, offsets, times, durabilities))

    def metadata(self, index: int) -> RecordMetadata:
        """Returns the metadata of the record at an index, once the batch is done."""
        timestamp = self.timestamp_runs.at(index) if self.append_time is None else self.append_time
        offset = self.base_offset + index if self.base_offset >= 0 else -1
        return RecordMetadata(self.topic, self.partition, offset, timestamp, self.durability)

    def settled(self) -> bool:
        """Whether the batch is finished or divided."""
        return self.done or self.moved_to is not None

    def wait(self, timeout: float | None) -> bool:
        """Waits until the batch is finished or divided; True if that was in time."""
        if self.settled():
            return True
        owner = self.owner
        owner.check_wait(timeout)
        if not self.expedited:
            owner.expedite(self)
        with owner.lock:
            if self.settled():
                return True
            latch = self.latch
            if latch is None:
                latch = Latch()
                self.listeners.append(latch.set)
                self.latch = latch  # last, since a signal's handler may run in between
        return owner.wait(latch, timeout)

    def pauses(self, began: float, timeout: float | None) -> Iterator[float | None]:
        """Yields how long to wait for the batch, and again while a call that began at a monotonic time has time left.

        Without a `timeout`, the deadline ends the wait. A batch may be kept beyond it, so the call has a limit too.
        """
        if timeout is not None or not self.owner.keeps_unwatched:
            yield None if timeout is None else began + timeout - monotonic()
            return
        while True:
            yield max(0.0, self._wait_limit(began) - monotonic())
            yield EXPIRY_GRACE  # the client's thread fails the batch, or extends its deadline after Ctrl-Z
            if monotonic() >= self._wait_limit(began):
                return

    def _wait_limit(self, began: float) -> float:
        return max(began + self.owner.delivery_timeout, self.deadline)

    def wait_in_call(self, began: float, timeout: float | None) -> bool:
        """Waits through all `pauses`; True if the batch was finished or divided in time."""
        return any(map(self.wait, self.pauses(began, timeout)))

    def call_when_settled(self, callback: Callable[[], None]) -> bool:
        """Calls `callback` on the client's thread once the batch is finished or divided; False if it is already."""
        self.owner.check_wait(0.0)
        with self.owner.lock:
            if self.settled():
                return False
            self.listeners.append(callback)
        if not self.expedited:
            self.owner.expedite(self)
        return True

    def forget_listener(self, callback: Callable[[], None]) -> None:
        """Undoes `call_when_settled`, so that waits that time out do not pile up during an outage."""
        with self.owner.lock:
            if callback in self.listeners:
                self.listeners.remove(callback)


def still_being_sent(owner: BatchOwner, what: str, timeout: float | None) -> WaitTimedOut:
    """Returns the error of a wait whose time is up. `what` is the subject of its sentence, with the verb."""
    reason = owner.stall_reason()
    if timeout is None and (function := owner.running_callback):
        reason = blocked_by(function)
    return wait_timed_out(what, owner.delivery_timeout if timeout is None else timeout, reason)


def blocked_by(function: OnDelivery) -> str:
    """Returns the sentence that a callback blocks the client's thread."""
    return (
        f"on_delivery {function!r} has not returned within the delivery timeout, and blocks the producer; "
        "it must not block: move its work to another thread"
    )


def unsettled(batches: Iterable[ProducerBatch]) -> Iterator[ProducerBatch]:
    """The batches that the caller has to wait for, one after the other, and then those into which they were divided."""
    pending = deque(batches)
    while pending:
        batch = pending.popleft()
        if not batch.settled():
            yield batch
        if batch.moved_to is not None:
            pending += dict.fromkeys(child for child, _ in batch.moved_to)


class Delivery(msgspec.Struct, gc=False, eq=False):
    """The result of sending one record, as returned by `Producer.send`.

        delivery = producer.send("sales", b"17.50")
        print(delivery.result(timeout=5).offset)

    The delivery is pending until the record is delivered or has failed.
    """

    _batch: ProducerBatch
    _index: int

    def done(self) -> bool:
        """Returns whether the send has succeeded or failed."""
        return self._batch.done or self._locate()[0].done

    def result(self, timeout: float | None = None) -> RecordMetadata:
        """Waits up to `timeout` seconds for the delivery, and returns the record's metadata.

        Raises:
            WaitTimedOut: the outcome is not known yet; the producer keeps trying. Without a `timeout`, this happens
                after 120 s if the record is retried for longer; see `delivery_timeout` in `Producer`.
            InvalidRequest: called from `on_delivery` or a signal handler, where waiting would deadlock.
            ClientClosed: this is a forked child, and the record is its parent's.
            ZBrokerError: the delivery has failed. If `outcome_unknown` is True, the record may still be in the log.
        """
        batch, index = self._wait(timeout)
        if batch.error is not None:
            batch.mark_reported((index,))
            raise clone_error(batch.error)
        return batch.metadata(index)

    def exception(self, timeout: float | None = None) -> ZBrokerError | None:
        """Waits like `result`, and returns the error, or None if the record was delivered."""
        if timeout is None and self._batch.done and self._batch.error is None:
            return None
        batch, index = self._wait(timeout)
        batch.mark_reported((index,))
        return None if batch.error is None else clone_error(batch.error)

    def _locate(self) -> tuple[ProducerBatch, int]:
        batch, index = self._batch, self._index
        while batch.moved_to is not None:
            batch, index = batch.moved_to[index]
        return batch, index

    def _unsettled(self) -> Iterator[ProducerBatch]:
        """Yields the batch that has the record, for the caller to wait for, until the record has its outcome."""
        while not (batch := self._locate()[0]).done:
            yield batch

    def _wait(self, timeout: float | None) -> tuple[ProducerBatch, int]:
        check_timeout(timeout)
        batch, index = self._locate()
        if batch.done:
            return batch, index
        began = monotonic()
        with Wait() as wait:
            while True:
                batch.waits[index] = wait
                if not batch.wait_in_call(began, timeout):
                    raise still_being_sent(batch.owner, "the record was", timeout)
                batch, index = self._locate()
                if batch.done:
                    batch.mark_reported((index,))  # within the wait, or another thread's `flush` could raise the error
                    return batch, index

    def _watch(self, wait: Wait) -> None:
        """Notes that a call waits for the record."""
        batch, index = self._locate()
        batch.waits[index] = wait

    def __repr__(self) -> str:
        batch, index = self._locate()
        if not batch.done:
            return f"<Delivery to {batch.topic!r}: on its way>"
        if batch.error is not None:
            return f"<Delivery to {batch.topic!r}: {batch.error!r}>"
        return f"<Delivery {batch.metadata(index)!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        raise NotPicklable("a Delivery belongs to its Producer; pickle its result() instead")


class DeliveryGroup:
    """The outcome of all records of one `send_many`.

    `result()` returns a list of `RecordMetadata` in the order of the values, or raises the first error.
    """

    __slots__ = ("_parts", "_total")

    def __init__(self, total: int) -> None:
        self._total = total
        self._parts: list[tuple[ProducerBatch, int, Sequence[int]]] = []

    def add(self, batch: ProducerBatch, first: int, positions: Sequence[int]) -> None:
        """Registers a batch that contains some of the records. Only the producer calls this.

        `positions` are the records' indexes in the values of `send_many`. In the batch, the records start at index
        `first`.
        """
        self._parts.append((batch, first, positions))

    def __len__(self) -> int:
        return self._total

    def batches(self) -> Iterable[ProducerBatch]:
        """Returns the batches that contain the records now."""
        found: dict[ProducerBatch, None] = {}
        for batch, first, positions in self._parts:
            if batch.moved_to is None:
                found[batch] = None
            else:
                found |= dict.fromkeys(Delivery(batch, first + n)._locate()[0] for n in range(len(positions)))
        return found

    def accepted(self) -> int:
        """Returns the number of records that the producer has accepted."""
        return sum(len(positions) for _, _, positions in self._parts)

    def done(self) -> bool:
        """Returns whether every record is delivered or has failed."""
        return all(batch.done for batch in self.batches())

    def result(self, timeout: float | None = None) -> list[RecordMetadata]:
        """Waits up to `timeout` seconds for all records, and returns their metadata.

        Raises the same errors as `Delivery.result`.
        """
        check_timeout(timeout)
        began = monotonic()
        with Wait() as wait:
            self._watch(wait)
            for batch in self._unsettled():
                if not batch.wait_in_call(began, timeout):
                    raise still_being_sent(batch.owner, "some records were", timeout)
            return self._collect()

    def _unsettled(self) -> Iterator[ProducerBatch]:
        """Yields the batches that the caller has to wait for, until every record has its outcome."""
        while waiting := [batch for batch in self.batches() if not batch.done]:
            yield from waiting

    def _watch(self, wait: Wait) -> None:
        """Notes that a call waits for all records."""
        for batch, first, positions in self._parts:
            indexes = range(first, first + len(positions))
            if batch.moved_to is None and not batch.done:
                batch.waits.update(zip(indexes, repeat(wait)))
            if batch.moved_to is not None:
                for index in indexes:
                    Delivery(batch, index)._watch(wait)

    def _collect(self) -> list[RecordMetadata]:
        found: list[Any] = [None] * self._total
        failed: tuple[int, ZBrokerError] | None = None
        for batch, first, positions in self._parts:
            for n, position in enumerate(positions):
                current, index = Delivery(batch, first + n)._locate()
                if current.error is None:
                    found[position] = current.metadata(index)
                    continue
                current.mark_reported((index,))
                if failed is None or position < failed[0]:
                    failed = (position, current.error)
        if failed is not None:
            raise clone_error(failed[1])
        return found

    def exception(self, timeout: float | None = None) -> ZBrokerError | None:
        """Waits like `result`, and returns the first error, or None if every record was delivered."""
        try:
            self.result(timeout)
        except WaitTimedOut:
            raise
        except ZBrokerError as error:
            return error
        return None

    def outcomes(self) -> tuple[int, list[tuple[int, ZBrokerError]]]:
        """Returns the number of records delivered so far, and `(position, error)` for each failure. Never waits."""
        delivered = 0
        failed: list[tuple[int, ZBrokerError]] = []
        for batch, first, positions in self._parts:
            if batch.moved_to is None:
                if batch.done and batch.error is None:
                    delivered += len(positions)
                elif batch.done and batch.error is not None:
                    batch.mark_reported(range(first, first + len(positions)))
                    failed += [(position, batch.error) for position in positions]
                continue
            for n, position in enumerate(positions):
                current, index = Delivery(batch, first + n)._locate()
                if current.done and current.error is None:
                    delivered += 1
                elif current.done and current.error is not None:
                    current.mark_reported((index,))
                    failed.append((position, current.error))
        return delivered, sorted(failed, key=lambda failure: failure[0])

    def __repr__(self) -> str:
        return f"<Delivery of {self._total} records: {'done' if self.done() else 'on their way'}>"

"""Buffers a producer's records in batches, between the application's `send` and the client's thread, which sends them.

Each partition has at most one *open* batch, which takes records. It is *sealed*, and takes no more, when it is full, or
when its *linger* (the wait for further records) is over and it can be sent. It is *finished* when its records are
acknowledged or have failed. Until a topic's partitions are known, one batch takes all its records, and is divided
later.

This module owns the open batches, the memory budget and the waits for free memory. The threads take a lock when a batch
is opened, sealed or finished. A record on the fast path of `Producer.send` needs no lock, since it goes through the
batch's appender (`batch_appender`).

Memory: an open batch reserves the most that it may hold. Once sealed it reserves its real size, and once finished
nothing. The n-th batch to be open is limited to 1/(8n) of the buffer, so that a thousand partitions can share it and
none waits for the linger of others. When the buffer is full, `send` waits until a quarter of it is free, or raises.
A topic that takes no records may fill the buffer for good. So meanwhile, the other topics may overdraw it by its size.

Signals: Python runs a signal's handler between any two calls. The handler may send a record itself, or raise and so end
the call that it interrupted. Therefore the lock is re-entrant, a new batch has its first records before it becomes
visible, and fields that belong together change with no call in between. A handler cannot wait for the client's thread,
because that thread may be waiting for the lock; such a wait is refused.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Sequence, Set
from time import monotonic, time
from typing import cast

from zbroker.client.latch import ON_CLIENT_THREAD, Latch, on_client_thread, wait_for
from zbroker.client.producer.batch_appender import (
    LOCK_FREE,
    RECORD_OVERHEAD,
    BatchAppender,
    BatchEnded,
    PreparedRecords,
    closed_appender,
    headers_size,
)
from zbroker.client.producer.delivery import EXPIRY_GRACE, Appender, Delivery, OnDelivery, ProducerBatch, blocked_by
from zbroker.client.producer.lone_records import LoneRecords
from zbroker.client.producer.partitioner import crc32
from zbroker.client.producer.unnoticed_failures import UnnoticedFailures
from zbroker.client.records import Headers
from zbroker.errors import (
    BufferFull,
    ClientClosed,
    InvalidRequest,
    KeyRefused,
    MessageTooLarge,
    WaitTimedOut,
    ZBrokerError,
    clone_error,
    no_partition,
)
from zbroker.protocol.loaded_history import attributes_of_load

UNKNOWN_PARTITION = -1
BATCH_BYTES_MIN = 4 << 10
"""Bytes that a batch may always hold, however many batches are open."""
OPEN_TIME_DIVISOR = 8
"""A batch stays open for at most `delivery_timeout` divided by this. Its records expire together, so a record that was
sent a moment ago must not share a batch with one that has waited through an outage."""
KEPT_OVERHEAD = 2 << 10
"""Bytes that a batch's own objects take.

They count once the batch is *kept*, or retried beyond its deadline, since a long outage leaves many small batches.
"""
REFUSED_WAKE_INTERVAL = 1.0
"""Seconds between two wakes of all waiting sends while a topic is refused. No finished batch may come to wake them."""
CALLBACK_CHECK_INTERVAL = 5.0
"""Seconds between two checks whether an `on_delivery` blocks the client's thread."""
BUFFER_DIVISOR = 8
"""A new batch may reserve at most `buffer_bytes / (BUFFER_DIVISOR * open batches)`."""
SETTINGS_WAIT = 2.0
"""Seconds that a record above the default `max_batch` waits for its topic's own. After that, its delivery tells."""
CLOCK_REFRESH = 0.005
"""Seconds between two hints to appenders that the clock has moved on (`ProducerBatch.coarse_clock`)."""


class PartitionsChanged(Exception):
    """The topic's partitions have changed since the caller chose one."""


class TopicBatches:
    """The open batches of one topic. Until its partitions are known there is one, for all of them."""

    def __init__(
        self, topic: str, partition_count: int, partitions_known: bool, record_max: int, sealed_batch: ProducerBatch
    ) -> None:
        self.topic = topic
        self.partition_count = partition_count
        self.partitions_known = partitions_known
        self.record_max = record_max
        self.by_partition = [sealed_batch] * partition_count
        self.appenders: list[Appender] = [closed_appender] * partition_count
        """The batches' appenders, for use without the lock."""
        self.sticky_batch = sealed_batch
        self.sticky_partition = 0
        self.awaited = False
        """Whether a `send` has waited for `replaced`. While no node answers, only the first one does."""
        self.replaced = Latch()
        """Set once the client's thread has learnt more of the topic."""


class Accumulator:
    """Batches between the application's threads and the client's."""

    def __init__(
        self,
        *,
        batch_bytes: int,
        buffer_bytes: int,
        linger: float,
        delivery_timeout: float,
        record_max: int,
        first_partition: int = 0,
        expedites_lone: bool = False,
        keeps_unwatched: bool = False,
        clock: Callable[[], float] = monotonic,
        wall_clock: Callable[[], float] = time,
    ) -> None:
        self.lock = threading.RLock()
        self.topics: dict[str, TopicBatches] = {}
        self.unlocked_topics: dict[str, TopicBatches] = {}
        """`topics` for callers without the lock; empty once the producer is closed."""
        self.keyless_appenders: dict[str, Appender] = {}
        """By topic, the appender for records without a key; for callers without the lock, too."""
        self.sealed: list[ProducerBatch] = []
        """Sealed batches, in order, for the client's thread."""
        self.incomplete: dict[ProducerBatch, None] = {}
        self.refusal: KeyRefused | None = None
        """The error for every send, once the cluster has refused the key."""
        self.closed_reason: str | None = None
        self.running_callback: OnDelivery | None = None
        """The `on_delivery` that the client's thread is running."""
        self.free_bytes = buffer_bytes
        self.full_reason = ""
        """Why no batch may be opened even if there is free memory; see `set_full`."""
        self.wake: Callable[[float], None] = lambda _by: None
        """Wakes the client's thread, unless it wakes by itself before the monotonic time given."""
        self.send_directly: Callable[[str, int, PreparedRecords], Delivery | None] | None = None
        """Tries to send a lone record of a topic's partition from the calling thread (`direct_sender`)."""
        self.stall_reason: Callable[[], str] = str
        """Why records are not acknowledged, for an error's sentence; empty if nothing is known to be wrong."""
        self.on_unreported: Callable[[str, int, ZBrokerError], None] = lambda *_: None
        """Called with the topic, the number and the error of failed records if nobody has asked for their outcome."""
        self.unnoticed = UnnoticedFailures()
        self.keeps_unwatched = keeps_unwatched
        """Whether a batch outlasts its deadline if the program would not be told of its failure; see `expiry`."""
        self.is_loading = False
        """Whether the records are a file's rows, of which the old ones are history."""
        self.refused_topics: Set[str] = frozenset()
        """The topics with a partition that takes no records, while the cluster answers."""
        self._wake_refused_at = 0.0
        self.batch_bytes = batch_bytes
        self.buffer_bytes = buffer_bytes
        self.linger = linger
        self.expedites_lone = expedites_lone
        """Whether a record does not linger if no other record is expected to follow it."""
        self._lone_records = LoneRecords(linger)
        self._clock = clock
        self._wall_clock = wall_clock
        self.delivery_timeout = delivery_timeout
        self._max_open_time = max(linger, delivery_timeout / OPEN_TIME_DIVISOR)
        self._record_max = record_max
        self._next_partition = first_partition
        self._open_batches: dict[ProducerBatch, None] = {}
        self._expedited = False
        self._has_coarse_clocks = False
        """Whether any open batch may have `coarse_clock` set."""
        self._refresh_at = 0.0
        self._waiters: list[Callable[[], None]] = []
        """Called when there is free memory again."""
        self._pid = os.getpid()
        self._sealed_batch = ProducerBatch(self, "", UNKNOWN_PARTITION, limit=0, opened_at=0.0, wall_clock=float)
        self._sealed_batch.sealed = True

    # Application threads ---

    def append(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None,
        timestamp: int | None,
        headers: Headers,
        on_delivery: OnDelivery | None,
        *,
        block: float | None,
    ) -> Delivery:
        """Appends a record to its partition's batch. Handles every case, unlike the fast path.

        Args:
            block: seconds to wait for free memory; None waits for as long as it takes, 0 does not wait.

        Raises:
            BufferFull: not enough memory was freed in time.
            MessageTooLarge, UnknownPartition, ClientClosed: as far as the topic is known.
        """
        size = record_size(value, key, headers)
        records = PreparedRecords(
            (value,), None if key is None else (key,), headers, timestamp, size,
            -1 if value is None else len(value),
        )  # fmt: skip
        deadline = None if block is None else monotonic() + block
        if size > self._record_max and block != 0:
            self._await_settings(topic, SETTINGS_WAIT if block is None else min(block, SETTINGS_WAIT))
        while True:
            with self.lock:
                batches = self.batches_of(topic)
                if size > batches.record_max and batches.partitions_known:
                    raise record_too_large(size, batches.record_max, topic)
                delivery = self._append(batches, key, partition, records)
                if delivery is not None:
                    batch, index = delivery._batch, delivery._index
                    if partition is not None and batch.partition == UNKNOWN_PARTITION:
                        batch.chosen_partitions = batch.chosen_partitions or {}
                        batch.chosen_partitions[index] = partition
                    if on_delivery is not None:
                        batch.callbacks[index] = on_delivery
                    return delivery
            self.wait_for_free_bytes(deadline)

    def _await_settings(self, topic: str, timeout: float) -> None:
        """Waits a moment for a new topic's `max_batch`, so that a record that is too large is refused at once."""
        with self.lock:
            batches = self.batches_of(topic)
            is_new = not batches.partitions_known and not batches.awaited
            batches.awaited = True
        if is_new and self._deadlock_reason() is None and not on_client_thread():
            self.wake(0.0)
            batches.replaced.wait(timeout)

    def append_prepared(
        self, topic: str, batches: TopicBatches | None, partition: int | None, records: PreparedRecords
    ) -> Delivery | None:
        """Appends records to one batch, all of them or none, without waiting.

        Args:
            batches: the topic's batches for which `partition` was chosen; None if none was chosen.
            partition: the records' partition; None for any.

        Returns:
            The delivery of the first record; None if the buffer is full.

        Raises:
            PartitionsChanged: the topic has other partitions than `batches`.
        """
        with self.lock:
            present = self.batches_of(topic)
            if batches is not None and batches is not present:
                raise PartitionsChanged
            return self._append(present, None, partition, records)

    def append_together(
        self, batches: TopicBatches, shares: Sequence[tuple[int, PreparedRecords]]
    ) -> list[Delivery] | None:
        """Appends records to several partitions, all of them or none, without waiting.

        Returns:
            The delivery of each share's first record; None if the buffer is full.

        Raises:
            PartitionsChanged: the topic has other partitions than `batches`.
        """
        size = sum(records.size for _, records in shares)
        with self.lock:
            if batches is not self.batches_of(batches.topic):
                raise PartitionsChanged
            if self.free_bytes + self._overdraft(batches.topic) < size or self.full_reason:
                return None
            firsts = [self._append(batches, None, partition, records, True) for partition, records in shares]
        return cast("list[Delivery]", firsts)

    def _append(
        self,
        batches: TopicBatches,
        key: bytes | None,
        partition: int | None,
        records: PreparedRecords,
        is_admitted: bool = False,
    ) -> Delivery | None:
        """Appends records to the open batch, or to a new one if that is full. None if the buffer is full.

        Args:
            is_admitted: the caller has found room for the records, so they are appended in any case.
        """
        while True:
            index = self._choose_partition(batches, key, partition)
            batch = batches.by_partition[index]
            appender = batch.appender
            if batch.sealed or appender is None:
                delivery = self._begin_batch(batches, index, records, is_admitted)
                if delivery is None and (is_admitted or not batches.by_partition[index].sealed):
                    continue  # a signal's handler has opened one meanwhile
                return delivery
            try:
                return appender.append_prepared(records)
            except BatchEnded as end:
                if end.delivery is not None and self.contains(end.delivery):
                    return end.delivery
            # The batch is full, its appender was interrupted, or another thread is using the appender.
            self._seal(batch)
            self.wake(0.0)

    def _begin_batch(
        self, batches: TopicBatches, partition: int, records: PreparedRecords, is_admitted: bool
    ) -> Delivery | None:
        """Sends a lone record as soon as the linger allows, or opens a batch. Returns the same as `_open_batch`."""
        is_due = self._lone_records.on_batch(self._clock()) if self.expedites_lone else not self.linger
        is_lone = not (self._open_batches or self.sealed) and len(records.values) == 1
        goes_at_once = is_due and is_lone and batches.partitions_known
        delivery = None
        if goes_at_once and self.send_directly is not None:
            delivery = self.send_directly(batches.topic, partition, records)
        linger = 0.0 if goes_at_once else self.linger
        return delivery or self._open_batch(batches, partition, records, linger, is_admitted)

    def _overdraft(self, topic: str) -> int:
        """Returns the bytes that a topic may use beyond the buffer."""
        return self.buffer_bytes if self.refused_topics and topic not in self.refused_topics else 0

    def attributes_of(self, timestamps: Sequence[int]) -> int:
        """Returns the attributes of a loaded batch whose records have these timestamps."""
        return attributes_of_load(min(timestamps), int(self._wall_clock() * 1000))

    def contains(self, delivery: Delivery) -> bool:
        """Whether a batch that was sealed during an append has the record."""
        with self.lock:
            return delivery._index < delivery._batch.count

    def expedite(self, batch: ProducerBatch) -> None:
        """Has a batch sent without lingering, because somebody waits for it."""
        self._lone_records.on_wait()
        batch.expedited = True
        self._expedited = True
        self.wake(0.0)

    def expedite_all(self) -> list[ProducerBatch]:
        """Has every unfinished batch sent without lingering; returns them."""
        self._lone_records.on_wait()
        with self.lock:
            for batch in list(self._open_batches):
                batch.expedited = True
            self._expedited = True
            unfinished = list(self.incomplete)
        self.wake(0.0)
        return unfinished

    def call_when_free(self, callback: Callable[[], None]) -> None:
        """Calls `callback` on the client's thread once memory is free; at once if there is nothing to wait for."""
        with self.lock:
            waits = self._will_free_bytes()
            if waits:
                self._waiters.append(callback)
        if waits:
            self.wake(0.0)
        else:
            callback()

    def check_wait(self, timeout: float | None = None) -> None:
        """Refuses a wait that would be a deadlock (`InvalidRequest`), or in a forked process (`ClientClosed`)."""
        if os.getpid() != self._pid:
            raise ClientClosed("the process forked after the record was sent, and only the parent learns its outcome")
        deadlock = self._deadlock_reason() if timeout is None or timeout > 0 else None
        if deadlock is not None:
            raise InvalidRequest(deadlock)

    def wait(self, latch: Latch, timeout: float | None) -> bool:
        """Waits until the client's thread sets a latch; True if it did in time.

        Raises:
            WaitTimedOut: `timeout` is None and an `on_delivery` does not return, perhaps because of a deadlock.
        """
        if timeout is not None:
            return wait_for(latch, timeout)
        while not wait_for(latch, CALLBACK_CHECK_INTERVAL):
            function, oldest = self.running_callback, next((b for b in list(self.incomplete) if not b.is_kept), None)
            if function and oldest and self._clock() > oldest.deadline + EXPIRY_GRACE:
                raise WaitTimedOut(blocked_by(function))
        return True

    def _deadlock_reason(self) -> str | None:
        """Why the calling thread must not wait for the client's thread; None if it may."""
        if self.lock._is_owned():  # type: ignore[attr-defined]
            return "a signal's handler that has interrupted a send cannot wait for it: have it set a flag, or raise"
        return ON_CLIENT_THREAD if (self.incomplete or self.full_reason) and on_client_thread() else None

    def _will_free_bytes(self) -> bool:
        """Whether there is room to wait for: in an outbox, or that of an unfinished batch. The lock is held."""
        return self.closed_reason is None and bool(self.incomplete or self.full_reason)

    def batches_of(self, topic: str) -> TopicBatches:
        """The topic's open batches. The lock is held."""
        if self.closed_reason is not None:
            raise ClientClosed(self.closed_reason) if self.refusal is None else clone_error(self.refusal)
        batches = self.topics.get(topic)
        if batches is None:
            batches = self.topics.setdefault(topic, TopicBatches(topic, 1, False, self._record_max, self._sealed_batch))
            self.unlocked_topics[topic] = batches
        return batches

    def max_batch(self, topic: str) -> int:
        """Bytes that a batch of the topic may hold, as far as the topic is known."""
        batches = self.topics.get(topic)
        return self.batch_bytes if batches is None else min(self.batch_bytes, batches.record_max)

    def _publish_appender(self, batches: TopicBatches, partition: int) -> None:
        """Publishes the appender of a partition's batch for use without the lock."""
        appender = batches.by_partition[partition].appender
        if appender is not None and LOCK_FREE:
            batches.appenders[partition] = appender.append
            if batches.sticky_batch is batches.by_partition[partition]:
                self.keyless_appenders[batches.topic] = appender.append

    def _choose_partition(self, batches: TopicBatches, key: bytes | None, partition: int | None) -> int:
        if not batches.partitions_known:
            return 0
        if partition is not None:
            if partition >= batches.partition_count:
                raise no_partition(batches.topic, batches.partition_count, partition)
            return partition
        if key is not None:
            return crc32(key) % batches.partition_count
        if batches.sticky_batch.sealed:
            self._next_partition += 1
            batches.sticky_partition = self._next_partition % batches.partition_count
            batches.sticky_batch = batches.by_partition[batches.sticky_partition]
            self.keyless_appenders[batches.topic] = batches.appenders[batches.sticky_partition]
        return batches.sticky_partition

    def new_batch(self, topic: str, partition: int, limit: int) -> ProducerBatch:
        """An empty batch for up to `limit` bytes, whose time runs from now on. It is registered nowhere."""
        batch = ProducerBatch(self, topic, partition, limit=limit, opened_at=self._clock(), wall_clock=self._wall_clock)
        batch.deadline = batch.opened_at + self.delivery_timeout
        return batch

    def _open_batch(
        self, batches: TopicBatches, partition: int, records: PreparedRecords, linger: float, is_admitted: bool
    ) -> Delivery | None:
        """Opens a batch with its first records. The batch waits `linger` seconds for more.

        Returns:
            The delivery of the first record; None if the buffer is full, or if another batch was opened meanwhile.
        """
        share = self.buffer_bytes // (BUFFER_DIVISOR * (len(self._open_batches) + 1))
        limit = max(min(self.batch_bytes, max(share, BATCH_BYTES_MIN), batches.record_max + 1), records.size + 1)
        overdraft = self._overdraft(batches.topic)
        if is_admitted and limit > self.free_bytes + overdraft:
            limit = records.size + 1  # no room is left for further records
        batch = self.new_batch(batches.topic, partition if batches.partitions_known else UNKNOWN_PARTITION, limit)
        batch.reserved_bytes = min(limit, self.buffer_bytes)
        batch.due_at = batch.opened_at + linger
        batch.appender = BatchAppender(batch)
        delivery = batch.appender.append_prepared(records)
        # From here until the batch is registered everywhere nothing is called, so no signal's handler can run.
        is_full = self.free_bytes + overdraft < batch.reserved_bytes or self.full_reason
        if (is_full and not is_admitted) or not batches.by_partition[partition].sealed:
            return None
        self.free_bytes -= batch.reserved_bytes
        batches.by_partition[partition] = batch
        if partition == batches.sticky_partition or not batches.partitions_known:
            batches.sticky_batch = batch
        self._open_batches[batch] = None
        self.incomplete[batch] = None
        try:
            self._publish_appender(batches, partition)
            self.wake(batch.due_at)
        except BaseException:
            # The client's thread may not know when the linger ends.
            self._seal(batch)
            self.wake(0.0)
            raise
        return delivery

    def wait_for_free_bytes(self, deadline: float | None) -> None:
        """Waits until memory is free, at most until the monotonic time `deadline` (`BufferFull`)."""
        remaining = None if deadline is None else max(0.0, deadline - monotonic())
        deadlock = self._deadlock_reason()
        latch = Latch()
        with self.lock:
            if not self._will_free_bytes():
                return
            if deadlock is not None:
                raise BufferFull(f"the buffer is full, and {deadlock}")
            self._waiters.append(latch.set)
        self.wake(0.0)
        try:
            if self.wait(latch, remaining):
                return
        except WaitTimedOut as error:
            raise BufferFull(f"the buffer is full: {error}") from None
        finally:
            with self.lock:
                if latch.set in self._waiters:
                    self._waiters.remove(latch.set)
        raise BufferFull(
            self.full_reason
            or f"{self.buffer_bytes} bytes wait to be sent and buffer_bytes allows no more; "
            "send again later, or give the producer a larger buffer"
        )

    # The client's thread ---

    def set_full(self, reason: str) -> None:
        """Makes the buffer count as full for a reason, such as a full outbox. An empty reason ends that."""
        if reason == self.full_reason:
            return
        with self.lock:
            self.full_reason = reason
            waiting, self._waiters = self._waiters, []
        for waiter in waiting:
            waiter()

    def set_refused(self, topics: Set[str], now: float) -> float | None:
        """Notes which topics take no records, and lets the other topics' sends go on. Returns when to call again."""
        with self.lock:
            is_due = topics != self.refused_topics or now >= self._wake_refused_at
            self.refused_topics = topics
            if not is_due:
                return self._wake_refused_at if self._waiters else None
            self._wake_refused_at = now + REFUSED_WAKE_INTERVAL
            waiting, self._waiters = self._waiters, []
        for waiter in waiting:
            waiter()
        return None

    def keep(self, batch: ProducerBatch) -> None:
        """Exempts a sealed batch from its deadline."""
        if not batch.is_kept:
            batch.is_kept = True
            self.set_reserved_bytes(batch, batch.reserved_bytes)

    def take_sealed(self) -> list[ProducerBatch]:
        """The batches that were sealed since the last call, in order."""
        if not self.sealed:
            return []
        with self.lock:
            taken, self.sealed = self.sealed, []
        return taken

    def seal_all(self) -> list[ProducerBatch]:
        """Seals every open batch, as nothing is sent any more; returns all unfinished batches."""
        with self.lock:
            for batch in list(self._open_batches):
                self._seal(batch)
            self.sealed.clear()
            return list(self.incomplete)

    def seal_due(self, now: float, ready: Callable[[ProducerBatch], bool]) -> float | None:
        """Seals batches whose linger is over and that are `ready` to be sent; returns when the next linger ends."""
        if not self._open_batches:
            return None
        wake_at: float | None = None
        with self.lock:
            all_due = bool(self._waiters) or self.closed_reason is not None
            expedited, self._expedited = self._expedited or all_due, False
            for batch in list(self._open_batches):
                due = batch.due_at
                if batch.expedited or all_due or due <= now:
                    if ready(batch) or now >= batch.opened_at + self._max_open_time:
                        self._seal(batch)
                    elif batch.expedited:
                        self._expedited = True
                else:
                    wake_at = due if wake_at is None else min(wake_at, due)
                    if not expedited:
                        break
            return self._refresh_clocks(now, wake_at)

    def on_coarse_clock(self, batch: ProducerBatch) -> None:
        """An appender reads the clock less often from now on, and needs hints when time has passed."""
        batch.coarse_clock = True
        self._has_coarse_clocks = True
        self.wake(self._clock() + CLOCK_REFRESH)

    def _refresh_clocks(self, now: float, wake_at: float | None) -> float | None:
        """Has appenders read the clock; returns the next time to do so, or `wake_at` if that is earlier."""
        if not self._has_coarse_clocks:
            return wake_at
        if now >= self._refresh_at:
            self._refresh_at = now + CLOCK_REFRESH
            self._has_coarse_clocks = False
            for batch in self._open_batches:
                if batch.coarse_clock:
                    batch.must_check = self._has_coarse_clocks = True
        return self._refresh_at if wake_at is None else min(wake_at, self._refresh_at)

    def extend_deadlines(self, seconds: float) -> None:
        """Moves the deadline of every unfinished batch."""
        with self.lock:
            for batch in self.incomplete:
                batch.deadline += seconds

    def last_deadline(self) -> float:
        """When every batch has its outcome at the latest, unless it is kept."""
        with self.lock:
            return max((batch.deadline for batch in self.incomplete), default=0.0)

    def oldest_deadline(self) -> float | None:
        """When the oldest open batch is sealed, even if it cannot be sent."""
        first = next(iter(list(self._open_batches)), None)
        return None if first is None else first.opened_at + self._max_open_time

    def set_partitions(self, topic: str, count: int, record_max: int) -> None:
        """Opens one batch per partition from now on: the topic's partitions have become known, or have changed."""
        with self.lock:
            before = self.topics.get(topic)
            if before is None:
                return
            if before.partitions_known and before.partition_count == count and before.record_max == record_max:
                return
            self._seal_topic(before)
            batches = self.topics[topic] = TopicBatches(topic, count, True, record_max, self._sealed_batch)
            self._next_partition += 1
            batches.sticky_partition = self._next_partition % count
            if self.closed_reason is None:
                self.unlocked_topics[topic] = batches
            before.replaced.set()

    def forget_partitions(self, topic: str) -> None:
        """Treats the topic's partitions as unknown again, because the topic does not exist."""
        with self.lock:
            before = self.topics.get(topic)
            if before is not None:
                self._seal_topic(before)
                del self.topics[topic]
                self.unlocked_topics.pop(topic, None)
                before.replaced.set()

    def _seal_topic(self, batches: TopicBatches) -> None:
        """Seals every open batch of a topic. The lock is held."""
        for batch in batches.by_partition:
            if not batch.sealed:
                self._seal(batch)
        self.keyless_appenders.pop(batches.topic, None)

    def divide(self, batch: ProducerBatch, groups: Iterable[tuple[int, Sequence[int]]]) -> list[ProducerBatch]:
        """Puts a sealed batch's records into new batches.

        Args:
            groups: of each new batch the partition, and the indexes of its records.
        """
        if batch.encoded is not None:
            batch.decode()
        moved_to: list[tuple[ProducerBatch, int]] = [(batch, 0)] * batch.count
        children: list[ProducerBatch] = []
        for partition, indexes in groups:
            child = batch.select(partition, indexes)
            for at, index in enumerate(indexes):
                moved_to[index] = (child, at)
            children.append(child)
        with self.lock:
            for child in children:
                self.incomplete[child] = None
            self.free_bytes += batch.reserved_bytes - sum(child.reserved_bytes for child in children)
            batch.reserved_bytes = 0
            batch.moved_to = moved_to
            batch.drop_records()
            self.incomplete.pop(batch, None)
            listeners, batch.listeners = batch.listeners, []
        for listener in listeners:
            listener()
        return children

    def set_reserved_bytes(self, batch: ProducerBatch, size: int) -> None:
        """Reserves a batch's real size, now that it is encoded or kept."""
        if batch.is_kept:
            size += KEPT_OVERHEAD
        with self.lock:
            self.free_bytes += batch.reserved_bytes - size
            batch.reserved_bytes = size

    def finish(self, batches: Iterable[ProducerBatch]) -> None:
        """Marks batches as finished, frees their memory and wakes waiting threads. `ProducerLoop` runs callbacks."""
        listeners: list[Callable[[], None]] = []
        with self.lock:
            for batch in batches:
                batch.done = True
                batch.drop_records()
                batch.encoded = None
                self.incomplete.pop(batch, None)
                self.free_bytes += batch.reserved_bytes
                batch.reserved_bytes = 0
                if batch.listeners:
                    listeners += batch.listeners
                    batch.listeners = []
            room = self.free_bytes + (self.buffer_bytes if self.refused_topics else 0)
            if self._waiters and (room >= self.buffer_bytes // 4 or not self.incomplete):
                listeners += self._waiters
                self._waiters = []
        for listener in listeners:
            listener()

    def close(self, reason: str) -> None:
        """Refuses new records, with this reason."""
        with self.lock:
            self.closed_reason = reason
            self.keyless_appenders.clear()
            self.unlocked_topics.clear()  # `topics` stays: records in it may still need their partitions
            waiting, self._waiters = self._waiters, []
        for waiter in waiting:
            waiter()
        self.wake(0.0)

    def _seal(self, batch: ProducerBatch) -> None:
        """Ends appends to a batch and queues it. The lock is held. Safe to repeat if a signal interrupted it."""
        batch.seal()
        batches = self.topics.get(batch.topic)
        partition = max(batch.partition, 0)
        if batches is not None and partition < batches.partition_count and batches.by_partition[partition] is batch:
            batches.appenders[partition] = closed_appender
            if batches.sticky_batch is batch:
                self.keyless_appenders.pop(batch.topic, None)
                batches.sticky_batch = self._sealed_batch
            batches.by_partition[partition] = self._sealed_batch  # only deliveries keep the batch alive now
        reserved_bytes = min(batch.reserved_bytes, batch.size)
        self.free_bytes += batch.reserved_bytes - reserved_bytes
        batch.reserved_bytes = reserved_bytes
        if batch in self._open_batches:
            del self._open_batches[batch]
            self.sealed.append(batch)
            if batch.count > 1:
                self._lone_records.on_burst()


def record_size(value: bytes | None, key: bytes | None, headers: Headers) -> int:
    """Bytes of the buffer that a record takes."""
    size = RECORD_OVERHEAD
    if value is not None:
        size += len(value)
    if key is not None:
        size += len(key)
    if headers:
        size += headers_size(headers)
    return size


def record_too_large(size: int, limit: int, topic: str) -> ZBrokerError:
    """The error of a record that is larger than the topic's `max_batch`."""
    return MessageTooLarge(
        f"the record needs {size} bytes, more than the {limit} that topic {topic!r} takes (max_batch)",
        size=size,
        limit=limit,
    )

"""Saves a producer's records in its outbox, and drives their upload. It is the core in place of `ProducerLoop`.

A send with an outbox succeeds once the record is in the file, even if no node can be reached. So this loop takes the
sealed (complete) batches from the accumulator, which is the buffer in memory that `send` fills. It writes them to the
file, and then reports them as delivered. A `TopicUpload` for each topic sends the file's records to the cluster.

Each SQLite transaction costs a flush. So a step puts the new records and the changes that the uploads need into one
transaction. While the file is at its limit or the disk fails, the accumulator counts as full, and takes no records. A
damaged file is renamed, and a new file begins.

The loop is given the time, leaves requests in the `NetworkClient`, and does no I/O but through the `OutboxStore`. The
accumulator never learns a topic's partitions, so its batches keep each record's key and chosen partition.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict, deque
from collections.abc import Callable
from math import inf
from time import time

from zbroker.base.text import format_count
from zbroker.base.units import format_size
from zbroker.client.lasting_warning import LastingWarning
from zbroker.client.logger import log
from zbroker.client.network.loop_handler import LoopHandler
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient
from zbroker.client.outbox.clock_check import ClockCheck
from zbroker.client.outbox.contents import Backlog, BatchEncoder, Change, Chunk
from zbroker.client.outbox.identity import identify
from zbroker.client.outbox.reports import RefusalReporter, warn_of_copy
from zbroker.client.outbox.store import OutboxStore, StoreDamaged, StoreFailed
from zbroker.client.outbox.upload import REMIND_S, TopicUpload, UploadContext
from zbroker.client.producer.accumulator import Accumulator
from zbroker.client.producer.delivery import ProducerBatch
from zbroker.client.producer.expiry import take_expired
from zbroker.client.producer.failure_reporter import FailureReporter
from zbroker.client.producer.producer_identity import ProducerIdentity
from zbroker.client.producer.producer_loop import run_callbacks
from zbroker.client.producer.sender import SenderSettings
from zbroker.errors import ClientClosed, DeliveryTimeout, InvalidRequest, InvalidTopic, MessageTooLarge, ZBrokerError
from zbroker.protocol.batch import NO_PRODUCER
from zbroker.shared.topics import check_name

WRITE_BYTES = 1 << 20
"""The size from which a transaction takes no more new records, and a round of an upload no more chunks.

The disk space that `OutboxStore` reserves for uploading is chosen for writes of this size.
"""
RECORD_BYTES_MAX = 512 << 20
"""SQLite takes no value above 1 GB."""
DISK_PAUSE = 1.0
"""Seconds between attempts to write to a disk that is full or fails."""
CLOSE_UPLOAD = 5.0
"""Seconds for which a producer still uploads when it ends."""
USUAL_GAP_S = 300.0
"""A shorter gap in the network gets no warning: the records are safe, and a full outbox has its own warning."""
OFFLINE_AFTER = 1.0
"""Seconds without an answer from any node, after which a producer that ends does not wait for its upload."""


class OutboxLoop(LoopHandler):
    """Opens an outbox, and then saves and uploads its records.

    Attributes:
        waits: each function that wakes a waiting caller, with its condition. Any thread may change it.
        is_offline: whether no node has answered for `OFFLINE_AFTER`.
        has_ended: whether the file is closed.

    Raises:
        InvalidRequest, UnsupportedVersion: the file cannot be used.
    """

    outlasts_refused_keys = True

    def __init__(
        self,
        store: OutboxStore,
        settings: SenderSettings,
        accumulator: Accumulator,
        network: NetworkClient,
        metadata: MetadataCache,
        random: Callable[[], float],
        wall_clock: Callable[[], float] = time,
    ) -> None:
        super().__init__(network, metadata)
        metadata.outage_warning = LastingWarning(REMIND_S)
        metadata.usual_gap_s = USUAL_GAP_S
        self.store = store
        self.encoder = BatchEncoder(settings.codec, int(random() * (1 << 16)))
        self.waits: dict[Callable[[], None], Callable[[], bool]] = {}
        self.is_offline = False
        self.has_ended = False
        round_bytes = min(accumulator.batch_bytes, WRITE_BYTES)
        self.clock_check = ClockCheck(network, wall_clock, LastingWarning(REMIND_S), settings.request_timeout)
        self._context = UploadContext(
            network, metadata, self.encoder, random, settings.request_timeout, round_bytes, self.clock_check
        )
        self._accumulator = accumulator
        self._identity: ProducerIdentity | None = None
        self._topics: dict[str, TopicUpload] = {}
        self._tracked: set[str] = set()
        self._unsaved: deque[ProducerBatch] = deque()
        self._finished: list[ProducerBatch] = []
        self._disk_trouble = ""
        """Why no new records can be saved."""
        self._save_at = self._write_at = -inf
        """When to try again after a failure: with new records, and without."""
        self._offline_at = self._end_at = inf
        self._full_warning = LastingWarning(REMIND_S)
        self._refusals = RefusalReporter(store.path)
        self._failure_reporter = FailureReporter(lambda by: accumulator.wake(by))
        accumulator.on_unreported = self._failure_reporter.add
        try:
            self._open()
        except StoreFailed as error:
            advice = "check the disk, and the rights on the file and its folder"
            if not store.path.parent.is_dir():
                advice = f"create the folder {store.path.parent}"
            raise InvalidRequest(f"the outbox {store.path} cannot be opened ({error}); {advice}") from None

    def _open(self) -> None:
        try:
            backlogs = self.store.open()
            self._identify(backlogs)
        except StoreDamaged as damage:
            backlogs = self._replace_file(damage)
        repairs = []
        for name, backlog in backlogs.items():
            self.encoder.next_id = max([self.encoder.next_id, *(batch.id + 1 for batch in backlog.batches)])
            damaged = {batch.id: batch.count for batch in backlog.batches if not batch.is_intact}
            backlog.batches = [batch for batch in backlog.batches if batch.id not in damaged]
            self._topics[name] = TopicUpload(name, backlog, self._context)
            repairs.append(Change(name, backlog.first, backlog.end, list(damaged), damaged=sum(damaged.values())))
        with contextlib.suppress(StoreFailed):  # the next write meets the same trouble
            self._commit(repairs)  # it also fits the refused records to a lower `outbox_bytes`
        self._check_room(0.0)

    def _replace_file(self, damage: StoreDamaged) -> dict[str, Backlog]:
        renamed = self.store.set_aside()
        log.error(
            "the outbox %s is damaged (%s), so the records in it are not uploaded; it is kept as %s, and a new outbox "
            "begins", self.store.path, damage, renamed.name,
        )  # fmt: skip
        for topic in self._topics.values():
            topic.abandon()
        self._topics = {}
        backlogs = self.store.open()
        self._identify(backlogs)
        return backlogs

    def _identify(self, backlogs: dict[str, Backlog]) -> None:
        """Stores the file's present location, and warns if it may be a copy with the original's waiting records."""
        saved = self.store.read_identity()
        identity, difference = identify(saved, self.store.find_place(), self._context.random)
        self.encoder.first_epoch = identity.first_epoch
        self.encoder.use_producer_id(NO_PRODUCER)  # an id's epochs must not fall, and a new file's may be lower
        if difference and backlogs:
            warn_of_copy(self.store.path, difference, backlogs)
        if identity != saved:
            with contextlib.suppress(StoreFailed):  # the next write meets the same trouble
                self.store.write_identity(identity)

    # Any thread ---

    @property
    def count(self) -> int:
        """The number of saved records that wait for their upload."""
        return sum(topic.count for topic in list(self._topics.values()))

    def settled_condition(self) -> Callable[[], bool]:
        """Returns a function that tells whether all records that are saved by now are stored or set aside."""
        ends = [(topic, topic.end) for topic in list(self._topics.values())]
        return lambda: all(topic.settled_end >= end for topic, end in ends)

    def stall_reason(self) -> str:
        """Why records are not saved, for an error's sentence; empty if nothing is known to be wrong."""
        return self._disk_trouble

    def upload_trouble(self) -> str:
        """Why records are not uploaded, for an error's sentence; empty if nothing is known to be wrong."""
        troubles = [str(trouble) for topic in list(self._topics.values()) if (trouble := topic.trouble)]
        return self.metadata.unreachable_reason or next(iter(troubles), self._disk_trouble)

    # What the thread calls ---

    def step(self, now: float) -> float | None:
        """Writes and sends what is due; returns when to call again if nothing arrives before."""
        dues = [self._take_batches(now), self._ask_for_identity(now)]
        if self._disk_trouble and now >= self._save_at:
            self._check_room(now)
        self._write(now)
        busy = [topic for topic in self._topics.values() if not topic.is_idle or topic.trouble]
        for topic in busy:
            if topic.name not in self._tracked:
                self._tracked.add(topic.name)
                self.metadata.track(topic.name, now)
            dues += topic.send(now), max(topic.write_due(), self._write_at)
        if self._disk_trouble:
            dues.append(self._save_at)
        elif self._unsaved:
            dues.append(now)
        if self._accumulator.full_reason:
            self._full_warning.note(self._accumulator.full_reason, now)
        else:
            self._full_warning.end(f"the outbox {self.store.path} takes records again", now)
        dues += self._note_offline(now), self._end_at, self._refusals.step(now), self._failure_reporter.step(now)
        due = min(due for due in dues if due is not None)
        return None if due == inf else max(due, now)

    def after_step(self) -> None:
        """Finishes the batches that have their outcome, calls `on_delivery`, and wakes callers."""
        if self._finished:
            finished, self._finished = self._finished, []
            self._accumulator.finish(finished)
            for batch in finished:
                if batch.callbacks:
                    run_callbacks(self._accumulator, batch)
        for wake, is_met in list(self.waits.items()):
            if is_met():
                wake()

    def wind_down(self, now: float) -> bool:
        """Saves what is left without lingering; True once that is done, and the upload has had its time."""
        if self._end_at == inf:
            self._end_at = now + CLOSE_UPLOAD
            self._accumulator.expedite_all()
        if now >= self._end_at:
            self._end_at = now + DISK_PAUSE  # it is also a time to wake up, which must not stay in the past
            return not self._accumulator.incomplete
        is_uploaded = not self.count and not self.clock_check.is_reporting
        return not self._accumulator.incomplete and (self.is_offline or is_uploaded)

    def on_failure(self, error: ZBrokerError) -> None:
        """Saves what the buffer still has, and closes the file, because the thread ends."""
        self._accumulator.close(str(error))
        self.after_step()
        self._unsaved = deque(filter(self._is_savable, self._accumulator.seal_all()))
        try:
            self._write_at = -inf
            self._check_room(0.0)
            while self._unsaved and not self._disk_trouble:
                self._write(0.0)
            with contextlib.suppress(StoreFailed):  # the next start repeats the stored batches, which does no harm
                self._commit([topic.plan_deletions() for topic in self._topics.values()])
                self.store.shrink()
        finally:
            self.store.close()
            self.has_ended = True
            while self._unsaved:
                self._fail(
                    self._unsaved.popleft(), ClientClosed(f"{error}; {self._disk_trouble or 'nothing was saved'}")
                )
            self.after_step()
            self._failure_reporter.end()
            self._refusals.report()
        if count := self.count:
            trouble = self.upload_trouble()
            log.warning(
                "the outbox %s keeps %s for the next start%s",
                self.store.path, format_count(count, "record"), f": {trouble}" if trouble else "",
            )  # fmt: skip

    # The buffer ---

    def _take_batches(self, now: float) -> float | None:
        """Takes the batches whose linger is over, and fails those whose time is up. Returns when a linger ends."""
        due = self._accumulator.seal_due(now, lambda _batch: True)
        if self._accumulator.sealed:  # other topics' open batches share the flush
            known = set(self._unsaved)
            self._unsaved += filter(
                self._is_savable, [each for each in self._accumulator.seal_all() if each not in known]
            )
        for batch in take_expired(self._unsaved, now) if self._disk_trouble else ():
            error = DeliveryTimeout(f"the record was not saved within delivery_timeout: {self._disk_trouble}")
            self._fail(batch, error)
        return due

    def _is_savable(self, batch: ProducerBatch) -> bool:
        """Returns whether a batch may be saved, and fails it if not."""
        limit = min(self.store.limit, RECORD_BYTES_MAX)
        try:
            check_name(batch.topic)
        except InvalidTopic as error:
            self._fail(batch, error)
        else:
            if batch.count == 1 and batch.size > limit:
                sentence = f"the record needs {batch.size} bytes, more than the {limit} that the outbox takes"
                self._fail(batch, MessageTooLarge(sentence, size=batch.size, limit=limit))
        return batch.error is None

    def _fail(self, batch: ProducerBatch, error: ZBrokerError) -> None:
        batch.fail(error)
        self._finished.append(batch)

    # The file ---

    def _write(self, now: float) -> None:
        """Commits one transaction, if new records or an upload need it."""
        is_due = now >= self._write_at and any(topic.write_due() <= now for topic in self._topics.values())
        if self._unsaved and not self._disk_trouble:
            self._check_room(now)
        fresh, count = ({}, 0) if self._disk_trouble else self._next_chunks()
        if not (is_due or fresh):
            return
        for name in fresh:
            if name not in self._topics:
                self._topics[name] = TopicUpload(name, Backlog(), self._context)
        self.encoder.cluster_id = self.metadata.cluster_id
        topics = [topic for name, topic in self._topics.items() if name in fresh or not topic.is_idle]
        try:
            changes = [topic.plan(fresh.get(topic.name, []), self.store.read_waiting) for topic in topics]
            self._commit(changes, has_new_records=bool(fresh))
        except StoreDamaged as damage:
            self._replace_file(damage)
            self._check_room(now)
            return
        except StoreFailed as error:
            self._on_disk_trouble(error, now)
            self._write_at = -inf if fresh else now + DISK_PAUSE
            return
        for _ in range(count):
            batch = self._unsaved.popleft()
            batch.durability = "outbox"
            self._finished.append(batch)
        if not fresh and all(topic.is_idle or topic.trouble for topic in topics):
            self.store.shrink()
        if not self._disk_trouble:
            self._check_room(now)

    def _next_chunks(self) -> tuple[dict[str, list[Chunk]], int]:
        """Returns, by topic, the chunks of the first unsaved batches, and how many these are."""
        chunks: defaultdict[str, list[Chunk]] = defaultdict(list)
        size = count = 0
        for batch in self._unsaved:
            chunks[batch.topic].append(Chunk.of(batch))
            count += 1
            size += batch.size
            if size >= WRITE_BYTES:
                break
        return chunks, count

    def _commit(self, changes: list[Change], *, has_new_records: bool = False) -> None:
        dropped = self.store.write(changes, has_new_records=has_new_records)
        self._refusals.add(changes, dropped)
        for change in changes:
            self._topics[change.topic].apply(change)
            if change.damaged:
                log.error(
                    "the outbox %s has lost %s for %r to damage on its disk; the other records are uploaded",
                    self.store.path, format_count(change.damaged, "record"), change.topic,
                )  # fmt: skip

    def _check_room(self, now: float) -> None:
        """Lets `send` take records, or has it wait. Records that it has taken are saved even beyond the limit."""
        try:
            self.store.check_room()
            is_full = self.store.used_bytes() >= self.store.limit
        except StoreFailed as error:
            with contextlib.suppress(StoreFailed):
                self._commit([])  # drops old refused records, whose room the next check finds
            self._on_disk_trouble(error, now)
            return
        self._disk_trouble = ""
        reason = ""
        if is_full:
            reason = (
                f"the outbox {self.store.path} is full, at {format_size(self.store.limit)} (outbox_bytes); it takes "
                "new records when older ones are uploaded"
            )
        self._accumulator.set_full(reason)

    def _on_disk_trouble(self, error: StoreFailed, now: float) -> None:
        self._disk_trouble = (
            f"the outbox {self.store.path} cannot be written ({error}); make room on its disk, or repair it"
        )
        self._save_at = now + DISK_PAUSE
        self._accumulator.set_full(self._disk_trouble)

    # The cluster ---

    def _ask_for_identity(self, now: float) -> float | None:
        """Gets a producer id for new batches. The file keeps none, or copies of one disk image would share it."""
        if self.encoder.is_ready:
            return None
        if self._identity is None:
            self._identity = ProducerIdentity(self.network, self.metadata, self._context.random)
        if not self._identity.known:
            return self._identity.step(now)
        self.encoder.use_producer_id(self._identity.producer_id)
        self._identity = None
        return None

    def _note_offline(self, now: float) -> float:
        """Sets `is_offline`, and returns when it may change."""
        self._offline_at = min(self._offline_at, now + OFFLINE_AFTER) if self.metadata.unreachable_reason else inf
        self.is_offline = now >= self._offline_at
        return inf if self.is_offline else self._offline_at

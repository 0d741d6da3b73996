"""The sink `parquet:`: keeps each record of its topics in exactly one file of an archive.

The log is the buffer: a partition is only read when its next file is due, and the bridge holds nothing in between. So
this is no `Sink` of a `TopicReader`, which reads all the time. The group only shares the partitions and shows the
backlog. What keeps two bridges from storing the same record is the archive's conditional write.
"""

from __future__ import annotations

import contextlib
import errno
from collections import deque
from collections.abc import Iterator
from functools import partial
from math import inf
from time import monotonic

from msgspec.structs import replace

from zbroker.base.wait_reasons import ARCHIVE, Reason, reason_in
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.consumer.consumer import Consumer
from zbroker.client.consumer.late_records import LateRecordSearch
from zbroker.client.network.request_size import split_list
from zbroker.client.periods import Period
from zbroker.client.records import PartitionDescription, TopicPartition
from zbroker.client.topic_patterns import matches
from zbroker.data.archive.folders import check_conditional_writes, create_archive, is_archive, open_store
from zbroker.data.archive.log_reader import FETCH_BYTES
from zbroker.data.bridge.endpoint import Away, BridgeError, BridgeRun, NeedsRepair, Stopped
from zbroker.data.bridge.outbound.following import UpgradeWatch
from zbroker.data.bridge.outbound.shared_group import client_id_of, watching_group
from zbroker.data.bridge.outbound.topic_reader import COMMIT_INTERVAL_S, membership, wait_for_sink
from zbroker.data.bridge.parquet.commits import BackgroundCommits
from zbroker.data.bridge.parquet.partition import PartitionArchiver, Waiting
from zbroker.data.bridge.parquet.schedule import LOOK_S, Limits, watching_retention
from zbroker.data.bridge.reasons import cluster_reason
from zbroker.errors import (
    DataDamaged,
    Diverged,
    GroupNotEmpty,
    InvalidRequest,
    MemberFenced,
    OffsetOutOfRange,
    TopicChanged,
    UnknownGroup,
    UnknownPartition,
    UnknownTopic,
    ZBrokerError,
)
from zbroker.protocol.chunks import joined

POLL_S = 0.2
ERASING_S = 2.0
"""For so long at a time, erased rows are removed from old files. New files must not wait for years of them."""
RETRY_FACTOR = 4
"""After a failed attempt, a topic pauses for so many times the attempt's duration, up to `RETRY_MAX_S`."""
RETRY_MAX_S = 30.0
_REMOVED = "the group has removed this bridge, which it had not heard from in time; it joins again"
_LOG_CHANGES = (Diverged, OffsetOutOfRange, TopicChanged)
"""Errors after which a file is begun again, from a position that is verified again."""


class ParquetSink:
    """Runs a bridge into an archive."""

    def __init__(self, job: BridgeRun, admin: BatchClient) -> None:
        assert job.settings.group is not None
        self._job = job
        self._admin = admin
        self._group = job.settings.group
        with job.calling("sink"):
            self._store = open_store(job.settings.sink.address)
        self._first_partitions: set[TopicPartition] = set()
        """The partitions that existed at the start. `--from` is not for later partitions."""
        self._owned: dict[TopicPartition, PartitionArchiver] = {}
        self._committed: dict[TopicPartition, int | None] = {}
        self._commits = BackgroundCommits(job.settings.timeout)
        self._upgrade = UpgradeWatch(admin)
        self._waiting: dict[TopicPartition, Waiting] = {}
        """These offsets outlast their topic's deletion."""
        self._look_at: dict[str, float] = {}
        self._is_new_archive = False

    def run(self) -> None:
        """Archives until the end, or until the job is stopped."""
        job = self._job
        with watching_retention(job, self._admin):
            wait_for_sink(job, self._open)
            job.ready()
            if job.settings.until_end or job.settings.until is not None:
                self._run_to_end()
            else:
                self._run_as_member()

    # The store ---

    def _open(self) -> None:
        topics = [topic for topic in self._admin.topics() if matches([self._job.settings.source.address], topic.name)]
        self._first_partitions = {TopicPartition(one.name, part.partition) for one in topics for part in one.partitions}
        with self._waiting_for_store():
            try:
                if not is_archive(self._store):
                    self._create_archive()
                check_conditional_writes(self._store)
            except (PermissionError, FileExistsError, NotADirectoryError) as error:
                raise BridgeError(f"{self._job.settings.sink} cannot be written: {error}") from None

    def _create_archive(self) -> None:
        """Creates the archive, unless the group shows that there has been an archive."""
        with contextlib.suppress(UnknownGroup):
            committed = self._admin.committed(self._group)
            if any((one.topic, one.partition) in self._first_partitions for one in committed):
                raise NeedsRepair(
                    f"{self._store.location} holds no archive, although the group {self._group!r} has offsets; mount "
                    "the share, or begin a new archive with a new --group",
                    Reason("not_mounted", ARCHIVE),
                )
        create_archive(self._store)
        self._is_new_archive = True

    @contextlib.contextmanager
    def _waiting_for_store(self) -> Iterator[None]:
        try:
            yield
        except ZBrokerError:
            raise
        except OSError as error:
            kind = NeedsRepair if error.errno in (errno.ENOSPC, errno.EDQUOT) else Away
            reason = reason_in(str(error), ARCHIVE)
            raise kind(f"{self._job.settings.sink} cannot be written: {error}", reason) from None

    def _archiver(self, tp: TopicPartition) -> PartitionArchiver:
        start = self._job.settings.start if tp in self._first_partitions else None
        return PartitionArchiver(self._job, self._admin, self._store, tp, start, is_new_archive=self._is_new_archive)

    # With an end ---

    def _run_to_end(self) -> None:
        """Archives all partitions, also those of a running bridge, which writes its files only when they are due."""
        job = self._job
        job.unfinished = "the bridge was stopped before the end; the other records stay in their topic"
        self._owned = {tp: self._archiver(tp) for tp in sorted(self._first_partitions)}
        ends: dict[TopicPartition, int] = {}
        with contextlib.suppress(ZBrokerError):  # a partition without an end is asked again when it comes up
            for topic in sorted({tp.topic for tp in self._owned}):
                ends |= self._find_ends(topic)
        self._archive_round_robin(ends)
        job.unfinished = ""
        job.persist(self._reset_group, "cluster")
        job.persist(self._store_followed, "cluster")
        if job.settings.until is not None:
            for tp, end in ends.items():
                job.persist(partial(self._warn_of_late_records, tp, end), "cluster")

    def _find_ends(self, topic: str, partitions: list[int] | None = None) -> dict[TopicPartition, int]:
        until = self._job.settings.until
        offsets = self._admin.offsets(topic, "latest" if until is None else ("time", until), partitions)
        return {TopicPartition(topic, partition): end for partition, end in offsets.items()}

    def _archive_round_robin(self, ends: dict[TopicPartition, int]) -> None:
        """Archives each partition up to its end. A partition that has to wait does not hold up the others."""
        job = self._job
        waiting = deque(self._owned)
        archived: set[TopicPartition] = set()
        while waiting:
            if job.stopping.is_set():
                raise Stopped
            tp = waiting[0]
            try:
                if tp not in ends:
                    ends |= self._find_ends(tp.topic, [tp.partition])
                with job.calling("sink"), self._waiting_for_store(), contextlib.suppress(*_LOG_CHANGES):
                    if tp in archived:
                        if self._owned[tp].erase(find_topic(self._admin, tp.topic), inf):
                            waiting.popleft()
                    elif self._owned[tp].write_file(ends[tp]):
                        archived.add(tp)
                        waiting.rotate(-1)  # new records come before erased ones
            except (Away, ZBrokerError) as error:
                waiting.rotate(-1)
                job.wait_out(error)
                # The warnings of retention and of `topic delete` need the group's lag while the bridge waits.
                with contextlib.suppress(ZBrokerError):
                    self._reset_group()
            else:
                job.waits.on_success("away")

    def _reset_group(self) -> None:
        """Sets the group's offsets to where the files have got."""
        reached = {
            tp: one.offset for tp, one in self._owned.items() if one.offset not in (None, self._committed.get(tp))
        }
        if reached:
            with contextlib.suppress(GroupNotEmpty):  # its members commit for themselves
                self._admin.reset_group(self._group, reached, list(reached))
            self._committed |= reached

    def _store_followed(self) -> None:
        """Tells the group how far the files have followed the erasures."""
        followed = {tp: one.followed for tp, one in self._owned.items() if one.followed}
        changed = [
            replace(one, followed=state)
            for one in self._admin.committed(self._group)
            if (state := followed.get(TopicPartition(one.topic, one.partition))) not in (None, one.followed)
        ]
        with contextlib.suppress(GroupNotEmpty):  # its members commit for themselves
            for part in split_list(changed):
                self._admin.commit(self._group, part)

    def _warn_of_late_records(self, tp: TopicPartition, stop: int) -> None:
        topic = find_topic(self._admin, tp.topic)
        period = Period.between(self._job.settings.start, ("time", self._job.settings.until))
        end = PartitionHistory(self._admin, topic, tp.partition).end
        search = LateRecordSearch(period, stop, end)
        while not search.is_done:
            try:
                reply, batches = self._admin.read(topic, tp.partition, search.offset, size=FETCH_BYTES, period=period)
            except (DataDamaged, OffsetOutOfRange) as error:
                search.give_up(str(error))
                break
            if reply.next_offset <= search.offset:
                search.give_up("an open transaction holds them back")
                break
            search.on_fetch(joined(batches), reply.next_offset, reply.high_watermark)
        search.warn(tp)

    # As a member ---

    def _run_as_member(self) -> None:
        job = self._job
        settings = job.settings

        def on_assigned(partitions: list[TopicPartition]) -> None:
            for tp in partitions:
                self._owned[tp] = self._archiver(tp)
                self._look_at.pop(tp.topic, None)
                with contextlib.suppress(InvalidRequest):  # the group may take a partition at any time
                    member.pause(*tp)

        member = Consumer(
            settings.servers,
            settings.source.address,
            key=settings.key,
            start="earliest",
            on_out_of_range="earliest",
            client_id=client_id_of(settings),
            on_assigned=on_assigned,
            on_revoked=self._forget,
            on_lost=self._forget,
            **membership(settings),
        )
        try:
            with watching_group(job, self._admin):
                while not job.stopping.is_set():
                    self._step(member)
        finally:
            self._commits.send(member)
            member.close(COMMIT_INTERVAL_S)

    def _forget(self, partitions: list[TopicPartition]) -> None:
        for tp in partitions:
            self._owned.pop(tp, None)
            self._commits.forget(tp)
            self._job.waits.on_done(f"files of {tp.topic}")

    def _step(self, member: Consumer) -> None:
        try:
            with contextlib.suppress(*_LOG_CHANGES):
                member.poll(POLL_S)
        except MemberFenced:
            self._job.warn(_REMOVED)
        except ZBrokerError as error:
            self._job.wait_out(error)
        self._commit(member)
        for topic in sorted({tp.topic for tp in (*self._owned, *self._waiting)}):
            if monotonic() < self._look_at.get(topic, 0.0):
                continue
            began = monotonic()
            try:
                with self._job.calling("sink"), self._waiting_for_store(), contextlib.suppress(*_LOG_CHANGES):
                    self._look(topic, member)
            except (UnknownTopic, UnknownPartition):
                sentence = f"there is no topic {topic!r}; the bridge waits until one is created"
                self._job.note_waiting("gone", sentence, grace_s=0, reason=Reason("no_topic", topic))
                self._look_at[topic] = monotonic() + LOOK_S
            except (Away, ZBrokerError) as error:
                # An attempt may read a whole file's records before a full store refuses them.
                self._look_at[topic] = monotonic() + min(RETRY_FACTOR * (monotonic() - began), RETRY_MAX_S)
                reason = error.reason if isinstance(error, Away) else cluster_reason(error)
                # The files of other topics are no progress for this topic.
                self._job.waits.on_due(f"files of {topic}", str(error), monotonic(), reason)
                self._job.wait_out(error)
            else:
                self._job.waits.on_done(f"files of {topic}")
                self._job.waits.on_success("away")

    def _look(self, topic: str, member: Consumer) -> None:
        """Writes the files of a topic that are due. A missing or slow leader does not hold up the others."""
        try:
            description = self._admin.describe_topic(topic)
        except UnknownTopic:
            if any(tp.topic == topic for tp in self._owned):
                raise
            self._report_lost(topic, None)
            self._look_at[topic] = inf  # until the bridge gets a partition of that name again
            return
        self._report_lost(topic, description.id)
        limits = Limits.of(description.settings, self._job.settings.every)
        is_behind = False
        failure = None
        for part in description.partitions:
            tp = TopicPartition(topic, part.partition)
            if tp not in self._owned or part.high_watermark is None:
                continue
            if self._job.stopping.is_set():
                raise Stopped
            try:
                is_behind |= not self._archive_if_due(tp, description.id, part, limits)
            except ZBrokerError as error:
                if not error.retriable:
                    raise
                failure = error
            self._commit(member)
        if failure is not None:
            raise failure
        is_behind |= not self._erase(topic, [part.partition for part in description.partitions if part.leader])
        self._look_at[topic] = monotonic() + (0.0 if is_behind else limits.look_s)

    def _erase(self, name: str, partitions: list[int]) -> bool:
        """Removes erased rows from some partitions' files for a while. Returns False if more has to follow at once."""
        owned = {tp: self._owned[tp] for number in partitions if (tp := TopicPartition(name, number)) in self._owned}
        topic = find_topic(self._admin, name)
        self._upgrade.note(topic)
        deadline = monotonic() + ERASING_S
        is_done = all(archiver.erase(topic, deadline) for archiver in owned.values())
        for tp, archiver in owned.items():
            if archiver.offset is not None and archiver.followed is not None and self._upgrade.is_finished():
                self._commits.note_followed(tp, archiver.offset, archiver.followed)
        return is_done

    def _archive_if_due(self, tp: TopicPartition, topic_id: str, part: PartitionDescription, limits: Limits) -> bool:
        """Writes a partition's next file if it is due. Returns False if a further file is due at once."""
        assert part.high_watermark is not None
        archiver = self._owned[tp]
        is_on_time = not archiver.is_due(topic_id, part, limits) or archiver.write_file()
        self._waiting[tp] = Waiting(archiver.topic, range(archiver.offset or 0, part.high_watermark))
        if archiver.offset is not None:
            self._commits.note(tp, range(archiver.offset, part.high_watermark if is_on_time else 0))
        self._job.note_call_progress()
        return is_on_time

    def _commit(self, member: Consumer) -> None:
        try:
            self._commits.step(member)
        except ZBrokerError as error:
            self._job.wait_out(error, "commits")

    def _report_lost(self, topic: str, present_id: str | None) -> None:
        """Warns about the records that waited in an earlier topic of this name. Without an id, there is no topic."""
        for tp, waiting in list(self._waiting.items()):
            if tp.topic != topic or waiting.topic.topic_id == present_id:
                continue
            self._archiver(tp).report_lost(waiting, is_replaced=present_id is not None)
            if present_id is not None:
                del self._waiting[tp]

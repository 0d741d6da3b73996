"""Keeps one topic's copy up to date with its log.

Each partition is copied in its order, a slice at a time, so that no backlog holds the worker up. While a backlog lasts,
the records of the urgent period are fetched ahead of their turn, and replaced when their turn comes.

When a query needs an earlier time than the copy has, a backfill adds the missing period, after the new records.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.log_ends import list_ends
from zbroker.client.admin.partition_history import PartitionHistory, run_operation
from zbroker.client.expiry import find_newest_before
from zbroker.client.periods import ALWAYS, EARLIEST, LATEST, Period
from zbroker.data.archive.conversion import NO_COLUMN
from zbroker.data.archive.coverage import Gap
from zbroker.data.archive.gaps import describe_gaps
from zbroker.data.archive.log_reader import FETCH_BYTES, LogReader
from zbroker.data.queries.topic_table import learn_newest_fields
from zbroker.data.views.archived import ArchiveBackfill, ArchiveChanged
from zbroker.data.views.backfill import LogBackfill
from zbroker.data.views.cache import Cache
from zbroker.data.views.calendar import STEP_MS
from zbroker.data.views.topic_copy import Span, TopicCopy
from zbroker.errors import Diverged, NotReady, OffsetOutOfRange, TopicChanged, ZBrokerError
from zbroker.formats.times import now_ms
from zbroker.protocol import messages

SLICE_S = 0.25
NEVER = Period(0, 0)


class Need(NamedTuple):
    """What a query needs of a topic.

    Attributes:
        since: its oldest timestamp.
        urgent: the timestamps that should not wait for a backlog.
        raw: whether it may use the records' exact bytes.
        kept: the timestamps whose records it goes on seeing after the topic has deleted them.
    """

    since: int = EARLIEST
    urgent: Period | None = None
    raw: bool = False
    kept: Period | None = None


@dataclass
class Reader:
    """One query's use of a feed.

    Attributes:
        spans: by quarter of an hour, the times of the rows that have changed since the query has taken them.
        is_reset: whether the copy was begun again meanwhile.
        on_progress: is called after each piece of a long read.
    """

    need: Need = field(default_factory=Need)
    spans: dict[int, Span] = field(default_factory=dict)
    is_reset: bool = False
    on_progress: Callable[[], None] = field(default=lambda: None)

    def add(self, spans: list[Span]) -> None:
        """Notes changed rows."""
        for oldest, newest in spans:
            known = self.spans.get(oldest // STEP_MS, (oldest, newest))
            self.spans[oldest // STEP_MS] = (min(known[0], oldest), max(known[1], newest))


@dataclass
class _Partition:
    """
    Attributes:
        start: the copy has no earlier record from the log, apart from those of `Need.kept`.
        end: where the committed records ended at the last look.
        ahead: the copy has the urgent period's records up to this offset.
        missing_end: the offset behind the last record that the copy has removed or has never had.
        pruned_for: the start and the kept period for which deleted records were last removed.
    """

    log: LogReader
    start: int
    end: int
    generation: int = 1
    ahead: int = 0
    missing_end: int = 0
    pruned_for: tuple[int, Period] | None = None


class _CopyIsWrong(Exception):
    """The log no longer continues the copy."""


class Feed:
    """One topic, for all queries of a process.

    Args:
        archive: the location of an archive that has the topic, or empty.

    Attributes:
        topic: its newest metadata.
        copy: None before the first `read`.
        complete: the timestamps of which the copy has every record that existed at the last `read`.
        floor: the time from which the topic has lost no record.
        copy_floor: the time from which the copy has every record, since it keeps some that the topic has lost.
    """

    def __init__(
        self, cache: Cache, client: BatchClient, topic: messages.Topic, archive: str, note: Callable[[str], None]
    ) -> None:
        self.topic = topic
        self.archive = archive
        self.copy: TopicCopy | None = None
        self.complete = NEVER
        self.floor = self.copy_floor = EARLIEST
        self._cache = cache
        self._client = client
        self._note = note
        self._readers: list[Reader] = []
        self._partitions: dict[int, _Partition] = {}
        self._copied = Need()
        """What the copy was made or extended for. Its `urgent` is the period that was fetched ahead."""
        self._backfill: LogBackfill | ArchiveBackfill | None = None
        self._has_newest = False
        """Whether the last `read` has reached the ends of all partitions."""
        self._topic_id = topic.topic_id
        self._origin: object = None
        self._is_first_load = True
        self._has_removable_rows = False
        self._misfits_max: dict[str, int] = {}

    @property
    def positions(self) -> dict[int, int]:
        """By partition, the next offset to copy."""
        return {number: partition.log.offset for number, partition in self._partitions.items()}

    @property
    def starts(self) -> dict[int, int]:
        """By partition, the first offset that was still there to be copied."""
        return {number: partition.start for number, partition in self._partitions.items()}

    @property
    def missing_ends(self) -> dict[int, int]:
        """By partition, the offset behind the last record that the copy has removed or has never had."""
        return {number: partition.missing_end for number, partition in self._partitions.items()}

    @property
    def lacks_older(self) -> bool:
        """Whether a query needs an earlier time than the copy has."""
        return self._backfill is not None and bool(self._readers) and self._need().since < self._backfill.since

    def covers(self, since: int) -> bool:
        """Returns whether the copy has every record from a time on that existed at the last `read`."""
        if self._backfill is None or not self._has_newest:
            return False
        return self._backfill.since <= (EARLIEST if self._needs_all_times else since)

    def progress(self) -> tuple[int, int]:
        """Returns how many offsets are copied, and how many the queries need, as of the last `read`."""
        backfill = self._backfill
        if backfill is None or not self._partitions:
            return 0, 0
        if isinstance(backfill, ArchiveBackfill):
            copied, total = backfill.progress(self.positions)
        else:
            offsets = {number: range(one.start, one.log.offset) for number, one in self._partitions.items()}
            copied, total = backfill.progress(self._need().since, offsets)
        backlog = sum(max(0, one.end - one.log.offset) for one in self._partitions.values())
        return copied, total + backlog

    def add_reader(self) -> Reader:
        """Returns a new reader, for which all records count as changed."""
        reader = Reader()
        if self.copy is not None:
            reader.add(self.copy.all_spans())
        self._readers.append(reader)
        return reader

    def remove_reader(self, reader: Reader) -> bool:
        """Forgets a reader, and returns whether it was the last. The copy is then freed."""
        self._readers = [other for other in self._readers if other is not reader]
        if not self._readers:
            self._discard()
        return not self._readers

    def read(self) -> None:
        """Copies new records. If `complete` is less than `ALWAYS` afterwards, there are more."""
        self.complete = NEVER
        self._has_newest = False
        try:
            self._read()
        except OffsetOutOfRange:
            pass  # the next look at the log's ends shows why
        except (_CopyIsWrong, ArchiveChanged, Diverged):
            self._discard()
        except ZBrokerError as error:
            if isinstance(error, TopicChanged):
                self._discard()
            raise
        except BaseException:
            self._discard()
            raise

    def describe_replacement(self) -> str:
        """Returns the warning that the topic has taken the place of an earlier topic with its name."""
        event = "restored from a backup" if self.topic.restored_from else "deleted and created again"
        records = "its present records and its archive" if self.archive else "its present records"
        return f"{self.topic.name} was {event}; the rows are computed again, and only {records} count"

    def trim(self) -> None:
        """Removes the records that are too old for all queries."""
        since = self._need().since
        if self.copy is not None and self._backfill is not None and since > self._copied.since:
            self._copied = self._copied._replace(since=since)
            self._backfill.trim(since, self.positions)
            self.copy.remove_older(since)

    @property
    def _needs_all_times(self) -> bool:
        """Whether a record of any time may replace a row."""
        return self._has_removable_rows or self.topic.settings["cleanup"] != "delete"

    def _need(self) -> Need:
        needs = [reader.need for reader in self._readers]
        raw = any(need.raw for need in needs)
        kept = _spanning([need.kept for need in needs if need.kept])
        if self._needs_all_times:
            return Need(raw=raw, kept=kept)
        urgent = _spanning([need.urgent for need in needs if need.urgent])
        return Need(min(need.since for need in needs), urgent, raw, kept)

    def _report_progress(self) -> None:
        for reader in self._readers:
            reader.on_progress()

    def _read(self) -> None:
        need = self._need()
        topic = self.topic
        for partition in topic.partitions:
            if partition.leader is None:  # a request would hold up the other views until its timeout
                raise NotReady(f"{topic.name}/{partition.partition} has no leader")
        losses = {one.partition: one.lost_from for one in topic.partitions if one.lost_from >= 0}
        origin = (topic.topic_id, topic.settings["cleanup"], topic.schema, losses)
        if topic.topic_id != self._topic_id:
            self._topic_id = topic.topic_id
            self._note(self.describe_replacement())
        if origin != self._origin or need.raw > self._copied.raw:
            self._discard()
        copy = self.copy or self._begin(need)
        self._origin = origin
        if need.since < self._copied.since:
            # What the topic has deleted of the earlier period cannot be added.
            self.copy_floor = max(self.copy_floor, min(self.floor, self._copied.since))
            self._copied = self._copied._replace(since=need.since)
        copy.table.partitions = len(topic.partitions)
        for (_, number), ends in list_ends(self._client, [topic]).items():
            if isinstance(ends, ZBrokerError):
                raise ends
            if number not in self._partitions:
                self._add_partition(number, ends, need)
            self._follow_ends(number, ends, need.since)
            self._reach_back(number, ends, need.since)
            self._remove_deleted(copy, number, need.kept)
        self._copy_records(copy, need)

    def _copy_records(self, copy: TopicCopy, need: Need) -> None:
        """Copies a slice, the new records first, and finds out what is complete afterwards."""
        assert self._backfill is not None
        backfill = self._backfill
        deadline = time.monotonic() + SLICE_S
        has_newest = self._copy_slice(copy)
        if has_newest:
            self._extend(backfill, need, deadline)
        elif need.urgent:
            self._fetch_ahead(copy, need.urgent)
        was_first_load = self._is_first_load
        if has_newest and was_first_load and backfill.since < LATEST:
            self._end_first_load(copy, backfill.since)
        spans = copy.settle()
        for reader in self._readers:
            reader.add(spans)
        self._has_removable_rows = copy.table.has_removable_rows
        need = self._need()  # which removable rows have just widened
        is_complete = has_newest and backfill.since <= need.since
        if is_complete and self._has_wrong_type(copy) and not was_first_load:
            raise _CopyIsWrong
        self._has_newest = has_newest and not self._is_first_load
        if is_complete:
            self.complete = ALWAYS
        elif need.urgent and backfill.since <= max(need.urgent.since, need.since):
            self.complete = need.urgent

    def _goals(self, need: Need) -> list[int]:
        """Returns the times to which the copy is extended, the latest first, so that short periods do not wait."""
        if self._needs_all_times:
            return [EARLIEST]
        times = {reader.need.since for reader in self._readers}
        if need.urgent:
            times.add(max(need.urgent.since, need.since))
        return sorted(times, reverse=True)

    def _extend(self, backfill: LogBackfill | ArchiveBackfill, need: Need, deadline: float) -> None:
        for since in self._goals(need):
            if since >= backfill.since:
                continue
            if isinstance(backfill, ArchiveBackfill):
                backfill.extend(since, deadline, self.positions)
            else:
                backfill.extend(since, deadline)
            if since < backfill.since or time.monotonic() > deadline:
                return

    def _begin(self, need: Need) -> TopicCopy:
        self._copied = need._replace(urgent=None)
        if not self.archive:
            self.copy = TopicCopy(self._cache, self.topic, raw=need.raw)
            self._backfill = LogBackfill(self.copy, self._find_first, self._open_log, self._report_progress)
            return self.copy
        self._backfill = archived = ArchiveBackfill(
            self._cache,
            self._client,
            self.topic,
            self.archive,
            need.since,
            raw=need.raw,
            note=self._note,
            on_progress=self._report_progress,
        )
        self.copy = archived.copy
        self.floor = self.copy_floor = archived.complete_from
        for number, (end, generation) in archived.ends.items():
            self._partitions[number] = _Partition(self._open_log(number, end), 0, end, generation)
        return self.copy

    def _discard(self) -> None:
        copy, backfill = self.copy, self._backfill
        self.copy = self._backfill = None
        self.floor = self.copy_floor = EARLIEST
        self._partitions = {}
        self._is_first_load = True
        for reader in self._readers:
            reader.spans.clear()
            reader.is_reset = True
        if isinstance(backfill, ArchiveBackfill):
            backfill.close()
        if copy is not None:
            copy.drop()

    def _open_log(self, number: int, offset: int, period: Period = ALWAYS) -> LogReader:
        def note_damage(offsets: range) -> None:
            for text in describe_gaps(self.topic.name, [Gap(number, 1, offsets, "damaged")]):
                self._note(text)

        return LogReader(self._client, self.topic, number, offset, note_damage, period=period)

    def _find_first(self, number: int, since: int) -> int:
        """Returns the offset before which all of a partition's records are older than a time."""
        return PartitionHistory(self._client, self.topic, number).first_newer(since - 1) if since > 0 else 0

    def _add_partition(self, number: int, ends: messages.ListOffsetsReply, need: Need) -> None:
        """Chooses the offset from which a partition is copied in its order."""
        since = self._copied.since
        start = min(max(self._find_first(number, since), ends.log_start_offset), ends.high_watermark)
        self._raise_floor(number, ends, is_copied=False)
        log = self._open_log(number, start)
        if isinstance(self._backfill, LogBackfill):
            # A backfill passes over the old records behind a record from a clock that was ahead. But a query that
            # keeps a period also counts such records, as late ones.
            if since > EARLIEST and need.kept is None and start < ends.high_watermark:
                log = self._open_log(number, ends.high_watermark - 1)
                deque(log.pieces(ends.high_watermark), maxlen=0)  # with this record's epoch, it notices a truncation
            self._backfill.add_partition(number, range(ends.log_start_offset, start), since, log.offset)
        self._partitions[number] = _Partition(log, start, log.offset, missing_end=start)

    def _follow_ends(self, number: int, ends: messages.ListOffsetsReply, since: int) -> None:
        """Takes note of where a partition's log starts and ends now."""
        start = ends.log_start_offset
        partition = self._partitions[number]
        if ends.offset < partition.log.offset or (self.archive and start > partition.log.offset):
            raise _CopyIsWrong
        partition.end = ends.high_watermark
        if not isinstance(self._backfill, LogBackfill):
            return
        if start > partition.start:
            lacking = self._backfill.lacking(number, since)
            is_copied = start <= (lacking[0].start if lacking else partition.log.offset)
            self._raise_floor(number, ends, is_copied=is_copied)
            partition.start = start
            if not is_copied:
                partition.missing_end = start
            if start > partition.log.offset:
                partition.log = self._open_log(number, start)
        self._backfill.forget_before(number, start)

    def _reach_back(self, number: int, ends: messages.ListOffsetsReply, since: int) -> None:
        """Moves a partition's start back to the first record that the backfill may add."""
        if not isinstance(self._backfill, LogBackfill):
            return
        partition = self._partitions[number]
        self._backfill.skip_older(number, since)
        lacking = self._backfill.lacking(number, since)
        if lacking and lacking[0].start < partition.start:
            partition.start = partition.missing_end = lacking[0].start
            self._raise_floor(number, ends, is_copied=False)  # deletions before the old start have not counted

    def _remove_deleted(self, copy: TopicCopy, number: int, kept: Period | None) -> None:
        """Removes the records that the topic has deleted, unless a query keeps them."""
        partition = self._partitions[number]
        wanted = (partition.start, kept or NEVER)
        if not partition.start or partition.pruned_for == wanted:
            return
        removed_end = copy.remove_deleted(number, partition.generation, *wanted)
        partition.missing_end = max(partition.missing_end, removed_end)
        partition.pruned_for = wanted
        self.copy_floor = max(self.copy_floor, min(self.floor, kept.since if kept else LATEST))

    def _raise_floor(self, number: int, ends: messages.ListOffsetsReply, *, is_copied: bool) -> None:
        if not ends.log_start_offset:
            return
        newest = ends.removed_until
        if newest is None:
            find = partial(find_newest_before, self.topic, number, ends.log_start_offset)
            newest = run_operation(self._client, find)
        floor = now_ms() if newest == LATEST else newest + 1
        self.floor = max(self.floor, floor)
        if not is_copied:
            self.copy_floor = max(self.copy_floor, floor)

    def _copy_slice(self, copy: TopicCopy) -> bool:
        """Copies records for a short while, and returns whether that has reached all ends."""
        deadline = time.monotonic() + SLICE_S
        for number, partition in self._partitions.items():
            while (first := partition.log.offset) < partition.end:
                if time.monotonic() > deadline:
                    return False
                self._copy_piece(copy, number, partition)
                if partition.log.offset == first:  # a new leader does not know the end yet
                    raise NotReady(f"{self.topic.name}/{number} cannot be read from offset {first} yet")
        return True

    def _copy_piece(self, copy: TopicCopy, number: int, partition: _Partition) -> None:
        log = partition.log
        first = log.offset
        try:
            pieces = list(log.pieces(partition.end, log.size + FETCH_BYTES))
        except BaseException:
            partition.log = self._open_log(number, first)
            raise
        if log.tombstones_removed_below > first and not self._is_first_load:
            raise _CopyIsWrong  # the copy would keep a deleted key
        # Compaction may have removed a record because of a record behind the end.
        partition.end = max(partition.end, min(log.compacted_below, log.stable_end))
        if first < partition.ahead:
            copy.remove_offsets(number, partition.generation, range(first, log.offset))
        for records in pieces:
            copy.add(records, partition.generation)
        self._report_progress()

    def _fetch_ahead(self, copy: TopicCopy, urgent: Period) -> None:
        if urgent != self._copied.urgent:
            self._drop_ahead(copy)
            self._copied = self._copied._replace(urgent=urgent)
        for number, partition in self._partitions.items():
            log = self._open_log(number, max(partition.log.offset, partition.ahead), urgent)
            for records in log.pieces(partition.end):
                partition.ahead = records[-1].offset + 1
                if selected := urgent.select(records):
                    copy.add(selected, partition.generation)
                self._report_progress()
            partition.ahead = log.offset
            if log.offset < partition.end:
                raise NotReady(f"{self.topic.name}/{number} cannot be read from offset {log.offset} yet")

    def _drop_ahead(self, copy: TopicCopy) -> None:
        for number, partition in self._partitions.items():
            if partition.log.offset < partition.ahead:
                copy.remove_offsets(number, partition.generation, range(partition.log.offset, partition.ahead))
            partition.ahead = 0

    def _end_first_load(self, copy: TopicCopy, since: int) -> None:
        if since > EARLIEST and not self.archive:
            histories = [PartitionHistory(self._client, self.topic, number) for number in self._partitions]
            learn_newest_fields(self._client, histories, copy.converter)
        self._is_first_load = False

    def _has_wrong_type(self, copy: TopicCopy) -> bool:
        """Returns whether most of a column's values do not fit, so that a query may choose another type by now.

        A new field's type comes from its first values, and here that may be a single record. If a new copy chooses the
        same type, the misfits have to double before the next attempt.
        """
        is_wrong = False
        for column, count in copy.misfits.items():
            if column != NO_COLUMN and count >= self._misfits_max.get(column, 0):
                values = copy.count_values(column)
                self._misfits_max[column] = max(2 * count, values)
                is_wrong |= count >= values
        return is_wrong


def _spanning(periods: list[Period]) -> Period | None:
    return Period(min(one.since for one in periods), max(one.until for one in periods)) if periods else None

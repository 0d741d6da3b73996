"""Collects a topic's records for a query: the archive's files, and the log wherever these files lack records.

The files are listed once, and the log is read from the end of that listing. So a file that is added meanwhile changes
nothing: its records are read from the log.
"""

from __future__ import annotations

import contextlib
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import msgspec

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.log_ends import Ends, take_ends
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.periods import ALWAYS, LATEST, Period
from zbroker.client.records import Record, TopicPartition
from zbroker.data.archive.columns import Column, ColumnType, Layout, declared_types
from zbroker.data.archive.continuation import generations_before, generations_of, is_newer_than_archive
from zbroker.data.archive.conversion import SAMPLE_RECORDS as TYPED_RECORDS
from zbroker.data.archive.conversion import Converter
from zbroker.data.archive.coverage import Gap, cover, lost_by_topic
from zbroker.data.archive.deleted_topics import find_deleted_files
from zbroker.data.archive.files import DataFile
from zbroker.data.archive.folders import TopicArchive, check_archive
from zbroker.data.archive.gaps import FileGaps
from zbroker.data.archive.live_partition import LivePartition
from zbroker.data.archive.log_reader import PIECE_BYTES, LogReader
from zbroker.data.archive.store import ArchiveError
from zbroker.data.archive.traits import Traits
from zbroker.data.queries.column_types.corrections import corrected_layout
from zbroker.data.queries.expressions import CLOCK_NAMES
from zbroker.data.queries.live_files import LiveFiles
from zbroker.data.queries.outdated_files import OutdatedFiles, find_outdated
from zbroker.data.queries.replaced_rows import have_removable_rows, newest_files_have
from zbroker.data.queries.scope import Scope
from zbroker.errors import Diverged, OffsetOutOfRange, TopicChanged, ZBrokerError
from zbroker.formats.row_versions import TABLE_HEADER
from zbroker.protocol import messages
from zbroker.protocol.unreadable import VOID
from zbroker.shared.schemas.foreign_values import ForeignFormat

SAMPLE_RECORDS = 100
ATTEMPTS = 3
"""How often a topic is read if its log changes under the query."""
LIVE_ARRIVAL = "zbroker: arrival of live records"
"""The column in temporary files if the archive has none. `_arrival` may yet turn out to be a field's name."""

_LOG_CHANGES = (OffsetOutOfRange, Diverged, TopicChanged)

OnProgress = Callable[[str, int, int | None], None]
"""Gets a text, how much is done, and of how much if that is known."""


@dataclass(frozen=True)
class Selection:
    """Which records a query sees.

    Attributes:
        since, until: timestamps in ms; `until` is not included.
        all_versions: whether a query also sees replaced records: a compacted key's, and a row's.
        verify: whether all of the archive's files are checked first, and not only the parts that the query reads.
        is_recent: whether `since` was given as a duration. Without `until`, the query then ends a year ahead.
    """

    since: int | None = None
    until: int | None = None
    all_versions: bool = False
    verify: bool = False
    is_recent: bool = False

    @property
    def period(self) -> Period:
        """The period from `since` to `until`."""
        return Period.between(("time", self.since), ("time", self.until))


@dataclass
class TopicTable:
    """A topic's records as files.

    Attributes:
        is_newest_only: whether the query sees only each key's newest value. Any record may then replace a row.
        archived: the files in the archive.
        outdated: those of these files that were not written with the topic's present schema.
        live: the temporary files.
        misfits: by column, those in the temporary files.
        traits: those of all records that a query can see. Without them, a query looks through the records itself.
        sql_types: by field, the type that a view has given its column. Such a column is no sent value.
        part_bytes: the largest size of a record's further parts in the temporary files. None without such parts.
        has_rows: whether the temporary files have a window's result.
        has_removable_rows: whether the query sees rows that a record from outside its period may remove.
        is_table: whether the topic has records from `.to_table()`.
        has_updates: whether the temporary files have an update from `.to()`.
        foreign_format: the format that their values seem to have, if readers do not take it apart.
        null_fields: the fields that were null in those values, and so may have no column.
        unfilled: the columns that have values only in records which the query does not see.
        declared: the types in the topic's present schema.
        retyped: those of the declared types that differ from their columns' types.
        corrections: the type to which each declared field with misfits is converted.
        notes: what the user has to know about missing records, apart from the gaps.
        gaps: those of the queried period.
        lost: for a query of newest values, the archived records that the topic has lost, as partition, generation
            and first offset.
        deleted: the archived records of deleted topics with this name, in the same form.
        unanswered: why the cluster did not answer, by partition.
        is_live: whether the cluster answered for all partitions.
        is_whole_in_log: whether the answer needs no archive.
        partitions: how many the topic has; without the cluster, as far as the files show.
    """

    layout: Layout
    is_newest_only: bool = False
    archived: list[DataFile] = field(default_factory=list)
    outdated: OutdatedFiles = field(default_factory=OutdatedFiles)
    live: list[str] = field(default_factory=list)
    misfits: Counter[str] = field(default_factory=Counter)
    traits: Traits | None = None
    sql_types: dict[str, str] = field(default_factory=dict)
    part_bytes: int | None = None
    has_rows: bool = False
    has_removable_rows: bool = False
    is_table: bool = False
    has_updates: bool = False
    foreign_format: ForeignFormat | None = None
    null_fields: set[str] = field(default_factory=set)
    unfilled: set[str] = field(default_factory=set)
    declared: dict[str, ColumnType] = field(default_factory=dict)
    retyped: dict[str, ColumnType] = field(default_factory=dict)
    corrections: dict[str, ColumnType] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    gaps: list[Gap] = field(default_factory=list)
    lost: list[tuple[int, int, int]] = field(default_factory=list)
    deleted: list[tuple[int, int, int]] = field(default_factory=list)
    unanswered: dict[int, str] = field(default_factory=dict)
    is_live: bool = False
    is_whole_in_log: bool = False
    partitions: int = 1

    def add_columns(self, types: Mapping[str, ColumnType]) -> Layout:
        """Gives new fields their columns, and returns the layout."""
        # A query converts text to a time while it reads, and may also ask for the text with all its nanoseconds.
        self.layout = self.layout.extended({name: "text" if one == "time" else one for name, one in types.items()})
        return self.layout

    def correct_types(self, has_misfits: Callable[[Column, bool], bool]) -> None:
        """Fills `retyped` and `corrections`.

        Args:
            has_misfits: gets a column with its corrected type, and whether that type differs from the stored type.
        """
        self.add_columns(self.declared)  # so that a field without values is no error
        # A column into which all values fit gives right answers, and programs rely on its type.
        for column in corrected_layout(self.layout, self.declared).columns:
            is_changed = column not in self.layout.columns
            if is_changed:
                self.retyped[column.field] = column.type
            if has_misfits(column, is_changed) and column.field in self.declared:
                self.corrections[column.field] = column.type


def learn_newest_fields(client: BatchClient, histories: list[PartitionHistory], converter: Converter) -> None:
    """Gives the fields of the newest records columns, so that a period without records is no error."""
    for history in histories:
        first = max(history.start, history.end - SAMPLE_RECORDS)
        reader = LogReader(client, history.topic, history.partition, first, lambda _damaged: None)
        for records in reader.pieces(history.end, PIECE_BYTES):
            deque(converter.tables(records, 0), maxlen=0)


def _learn_oldest_fields(client: BatchClient, history: PartitionHistory, period: Period, converter: Converter) -> None:
    """Gives the fields of a period's first records columns, with the types that a read of the whole period chooses."""
    first = history.first_newer(period.since - 1) if period.since > 0 else history.start
    reader = LogReader(client, history.topic, history.partition, first, lambda _damaged: None, period=period)
    for records in reader.pieces(min(history.end, first + TYPED_RECORDS), PIECE_BYTES):
        deque(converter.tables(records, 0), maxlen=0)


class _ListingIsOld(Exception):
    """Retention has passed the end of the listed files. The archive may have more files by now."""


def describe_outage(place: str, cause: str) -> str:
    """Returns the note about a topic or about partitions that did not answer."""
    return f"only the archive answers for {place}, so the newest records are missing: {cause}"


def load_tables(client: BatchClient, loaders: list[TableLoader]) -> list[TopicTable]:
    """Returns the tables of a query's topics as of one moment."""

    def load(*, is_last_attempt: bool) -> list[TopicTable]:
        # Files that were listed after the ends were taken could have later records.
        topics = [loader.prepare() for loader in loaders]
        ends = take_ends(client, [topic for topic in topics if topic is not None])
        return [loader.load(ends, is_last_attempt=is_last_attempt) for loader in loaders]

    for _ in range(ATTEMPTS - 1):
        with contextlib.suppress(_ListingIsOld, *_LOG_CHANGES):
            return load(is_last_attempt=False)
    return load(is_last_attempt=True)


class TableLoader:
    """Loads one topic.

    Args:
        client: None if the cluster does not have the topic.
        archive: None without an archive.
        folder: an empty folder for temporary files.

    Attributes:
        logs: the partitions for which the cluster has answered in the last load.
    """

    def __init__(
        self,
        name: str,
        client: BatchClient | None,
        archive: TopicArchive | None,
        selection: Selection,
        scope: Scope,
        folder: Path,
        on_progress: OnProgress,
    ) -> None:
        self.logs: dict[int, LivePartition] = {}
        self._name = name
        self._client = client
        self._archive = archive
        self._selection = selection
        self._read_selection = selection
        """What is read from the log."""
        self._scope = scope
        self._folder = folder
        self._on_progress = on_progress
        self._topic: messages.Topic | None = None
        self._partitions: dict[int, list[DataFile]] = {}
        self._notes: list[str] = []

    @property
    def is_limited(self) -> bool:
        """Whether a `limit` leaves records of the selection unread."""
        period = self._selection.period
        return self._read_selection.period & period != period

    def limit(self, period: Period) -> None:
        """Has the log read only for a period, unless a record of another time may replace a row of that period."""
        period &= self._selection.period
        since = period.since if period.since > 0 else self._selection.since
        self._read_selection = Selection(since, None if period.until == LATEST else period.until)

    def prepare(self) -> messages.Topic | None:
        """Lists the files. Returns the topic, if the cluster answers for it."""
        self._topic = None
        self._notes = []
        try:
            self._topic = None if self._client is None else find_topic(self._client, self._name)
        except ZBrokerError as error:
            self._fall_back(error)
        if self.is_limited and (self._topic is None or self._topic.settings["cleanup"] != "delete"):
            self.limit(ALWAYS)
        if self._archive is not None:
            self._partitions = self._archive.partitions()
            check_archive(self._archive.store)  # a share that was lost just now looks like an archive without files
        return self._topic

    def load(self, ends: Ends, *, is_last_attempt: bool) -> TopicTable:
        """Returns the topic's table, with the files that `prepare` has listed."""
        try:
            table = self._load(self._topic, ends, is_last_attempt=is_last_attempt)
            if table.has_removable_rows and self._read_selection.period != ALWAYS:
                self._read_selection = Selection()
                table = self._load(self._topic, ends, is_last_attempt=is_last_attempt)
        except ZBrokerError as error:
            self._fall_back(error)
            table = self._load(None, ends, is_last_attempt=is_last_attempt)
        return table

    def _fall_back(self, error: ZBrokerError) -> None:
        """Notes that only the files answer."""
        self._check_outage(error)
        self._notes.append(describe_outage(self._name, str(error)))

    def _check_outage(self, error: ZBrokerError) -> None:
        """Raises an error unless it is an outage, and there is an archive."""
        if self._archive is None or isinstance(error, _LOG_CHANGES) or not error.retriable:
            raise error

    def _load(self, topic: messages.Topic | None, ends: Ends, *, is_last_attempt: bool) -> TopicTable:
        partitions = self._partitions
        table = TopicTable(self._archived_layout(has_files=bool(partitions)))
        stored = [file for found in partitions.values() for file in found]
        logs: dict[int, LivePartition] = {}
        if topic is None:
            last = max((found[-1] for found in partitions.values()), key=lambda file: file.day, default=None)
            is_compacted = bool(last and self._archive and self._archive.footer(last).compacted)
            table.partitions = max(partitions, default=0) + 1
        else:
            table.partitions = len(topic.partitions)
            is_compacted = topic.settings["cleanup"] != "delete"
            held = self._known_ends(topic, ends, table)
            table.is_live = not table.unanswered
            table.is_whole_in_log = self._is_whole_in_log(topic)
            if table.is_whole_in_log:
                partitions = {number: found for number, found in partitions.items() if number in table.unanswered}
            logs = {number: self._open_log(topic, number, held[number], partitions.get(number, [])) for number in held}
            if not is_last_attempt and self._is_listing_old(logs):
                raise _ListingIsOld
            table.deleted = self._find_deleted(topic, partitions)
        self.logs = logs
        table.is_newest_only = is_compacted and not self._selection.all_versions
        if self._archive is not None:
            schema = None if topic is None else topic.schema
            table.outdated = find_outdated(self._archive, partitions, schema, partial(self._needs_fields, table))
        if topic is not None:
            self._read_log(topic, list(logs.values()), table)
        table.notes += self._notes
        for number, found in partitions.items():
            assert self._archive is not None
            self._archive.check_no_overlap(found)
            table.archived += found
            if table.is_newest_only:
                table.lost += self._find_lost(found, logs.get(number), table.partitions)
        for number in sorted({*partitions, *logs}):
            table.gaps += self._find_gaps(partitions.get(number, []), logs.get(number), table)
        if not table.is_newest_only:
            table.gaps = [gap for gap in table.gaps if not self._scope.excludes(gap.partition)]
            table.unanswered = {part: why for part, why in table.unanswered.items() if not self._scope.excludes(part)}
        if self._archive is not None and self._selection.verify:
            for done, file in enumerate(stored):
                self._on_progress(f"verifying {self._name}", done, len(stored))
                self._archive.verify(file.name)
        self._convert_archived_misfits(table)
        if self._archive is not None and table.layout.has_rows and not table.is_table:
            table.is_table = newest_files_have(self._archive, table.archived, TABLE_HEADER)
        table.has_removable_rows = self._sees_removable_rows(table)
        return table

    def _needs_fields(self, table: TopicTable, file: DataFile) -> bool:
        """Returns whether the query may see a file's records, and the topic's schema applies to them."""
        assert self._archive is not None
        place = (file.partition, file.generation)
        if any(place == start[:2] and file.first >= start[2] for start in table.deleted):
            return False
        if self._scope.excludes(file.partition):
            return False
        # A record of another time may replace a row, but does so by its key and headers, which every file has.
        period = self._selection.period
        if CLOCK_NAMES.isdisjoint(column.name.casefold() for column in table.layout.columns):
            period &= self._scope.file_period
        return period == ALWAYS or self._archive.may_have(file, range(period.since, period.until))

    def _sees_removable_rows(self, table: TopicTable) -> bool:
        period = self._selection.period & self._scope.file_period
        if self._selection.all_versions or table.is_newest_only or period == ALWAYS:
            return False
        if table.is_table:
            return True
        if table.has_removable_rows or self._archive is None or not table.layout.has_rows:
            return table.has_removable_rows
        files = [file for file in table.archived if self._archive.may_have(file, range(period.since, period.until))]
        return have_removable_rows(self._archive, files)

    def _archived_layout(self, *, has_files: bool) -> Layout:
        layout = None if self._archive is None else self._archive.newest_layout()
        if layout is None and has_files:
            raise ArchiveError(f"the folder of {self._name} lacks its file 0_columns_….parquet; restore it")
        layout = layout or Layout(self._name)
        return msgspec.structs.replace(layout, topic=self._name, arrival=layout.arrival or LIVE_ARRIVAL)

    def _is_whole_in_log(self, topic: messages.Topic) -> bool:
        """Returns whether the log alone has each key's newest value, and so the files can add only deleted keys."""
        selection = self._selection
        return topic.settings["cleanup"] == "compact" and not selection.all_versions and selection.until is None

    def _known_ends(self, topic: messages.Topic, ends: Ends, table: TopicTable) -> dict[int, range]:
        known = {}
        for partition in range(len(topic.partitions)):
            found = ends[TopicPartition(topic.name, partition)]
            if isinstance(found, ZBrokerError):
                self._check_outage(found)
                table.unanswered[partition] = str(found)
            else:
                known[partition] = found
        return known

    def _open_log(self, topic: messages.Topic, partition: int, held: range, files: list[DataFile]) -> LivePartition:
        assert self._client is not None
        history = PartitionHistory(self._client, topic, partition)
        period = self._read_selection.period
        all_versions = self._selection.all_versions
        return LivePartition(
            self._client, history, held, self._archive, files, period=period, all_versions=all_versions
        )

    def _is_listing_old(self, logs: Mapping[int, LivePartition]) -> bool:
        is_overtaken = any(
            gap.reason == "not_archived" or gap.partition not in self._partitions
            for log in logs.values()
            for gap in log.gaps
        )
        return is_overtaken and self._archive is not None and self._archive.partitions() != self._partitions

    def _find_lost(
        self, files: list[DataFile], log: LivePartition | None, partitions: int
    ) -> list[tuple[int, int, int]]:
        """Returns a partition's part of `TopicTable.lost`."""
        assert self._archive is not None
        partition = files[0].partition
        generations = generations_of(self._archive, files)
        present = generations[-1] if log is None else log.generation
        lost = lost_by_topic(generations, present if partition < partitions else None)
        return [(partition, generation, first) for generation, first in lost.items()]

    def _find_deleted(
        self, topic: messages.Topic, partitions: Mapping[int, list[DataFile]]
    ) -> list[tuple[int, int, int]]:
        """Returns `TopicTable.deleted`."""
        if self._client is None or self._archive is None:
            return []
        files = find_deleted_files(self._client, topic, self._archive, partitions)
        starts = {(file.partition, file.generation): file.first for file in reversed(files)}
        return [(partition, generation, first) for (partition, generation), first in starts.items()]

    def _find_gaps(self, files: list[DataFile], log: LivePartition | None, table: TopicTable) -> list[Gap]:
        """Returns a partition's gaps in the queried period."""
        selection = self._selection
        finder = log or FileGaps(self._archive, files)
        if log is None:
            assert self._archive is not None
            gaps = cover(files[0].partition, files, generations_before(None, self._archive, files), None).gaps
            needs_versions = selection.all_versions or selection.until is not None
        else:
            is_emptied = log.history.removed_until == VOID
            gaps = [gap for gap in log.gaps if not (is_emptied and gap.reason == "not_archived")]
            needs_versions = log.needs_versions
        if needs_versions:
            gaps = [*finder.compacted(selection.period), *gaps]
        period = selection.period
        if table.is_newest_only:
            return finder.of_period(gaps, period)
        gaps = [gap._replace(reason="no_file") if self._is_missed_start(gap, log) else gap for gap in gaps]
        found = finder.of_period(gaps, period & self._scope.period)
        for limit in self._scope.partner_periods:
            expired = [gap for gap in gaps if gap.reason == "expired" and gap not in found]
            found += finder.of_period(expired, period & limit)
        return found

    def _is_missed_start(self, gap: Gap, log: LivePartition | None) -> bool:
        """Returns whether a gap is the start of a partition that the archive should have had from its first record."""
        if gap.reason != "expired" or self._archive is None:
            return False
        history = None if log is None else log.history
        return is_newer_than_archive(self._archive, self._partitions, gap.partition, history)

    def _read_log(self, topic: messages.Topic, logs: list[LivePartition], table: TopicTable) -> None:
        histories = [log.history for log in logs]
        ranges = [(log, offsets, generation) for log in logs for offsets, generation in log.reads]
        table.notes += [note for log in logs for note in log.notes]
        declared = declared_types(topic.schema)
        archived = {column.name for column in table.layout.columns}
        learner = Converter(table.layout, table.add_columns, declared, raw=False, schema=topic.schema)
        if self.is_limited:
            self._learn_first_types(histories, learner)
        converter = Converter(table.layout, table.add_columns, declared, raw=True, schema=topic.schema)
        self._decode_outdated(table.outdated, converter, declared)
        total = sum(len(offsets) for _, offsets, _ in ranges)
        done = 0
        with contextlib.closing(LiveFiles(self._folder)) as live:
            for log, offsets, generation in ranges:
                for records in log.pieces(offsets, generation):
                    for part in converter.tables(self._before_until(records), generation):
                        live.add(part)
                    self._on_progress(f"reading {self._name}", done + records[-1].offset - offsets.start, total)
                done += len(offsets)
        table.declared = declared
        table.live = live.paths
        table.misfits = converter.misfits
        table.part_bytes = converter.part_bytes
        table.has_rows = converter.has_rows
        table.has_removable_rows = converter.has_removable_rows
        table.is_table = converter.is_table
        table.has_updates = converter.has_updates
        table.foreign_format = converter.foreign_format
        table.null_fields = converter.null_fields
        with_misfits = set(converter.misfits)
        if self._selection.since is not None or self._selection.until is not None or self.is_limited:
            assert self._client is not None
            learn_newest_fields(self._client, histories, learner)
            with_misfits.update(learner.misfits)
            table.null_fields |= learner.null_fields
            table.is_table |= learner.is_table
        if self.is_limited:
            table.misfits |= learner.misfits  # a mixed field stays mixed
            filled = archived | table.outdated.filled | live.filled
            table.unfilled = {column.name for column in table.layout.columns} - filled
        table.correct_types(
            lambda column, is_changed: (
                column.name in with_misfits or (is_changed and self._has_archived_misfits(column.name))
            )
        )

    def _learn_first_types(self, histories: list[PartitionHistory], learner: Converter) -> None:
        """Keeps the types from depending on the limit, as far as the first records show."""
        assert self._client is not None
        for history in histories:
            if not learner.layout.columns:
                _learn_oldest_fields(self._client, history, self._selection.period, learner)

    def _decode_outdated(self, outdated: OutdatedFiles, converter: Converter, declared: Collection[str]) -> None:
        for done, file in enumerate(outdated.decodable):
            assert self._archive is not None
            self._on_progress(f"decoding older files of {self._name}", done, len(outdated.decodable))
            outdated.decode(self._archive, file, converter, declared, self._folder)

    def _convert_archived_misfits(self, table: TopicTable) -> None:
        """Adds the declared columns that keep their types, and have misfits in the archive, to the corrections."""
        if self._archive is None or not table.declared:
            return
        names = {name for file in table.archived if file.has_misfits for name in self._archive.footer(file).misfits}
        for column in table.layout.columns:
            if column.name in names and column.field in table.declared:
                table.corrections.setdefault(column.field, column.type)

    def _has_archived_misfits(self, column: str) -> bool:
        archive = self._archive
        files = (file for found in self._partitions.values() for file in reversed(found) if file.has_misfits)
        return archive is not None and any(column in archive.footer(file).misfits for file in files)

    def _before_until(self, records: list[Record]) -> list[Record]:
        """Leaves out later records. An earlier record stays, because it can replace its key's record of the period."""
        return Period.between(None, ("time", self._read_selection.until)).select(records)

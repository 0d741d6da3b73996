"""Collects a topic's records for a query: the archive's files, and the log from where these files end.

The files are listed once, and the log is read from the end of that listing. So a file that is added meanwhile changes
nothing: its records are read from the log.
"""

from __future__ import annotations

import contextlib
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from zbroker._util.text import format_count
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.periods import Period, stamps_records
from zbroker.client.positions import find_resumption
from zbroker.client.records import Record
from zbroker.errors import DataDamaged, Diverged, OffsetOutOfRange, TopicChanged
from zbroker.history.archive import TopicArchive
from zbroker.history.columns import ColumnType, Layout, declared_types
from zbroker.history.continuation import ArchiveEnd
from zbroker.history.conversion import Converter
from zbroker.history.files import DataFile, gaps
from zbroker.history.live_files import LiveFiles
from zbroker.history.log_reader import PIECE_BYTES, LogReader
from zbroker.history.store import ArchiveError
from zbroker.protocol import messages

SAMPLE_RECORDS = 100
ATTEMPTS = 3
"""How often a topic is read if its log changes under the query."""

OnProgress = Callable[[str, int, int | None], None]
"""Gets a text, how much is done, and of how much if that is known."""


@dataclass(frozen=True)
class Selection:
    """Which records a query sees.

    Attributes:
        since, until: timestamps in ms; `until` is not included.
        all_versions: whether a compacted topic has all its records, or the newest of each key.
        verify: whether all of the archive's files are checked first, and not only the parts that the query reads.
    """

    since: int | None = None
    until: int | None = None
    all_versions: bool = False
    verify: bool = False


@dataclass
class TopicTable:
    """A topic's records as files.

    Attributes:
        archived: the files in the archive.
        live: the temporary files.
        misfits: by column, those in the temporary files.
        notes: what the user has to know about missing records.
    """

    layout: Layout
    compacted: bool = False
    archived: list[DataFile] = field(default_factory=list)
    live: list[str] = field(default_factory=list)
    misfits: Counter[str] = field(default_factory=Counter)
    notes: list[str] = field(default_factory=list)


class _ListingIsOld(Exception):
    """Retention has passed the end of the listed files. The archive may have more files by now."""


class TableLoader:
    """Loads one topic.

    Args:
        client: None if the cluster does not have the topic.
        archive: None without an archive.
        folder: an empty folder for temporary files.
    """

    def __init__(
        self,
        name: str,
        client: BatchClient | None,
        archive: TopicArchive | None,
        selection: Selection,
        folder: Path,
        on_progress: OnProgress,
    ) -> None:
        self._name = name
        self._client = client
        self._archive = archive
        self._selection = selection
        self._folder = folder
        self._on_progress = on_progress

    def load(self) -> TopicTable:
        """Returns the topic's table."""
        for _ in range(ATTEMPTS - 1):
            with contextlib.suppress(_ListingIsOld, OffsetOutOfRange, Diverged, TopicChanged):
                return self._load(is_last_attempt=False)
        return self._load(is_last_attempt=True)

    def _load(self, *, is_last_attempt: bool) -> TopicTable:
        topic = None if self._client is None else find_topic(self._client, self._name)
        partitions = {} if self._archive is None else self._archive.partitions()
        table = TopicTable(self._archived_layout(has_files=bool(partitions)))
        stored = [file for found in partitions.values() for file in found]
        if topic is None:
            last = max((found[-1] for found in partitions.values()), key=lambda file: file.day, default=None)
            table.compacted = bool(last and self._archive and self._archive.footer(last).compacted)
        else:
            table.compacted = topic.settings["cleanup"] != "delete"
            if self._is_whole_in_log(topic):
                partitions = {}
            self._read_log(topic, partitions, table, is_last_attempt=is_last_attempt)
        for partition, found in partitions.items():
            assert self._archive is not None
            self._archive.check_no_overlap(found)
            table.archived += found
            if missing := list(gaps(found)):
                count = format_count(sum(map(len, missing)), "offset")
                table.notes.append(
                    f"the archive lacks {count} of {self._name}/{partition}, the first at {missing[0].start}"
                )
        if self._archive is not None and self._selection.verify:
            for done, file in enumerate(stored):
                self._on_progress(f"verifying {self._name}", done, len(stored))
                self._archive.verify(file.name)
        return table

    def _archived_layout(self, *, has_files: bool) -> Layout:
        layout = None if self._archive is None else self._archive.newest_layout()
        if layout is None and has_files:
            raise ArchiveError(f"the folder of {self._name} lacks its file 0_columns_….parquet; restore it")
        return msgspec.structs.replace(layout or Layout(self._name), topic=self._name)

    def _is_whole_in_log(self, topic: messages.Topic) -> bool:
        """Returns whether the log alone has each key's newest value, and so the files can add only deleted keys."""
        selection = self._selection
        return topic.settings["cleanup"] == "compact" and not selection.all_versions and selection.until is None

    def _read_log(
        self,
        topic: messages.Topic,
        partitions: Mapping[int, list[DataFile]],
        table: TopicTable,
        *,
        is_last_attempt: bool,
    ) -> None:
        assert self._client is not None
        ranges = []
        histories = [PartitionHistory(self._client, topic, partition) for partition in range(len(topic.partitions))]
        for partition, history in enumerate(histories):
            offset, generation = self._find_start(history, partitions.get(partition, []), table, is_last_attempt)
            if self._selection.since is not None:
                offset = max(offset, history.first_newer(self._selection.since - 1))
            ranges.append((partition, range(offset, self._find_end(history)), generation))

        def add_columns(types: Mapping[str, ColumnType]) -> Layout:
            table.layout = table.layout.extended(types)
            return table.layout

        declared = declared_types(topic.schema)
        converter = Converter(table.layout, add_columns, declared, raw=True, schema=topic.schema)
        total = sum(len(offsets) for _, offsets, _ in ranges)
        done = 0
        with contextlib.closing(LiveFiles(self._folder)) as live:
            for partition, offsets, generation in ranges:
                for records in self._pieces(topic, partition, offsets, table):
                    for part in converter.tables(self._before_until(records), generation):
                        live.add(part)
                    self._on_progress(f"reading {self._name}", done + records[-1].offset - offsets.start, total)
                done += len(offsets)
        table.live = live.paths
        table.misfits = converter.misfits
        if self._selection.since is not None or self._selection.until is not None:
            learner = Converter(table.layout, add_columns, declared, raw=False, schema=topic.schema)
            self._learn_newest_fields(histories, learner)
        add_columns(declared)  # so that a field without values is no error

    def _learn_newest_fields(self, histories: list[PartitionHistory], converter: Converter) -> None:
        """Gives the fields of the newest records columns, so that a period without records is no error."""
        assert self._client is not None
        for history in histories:
            first = max(history.start, history.end - SAMPLE_RECORDS)
            reader = LogReader(self._client, history.topic, history.partition, first, lambda _damaged: None)
            for records in reader.pieces(history.end, PIECE_BYTES):
                deque(converter.tables(records, 0), maxlen=0)

    def _find_start(
        self, history: PartitionHistory, files: list[DataFile], table: TopicTable, is_last_attempt: bool
    ) -> tuple[int, int]:
        """Returns the first offset that the files lack, and its generation."""
        if self._archive is None or not files:
            return history.start, 1
        place = f"{self._name}/{history.partition}"
        end = ArchiveEnd(self._archive, files, history)
        found = find_resumption(end.positions(), history)
        offset = None if found is None else found.offset
        if found is not None and offset is None:
            offset = history.first_newer(found.last.newest or 0)
            table.notes.append(
                f"{place} has lost records that the archive has, and it is not known where the new records begin; "
                f"it is read from offset {offset}, behind the records that are not newer than the archive's"
            )
        continuation = end.continued_at(offset)
        if offset is not None and continuation.covered < history.start:
            if not is_last_attempt:
                raise _ListingIsOld
            offsets = f"offsets {continuation.covered} to {history.start - 1}"
            table.notes.append(f"{offsets} of {place} were deleted before they were archived")
        return max(offset or 0, history.start), continuation.generation

    def _find_end(self, history: PartitionHistory) -> int:
        """Returns the end of the read. Where producers set the times, an older record may follow any record."""
        until = self._selection.until
        if until is None or not stamps_records(history.topic):
            return history.end
        assert self._client is not None
        stop = min(history.end, history.first_newer(until - 1))
        with contextlib.suppress(DataDamaged, OffsetOutOfRange):
            fetched = self._client.read(history.topic, history.partition, stop, size=1)
            if Period(until=until).ends_at_first(fetched.batches):
                return stop
        return history.end

    def _before_until(self, records: list[Record]) -> list[Record]:
        """Leaves out later records. An earlier record stays, because it can replace its key's record of the period."""
        return Period.between(None, ("time", self._selection.until)).select(records)

    def _pieces(
        self, topic: messages.Topic, partition: int, offsets: range, table: TopicTable
    ) -> Iterator[list[Record]]:
        assert self._client is not None
        place = f"{self._name}/{partition}"

        def note_damage(damaged: range) -> None:
            table.notes.append(f"offsets {damaged.start} to {damaged.stop - 1} of {place} are damaged, and left out")

        period = Period.between(None, ("time", self._selection.until))
        reader = LogReader(self._client, topic, partition, offsets.start, note_damage, period=period)
        yield from reader.pieces(offsets.stop)
        if reader.offset < offsets.stop:
            table.notes.append(f"an open transaction holds back the records of {place} from offset {reader.offset} on")
        elif table.compacted and self._selection.until is None:
            # Compaction may have removed a record because of a record that was written during the read.
            yield from reader.pieces(reader.stable_end)

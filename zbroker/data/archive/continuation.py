"""Finds the offset at which a partition's log continues its archived files.

The archiving bridge needs it to begin the next file, and a query needs it to read from the log only what the files
lack. Both ask here, so they agree.

Usually the answer is the end of the last file. But after a restore from a backup, or after the topic was created again,
the log may have other records at offsets that the files cover. So each footer stores *positions* (`Position`): an
offset with the topic's id and a fingerprint of the record before it. If the log does not match the last position, the
archived records are compared with the log, the newest first, to find where the two part. A new generation begins there.

For example, the files have the offsets 0 to 999 in generation 1. The topic is restored from a backup that ends at
offset 800, and gets new records. The log then continues the files at offset 800, in generation 2. The archived records
from 800 to 999 stay in generation 1.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa
from msgspec.structs import replace

from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.lineage import NO_END, Lineage
from zbroker.client.positions import Position, digest_of, find_resumption, furthest, position_after
from zbroker.client.records import Record
from zbroker.data.archive.files import DataFile, Generation
from zbroker.data.archive.folders import TopicFiles
from zbroker.formats.record_table import as_text
from zbroker.protocol.unreadable import VOID

_NO_MATCH = "-"
"""A digest that no record has."""


class Continuation(NamedTuple):
    """Where the next file, or the live part of a query, begins.

    Attributes:
        offset: the first offset that the files may lack; None if they have nothing of this topic.
        covered: the files cover the offsets before this, although the last of these may have no records.
        positions: those of the last file.
    """

    offset: int | None
    covered: int
    generation: int
    positions: tuple[Position, ...] = ()

    def generation_up_to(self, end: int, lineage: Lineage) -> Generation:
        """Returns the part of the generation from here to an offset."""
        return Generation(self.generation, self.covered, end, lineage.shared_ends)


def generations_of(folder: TopicFiles, files: Sequence[DataFile], lineage: Lineage | None = None) -> list[Generation]:
    """Returns a partition's generations. For older files, they are inferred from the names and the log's lineage."""
    recorded = {one.number: one for one in folder.footer(files[-1]).generations} if files else {}
    oldest_ancestor = None if lineage is None else next(iter(lineage.shared_ends))
    for number, run in itertools.groupby(files, lambda file: file.generation):
        if number not in recorded:
            found = list(run)
            topic_id = folder.footer(found[-1]).positions[-1].topic_id
            is_new = topic_id == oldest_ancestor and all(topic_id not in one.shared_ends for one in recorded.values())
            first = 0 if is_new or not recorded else found[0].first
            recorded[number] = Generation(number, first, found[-1].end, {topic_id: NO_END})
    purged = folder.purged(files[0].partition) if files else {}
    return _without_purged([recorded[number] for number in sorted(recorded)], files, purged)


def _without_purged(
    generations: Sequence[Generation], files: Sequence[DataFile], purged: Mapping[int, int]
) -> list[Generation]:
    """Returns the generations without the offsets of the files that `topic purge-deleted` has removed.

    Footers from before the purge still cover those offsets, which would otherwise be reported as missing.
    """
    last_files = {file.generation: file for file in files}
    kept = []
    for generation in generations:
        last = last_files.get(generation.number)
        purged_until = purged.get(generation.number)
        if purged_until is None or (last is not None and last.number > purged_until):  # its number is in use again
            kept.append(generation)
        elif last is not None:
            kept.append(replace(generation, end=last.end))
    return kept


def generations_before(
    present: int | None, folder: TopicFiles, files: Sequence[DataFile], lineage: Lineage | None = None
) -> list[Generation]:
    """Returns `generations_of`, with the offsets behind the last file if no log continues that file.

    Args:
        present: the log's generation; None without a log.
    """
    generations = generations_of(folder, files, lineage)
    if files and files[-1].generation != present:
        generations[-1] = replace(generations[-1], end=folder.known_end(files[-1]))
    return generations


def is_newer_than_archive(
    folder: TopicFiles, partitions: Mapping[int, Sequence[DataFile]], partition: int, log: PartitionHistory | None
) -> bool:
    """Returns whether a partition, or a record that its log has deleted, is newer than the topic's oldest file.

    Records that are missing at the partition's start were then lost while the topic was being archived. Otherwise they
    had expired before the archive began.
    """
    oldest = min((found[0] for found in partitions.values()), default=None)
    if oldest is None or oldest.partition == partition:
        return False
    footer = folder.footer(oldest)
    if footer.partitions is not None and footer.partitions <= partition:
        return True
    if files := partitions.get(partition):
        removed_until = folder.footer(files[0]).earlier_until if files[0].number == 1 else None
    elif log is not None and footer.positions[-1].topic_id not in log.lineage.shared_ends:
        return True
    else:
        removed_until = None if log is None else log.removed_until
    return removed_until is not None and footer.written is not None and removed_until > footer.written


class ArchiveEnd:
    """The end of a partition's files, beside the log as it is now."""

    def __init__(self, folder: TopicFiles, files: Sequence[DataFile], history: PartitionHistory) -> None:
        self._folder = folder
        self._files = files
        self._history = history
        self._positions = folder.footer(files[-1]).positions if files else ()

    def positions(self) -> Iterable[Position]:
        """Returns the positions for `find_resumption`. Records are compared only if the log has diverged."""
        lineage = self._history.lineage
        by_topic = {position.topic_id: position for position in self._positions}
        related = {topic_id: by_topic[topic_id] for topic_id in lineage.shared_ends if topic_id in by_topic}
        if not related:
            return []
        last = furthest(related, lineage)
        found = find_resumption([last], self._history)
        if found is not None and found.offset is not None:
            return [last]
        return itertools.chain([last], self._positions_of_records())

    def continued_at(self, offset: int | None) -> Continuation:
        """Returns the continuation from the offset that the positions have led to."""
        if not self._files:
            return Continuation(None, 0, 1)
        file = self._files[-1]
        last = self._positions[-1]
        shared_end = self._history.lineage.shared_ends.get(last.topic_id, -1)
        if offset is not None and last.offset <= min(offset, shared_end):
            return Continuation(offset, max(offset, min(file.end, shared_end)), file.generation, self._positions)
        return Continuation(offset, offset or 0, file.generation + 1, self._positions)

    def earlier_until(self, first: int) -> int | None:
        """Returns `Footer.earlier_until` for the next file, given its first offset."""
        if first == self._history.start:
            return self._history.removed_until
        if not self._files or first != self._files[-1].end or self._positions[-1].newest is None:
            return None
        return max(self._positions[-1].newest, self._folder.footer(self._files[-1]).earlier_until or VOID + 1)

    def _positions_of_records(self) -> Iterator[Position]:
        """Yields a position behind each archived record that the log may have, the newest first."""
        history = self._history
        for file in reversed(self._files):
            if file.first > history.end:
                continue
            if self._folder.footer(file).positions[-1].topic_id not in history.lineage.shared_ends:
                continue
            for row in self._rows_backwards(file):
                offset = row["_offset"]
                if offset <= history.end:
                    record = history.record_at(offset)
                    is_same = isinstance(record, Record) and _is_row_of(row, record)
                    digest = digest_of(record) if isinstance(record, Record) and is_same else _NO_MATCH
                    yield Position(history.lineage.first_written_in(offset), offset + 1, digest, row["_timestamp"])

    def _rows_backwards(self, file: DataFile) -> Iterator[dict[str, Any]]:
        with self._folder.reading(file.name) as source:
            names = [name for name in ("_offset", "_timestamp", "_key", "_raw") if name in source.schema_arrow.names]
            for group in reversed(range(source.num_row_groups)):
                table = source.read_row_group(group, names)
                table = table.set_column(1, "_timestamp", table["_timestamp"].cast(pa.int64()))
                yield from reversed(table.to_pylist())


def _is_row_of(row: dict[str, Any], record: Record) -> bool:
    """Returns whether a row has a record's key and value. Without `_raw`, key and time have to do."""
    return bool(row["_key"] == as_text(record.key) and row.get("_raw", record.value) == record.value)


def positions_after(
    before: Sequence[Position], records: Sequence[Record], history: PartitionHistory
) -> tuple[Position, ...]:
    """Returns the positions once a file has further records. The position behind the last record comes last."""
    lineage = history.lineage
    positions = {position.topic_id: position for position in before}
    oldest_first = list(lineage.shared_ends)
    runs: Iterable[tuple[str, Iterable[Record]]] = [(history.topic.topic_id, records)]
    if lineage.is_restored:
        runs = itertools.groupby(records, lambda record: lineage.first_written_in(record.offset))
    for topic_id, run in runs:
        position = position_after(list(run), topic_id, positions.get(topic_id))
        for overtaken in oldest_first[oldest_first.index(topic_id) :]:
            positions.pop(overtaken, None)
        positions[topic_id] = position
    return tuple(positions.values())

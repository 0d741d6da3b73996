"""Rebuilds what can be derived from a log's batch headers: indexes and the producers' state.

The producers' state has each producer's last batches and open transaction. A *producer snapshot* is a file with that
state at one offset. Snapshots and indexes only save time: if a file is missing, damaged or too old, the headers are
read instead. The exception is the snapshot at the log's first segment, which alone knows the producers of deleted
segments. So it is built before these segments go (`SnapshotSource`).

Recovery, truncation and reads share this module. It runs inside storage requests, and never changes a segment.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec

from zbroker.core.log import durable_file, file_names, producer_state
from zbroker.core.log import index as indexes
from zbroker.core.log.cleaner import state as cleaner_state
from zbroker.core.log.files import Files
from zbroker.core.log.index import Index
from zbroker.core.log.producer_state import ProducerSnapshot, ProducerStates
from zbroker.core.log.segment import DamagedRange, ScanCursor, Segment, scan
from zbroker.protocol.batch import BatchHeader

UNSAVED = -2
"""In place of a snapshot's offset: no snapshot on disk has the producers' state."""


def load_or_build_index(files: Files, folder: str, segment: Segment, position: int, interval: int) -> Index:
    """A segment's index up to a position, from its file or, if that is damaged or too short, from the headers."""
    path = file_names.path(folder, segment.base_offset, file_names.INDEX)
    index = durable_file.load_as(files, path, indexes.MAGIC, indexes.decode)
    if index is not None and index.base == segment.base_offset and index.covered >= position:
        index.truncate(position, index.max_timestamp)
        return index
    return build_index(files, folder, segment.base_offset, position, interval)


def build_index(files: Files, folder: str, base: int, end: int, interval: int) -> Index:
    """Builds a segment's index from its headers."""
    index = Index(base, interval)
    path = file_names.path(folder, base, file_names.LOG)
    for found in scan(files, path, 0, end, ScanCursor(base), payloads=False):
        if isinstance(found, DamagedRange):
            index.force_entry_at(found.until)
            continue
        position, header = found
        index.add(header.base_offset, position, header.size, header.visible_max_timestamp)
        index.add_marker(header, position)
    index.covered = end
    return index


def save_index(files: Files, folder: str, index: Index) -> None:
    """Saves an index if possible. It can always be rebuilt."""
    with contextlib.suppress(OSError):
        name = file_names.name(index.base, file_names.INDEX)
        durable_file.save(files, folder, name, index.encode(), durable=False)


def load_producer_snapshot(files: Files, folder: str, offset: int) -> ProducerSnapshot | None:
    """The producer snapshot at an offset, None where it is missing or damaged."""
    if offset < 0:
        return None
    path = file_names.path(folder, offset, file_names.PRODUCER_SNAPSHOT)
    snapshot = durable_file.load_as(files, path, producer_state.MAGIC, producer_state.decode)
    if snapshot is None or snapshot.offset != offset:
        return None
    cleaned = cleaner_state.load(files, folder) if snapshot.transactions else None
    if cleaned is not None and offset < cleaned.first_dirty_offset:
        # Compaction has settled the batches before it, and may have removed their markers.
        for producer, state in snapshot.transactions.items():
            snapshot.transactions[producer] = msgspec.structs.replace(state, first_offset=-1)
    return snapshot


def newest_producer_snapshot(files: Files, folder: str, offsets: list[int], limit: int) -> ProducerSnapshot | None:
    """The newest undamaged producer snapshot at or below an offset, None where there is none."""
    for offset in sorted(offsets, reverse=True):
        if offset <= limit and (found := load_producer_snapshot(files, folder, offset)) is not None:
            return found
    return None


class RebuiltProducers(NamedTuple):
    """The result of `rebuild_producers`.

    Attributes:
        snapshot: offset of the snapshot that has exactly this state: -1 if the state is empty, `UNSAVED` if no
            snapshot has it.
        damaged: ranges of offsets whose headers could not be read. The state lacks their batches and markers, so the
            log must count as damaged until they have been copied again.
    """

    producers: ProducerStates
    snapshot: int
    damaged: list[tuple[int, int]]


def rebuild_producers(
    files: Files, folder: str, segments: list[Segment], offsets: list[int], end: int, expiry: int
) -> RebuiltProducers:
    """Returns the producers' state at offset `end`, from the newest snapshot before it and the headers that follow."""
    table = ProducerStates(expiry)
    snapshot = newest_producer_snapshot(files, folder, offsets, end)
    if snapshot is not None:
        table.restore(snapshot)
    begin = -1 if snapshot is None else snapshot.offset
    changes = table.changes
    damaged: list[tuple[int, int]] = []
    for header in iter_headers(files, folder, segments, begin, end, on_damage=damaged.append):
        table.replay(header)
    table.skip_to(end)
    return RebuiltProducers(table, begin if changes == table.changes else UNSAVED, damaged)


class SnapshotSource(msgspec.Struct, frozen=True):
    """The segments and older snapshots from which the producer snapshot at an offset can be rebuilt."""

    offset: int
    segments: list[Segment]
    snapshots: list[int]
    expiry: int

    def rebuild(self, files: Files, folder: str) -> ProducerSnapshot | None:
        """Returns the snapshot, or None if it is on disk already, or if damage may hide the end of a transaction."""
        rebuilt = rebuild_producers(files, folder, self.segments, self.snapshots, self.offset, self.expiry)
        if rebuilt.snapshot == self.offset or rebuilt.damaged:
            return None
        return rebuilt.producers.snapshot(self.offset, self.segments[-1].last_run_time)


def iter_headers(
    files: Files,
    folder: str,
    segments: list[Segment],
    begin: int,
    end: int,
    *,
    on_damage: Callable[[tuple[int, int]], None] = lambda _: None,
) -> Iterator[BatchHeader]:
    """Yields the headers of the batches that begin at `begin` or later, and before `end`.

    Args:
        on_damage: is called with each range of offsets that is skipped because it is damaged.
    """
    for segment in segments:
        if segment.end_offset <= begin or segment.base_offset >= end:
            continue
        path = file_names.path(folder, segment.base_offset, file_names.LOG)
        if files.size(path) < 0:
            continue
        for found in scan(files, path, 0, segment.size, ScanCursor(segment.base_offset), payloads=False):
            if isinstance(found, DamagedRange):
                behind = min(found.next_offset or segment.end_offset, end)
                if found.first_offset < behind:
                    on_damage((found.first_offset, behind))
                continue
            header = found[1]
            if header.base_offset >= end:
                return
            if header.base_offset >= begin:
                yield header

"""Checks a partition's folder offline: every batch, and whether the other files fit the segments.

This is the check behind `zbroker log verify`. A node trusts what its checkpoint covers, so damage there may stay
unnoticed until somebody reads it. Here every segment is read whole, and compared with the checkpoint, its index and the
*epoch table*, which says where each leader epoch begins. The result has a sentence for each problem.

It never changes a file. Beside a running node, it may find the last batch half written.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from functools import cached_property
from typing import Literal

import msgspec

from zbroker.core.log import checkpoint as checkpoints
from zbroker.core.log import durable_file, file_names, flushed_ends, inventory, leader_epochs, producer_state
from zbroker.core.log import index as indexes
from zbroker.core.log.checkpoint import Checkpoint
from zbroker.core.log.cleaner import state
from zbroker.core.log.files import Files
from zbroker.core.log.leader_epochs import LeaderEpochs
from zbroker.core.log.packs.view import view_of
from zbroker.core.log.segment import CHUNK, DamagedRange, ScanCursor, read_leniently, scan_file
from zbroker.core.log.torn_writes import has_unwritten_blocks
from zbroker.errors import CorruptBatch, UnsupportedVersion
from zbroker.protocol.batch import BatchHeader, iter_batches, payload_intact
from zbroker.protocol.markers import StoredMarker, read_marker
from zbroker.protocol.packs import rebuild


class ScannedBatch(msgspec.Struct):
    """A batch in a segment, with a header whose CRC is right.

    Attributes:
        position: where in the segment the batch begins, in bytes. In a backup, all batches of a pack have its position.
        payload_intact: whether the payload's CRC is right, too.
        data: the batch's bytes.
        until: where in the segment the batch, or its pack in a backup, ends.
    """

    position: int
    header: BatchHeader
    payload_intact: bool
    data: bytes
    until: int


class SegmentReport(msgspec.Struct):
    """What is in a segment.

    Attributes:
        path: of the plain or packed file.
        size: of the plain file without unused space, in bytes.
        index: the state of its index: `ok`, `missing`, `corrupt` or `stale`.
        packed_size: of the packed file; 0 if the segment is plain.
    """

    path: str
    base: int
    size: int
    end: int
    batches: int = 0
    records: int = 0
    first_append_time: int = -1
    last_append_time: int = -1
    index: str = "ok"
    damage: list[DamagedRange] = []
    packed_size: int = 0


class VerificationReport(msgspec.Struct):
    """The result of checking a partition's folder.

    Attributes:
        start_offset: log start offset by the checkpoint, else the first segment's base offset.
        end_offset: the offset after the last whole batch.
        clean: whether the log was closed.
        checkpoint, epochs: `ok`, `missing`, `corrupt`, `newer` or, for epochs, `contradicts`.
        problems: a sentence for each problem.
        others: names of files that do not belong to a log.
    """

    folder: str
    start_offset: int = 0
    end_offset: int = 0
    clean: bool = False
    checkpoint: str = "ok"
    epochs: str = "ok"
    segments: list[SegmentReport] = []
    problems: list[str] = []
    others: list[str] = []

    @property
    def intact(self) -> bool:
        """Whether nothing is wrong."""
        return not self.problems


class StoredMarkers:
    """The markers in a log's folder. They are read from its segments, without an index, when one is first wanted."""

    def __init__(self, files: Files, folder: str) -> None:
        self._files, self._folder = files, folder

    @cached_property
    def _by_producer(self) -> dict[int, list[StoredMarker]]:
        markers: dict[int, list[StoredMarker]] = {}
        for _, path in state.segment_paths(self._files, self._folder):
            for found in _scan_headers(self._files, path):
                if not isinstance(found, DamagedRange) and found[1].is_marker:
                    markers.setdefault(found[1].producer_id, []).append(read_marker(found[1]))
        return markers

    def outcome_of(self, header: BatchHeader) -> Literal["committed", "aborted", "open", "unknown"]:
        """Returns what became of a transactional batch.

        That is unknown if the producer's next marker ends a later transaction, so that the batch's own is missing.
        """
        markers = self._by_producer.get(header.producer_id, [])
        at = bisect_right(markers, header.base_offset, key=lambda marker: marker.offset)
        if at == len(markers):
            return "open"
        if not markers[at].ends(header):
            return "unknown"
        return "committed" if markers[at].commit else "aborted"


def _scan_headers(files: Files, path: str) -> Iterator[tuple[int, BatchHeader] | DamagedRange]:
    name = path.rpartition("/")[2].removesuffix(file_names.TEMPORARY)
    base = file_names.offset_of(name, file_names.LOG)
    return scan_file(files, path, 0, ScanCursor(base or 0), payloads=False)


def scan_segment(files: Files, path: str) -> Iterator[ScannedBatch | DamagedRange]:
    """Yields the batches of a segment, and the damage between them, in order. Packs are rebuilt."""
    chunk, chunk_at = b"", 0
    for found in _scan_headers(files, path):
        if isinstance(found, DamagedRange):
            yield found
            continue
        position, header = found
        until = position + header.size
        if until > chunk_at + len(chunk):
            chunk, chunk_at = read_leniently(files, path, position, max(CHUNK, header.size)), position
        data = chunk[position - chunk_at : until - chunk_at]
        is_intact = payload_intact(data, 0, header)
        if not is_intact:  # a neighbour's bad block may have spoilt the chunk, or a node has written the batch since
            data = read_leniently(files, path, position, header.size)
            is_intact = payload_intact(data, 0, header)
        batch = ScannedBatch(position, header, is_intact, data, until)
        if header.is_pack and is_intact:
            yield from _batches_in(batch)
        else:
            yield batch


def _batches_in(pack: ScannedBatch) -> list[ScannedBatch]:
    """Returns the batches of a pack in a backup's file, or the pack as a damaged batch."""
    try:
        chunk = rebuild(pack.data, 0, pack.header)
    except CorruptBatch:
        return [msgspec.structs.replace(pack, payload_intact=False)]
    return [
        ScannedBatch(pack.position, header, True, chunk[at : at + header.size], pack.until)
        for at, header in iter_batches(chunk)
    ]


def verify_folder(files: Files, folder: str) -> VerificationReport:
    """Checks all files in a partition's folder."""
    report = VerificationReport(folder)
    if inventory.is_lost(files, folder):
        report.problems.append(f"{folder} has lost its files; if you have them, put them back before the node starts")
    listing = files.list(folder)
    paths = state.segment_paths(files, folder)
    known = _check_checkpoint(files, report)
    flushed = 0 if known is None else flushed_ends.flushed_below(files, folder, known)
    table = _check_epochs(files, report, bool(paths))
    expected: int | None = None
    markers = StoredMarkers(files, folder)
    for base, path in paths:
        segment = _check_segment(files, path, base, table, report, markers=markers)
        if expected is not None and base != expected:
            report.problems.append(f"offsets {expected} to {base - 1} are missing before {segment.path}")
        report.segments.append(segment)
        expected = report.end_offset = segment.end
    if known is not None:
        report.start_offset, report.clean = known.start_offset, known.clean
        report.end_offset = max(report.end_offset, known.start_offset)
        if paths and report.end_offset < flushed:
            report.problems.append(f"the log ends at {report.end_offset}, but offsets below {flushed} had been on disk")
    elif paths:
        report.start_offset = paths[0][0]
    _check_other_files(files, report, listing)
    return report


def _check_checkpoint(files: Files, report: VerificationReport) -> Checkpoint | None:
    path = f"{report.folder}/{file_names.CHECKPOINT}"
    known = None
    try:
        known = checkpoints.load(files, report.folder)
        report.checkpoint = _file_state(files, path, whole=known is not None)
    except UnsupportedVersion as error:
        report.checkpoint = "newer"
        report.problems.append(str(error))
    if report.checkpoint == "corrupt":
        report.problems.append(f"{path} is damaged; the next start scans all segments")
    return known


def _check_epochs(files: Files, report: VerificationReport, needed: bool) -> LeaderEpochs | None:
    path = f"{report.folder}/{file_names.LEADER_EPOCHS}"
    table = None
    try:
        table = durable_file.load_as(files, path, leader_epochs.MAGIC, leader_epochs.decode)
        report.epochs = _file_state(files, path, whole=table is not None)
    except UnsupportedVersion as error:
        report.epochs = "newer"
        report.problems.append(str(error))
    needed = needed and report.checkpoint != "missing"  # else these are segments alone, as in a backup
    if report.epochs == "corrupt" or (report.epochs == "missing" and needed):
        report.problems.append(f"{path} is {report.epochs}; the next start rebuilds it")
    return table


def _file_state(files: Files, path: str, *, whole: bool) -> str:
    if whole:
        return "ok"
    return "missing" if files.size(path) < 0 else "corrupt"


def _check_segment(
    files: Files,
    path: str,
    base: int,
    table: LeaderEpochs | None,
    report: VerificationReport,
    *,
    markers: StoredMarkers,
) -> SegmentReport:
    folder = report.folder
    segment, contradicts = SegmentReport(path, base, 0, base), False
    undecided: list[int] = []
    for found in scan_segment(files, path):
        if isinstance(found, DamagedRange):
            segment.damage.append(found)
            segment.size = found.until
            continue
        header = found.header
        segment.size = found.until
        if not found.payload_intact:
            segment.damage.append(DamagedRange(found.position, segment.size, header.base_offset, header.next_offset))
        segment.batches += 1
        segment.records += header.span
        segment.end = header.next_offset
        segment.last_append_time = header.append_time
        if segment.batches == 1:
            segment.first_append_time = header.append_time
        if table is not None and table.epoch_at(header.base_offset) != header.leader_epoch:
            contradicts = True
        if header.is_transactional and not header.is_marker and markers.outcome_of(header) == "unknown":
            undecided.append(header.base_offset)
    if (packed := view_of(files).packed(path)) is not None:
        path = segment.path = packed.path
        segment.packed_size = packed.stored_size
        if not packed.has_whole_table():
            report.problems.append(f"the table of {path} is damaged; its packs are searched when they are read")
    if undecided:
        report.problems.append(
            f"{path} has batches of a transaction whose marker is lost, the first at offset {undecided[0]}; "
            "committed readers get none of them"
        )
    for damage in segment.damage:
        missing = "" if damage.next_offset is None else f", offsets {damage.first_offset} to {damage.next_offset - 1}"
        form = "" if packed is None else " of its plain form"
        report.problems.append(f"{path} is damaged from byte {damage.position} to {damage.until}{form}{missing}")
    if contradicts:
        report.epochs = "contradicts"
        report.problems.append(f"{folder}/{file_names.LEADER_EPOCHS} contradicts the batches in {path}")
    segment.index = _index_state(files, folder, segment)
    if segment.index == "corrupt":
        report.problems.append(f"the index of {path} is damaged; it is rebuilt when it is read")
    return segment


def _index_state(files: Files, folder: str, segment: SegmentReport) -> str:
    path = file_names.path(folder, segment.base, file_names.INDEX)
    size = files.size(path)
    if size < 0:
        return "missing"
    try:
        index = durable_file.load_as(files, path, indexes.MAGIC, indexes.decode)
    except UnsupportedVersion:
        return "stale"
    if index is None and (not size or has_unwritten_blocks(files, path, 0, size)):
        return "stale"  # an index is never flushed, so a power failure tears it on a sound disk, too
    if index is None or index.base != segment.base:
        return "corrupt"
    return "ok" if index.covered == segment.size else "stale"


def _check_other_files(files: Files, report: VerificationReport, listing: list[str]) -> None:
    """Checks producer snapshots and the cleaner's state, and reports a failed flush and unknown files."""
    for name in listing:
        offset = file_names.offset_of(name, file_names.PRODUCER_SNAPSHOT)
        path = f"{report.folder}/{name}"
        if offset is not None:
            if durable_file.load_as(files, path, producer_state.MAGIC, producer_state.decode) is None:
                report.problems.append(f"{path} is damaged; producers are rebuilt from the log")
        elif name == file_names.FSYNC_FAILED:
            report.problems.append(f"{path}: a flush failed; the next start rewrites the tail")
        elif name == file_names.CLEANER_STATE:
            if state.load(files, report.folder) is None:
                report.problems.append(f"{path} is damaged; the next start compacts everything again")
        elif not _is_log_file(name):
            report.others.append(name)


def _is_log_file(name: str) -> bool:
    stem = name.removesuffix(file_names.TEMPORARY)
    small = (file_names.LEADER_EPOCHS, file_names.CHECKPOINT, file_names.CLEANER_STATE, file_names.FSYNC_FAILED)
    if stem in small or name == file_names.PROBE:
        return True
    if file_names.is_segment(stem) or file_names.offset_of(name, file_names.UNPACKING) is not None:
        return True
    return any(file_names.offset_of(stem, suffix) is not None for suffix in file_names.CACHES)

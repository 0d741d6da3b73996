"""Finds out at a log's recovery whether offsets that were recorded as damaged can be read again.

A checkpoint lists the damaged ranges, and readers get no records from them. But the disk may have failed only for a
while, or an operator may have put the files back. So their segments are scanned, and a range is forgotten if all of
them are intact.
"""

from __future__ import annotations

from zbroker.core.log import durable_file, file_names
from zbroker.core.log.checkpoint import Checkpoint
from zbroker.core.log.derived_state import UNSAVED
from zbroker.core.log.erasing import state as erasing_state
from zbroker.core.log.files import Files
from zbroker.core.log.segment import DamagedRange, ScanCursor, Segment, scan
from zbroker.core.log.storage import ReadFailed


def forget(files: Files, folder: str, checkpoint: Checkpoint, unreadable: set[str]) -> None:
    """Removes the ranges whose segments are whole from a checkpoint in memory.

    Indexes and producer snapshots may have been made without these batches. They are deleted, and so are rebuilt.

    Args:
        unreadable: gets the paths of the segments that the disk still fails to read.
    """
    for first, behind in list(checkpoint.damaged):
        segments = checkpoint.restore_segments()
        segments = [each for each in segments if each.base_offset < behind and first < each.end_offset]
        if not segments or first < segments[0].base_offset:
            continue
        if all(is_whole(files, folder, segment, unreadable) for segment in segments):
            erasing_state.forget(files, folder, segments[0].base_offset)  # an older file may have been put back
            _remove_derived_files(files, folder, segments, first)
            checkpoint.damaged.remove((first, behind))
            checkpoint.producer_snapshot = UNSAVED
            checkpoint.clean = False


def is_whole(files: Files, folder: str, segment: Segment, unreadable: set[str]) -> bool:
    """Returns whether a segment's file has intact batches up to its end."""
    path = file_names.path(folder, segment.base_offset, file_names.LOG)
    if files.size(path) < segment.size:
        return False
    bounds = ScanCursor(segment.base_offset, limit=segment.end_offset)
    try:
        if any(isinstance(found, DamagedRange) for found in scan(files, path, 0, segment.size, bounds, payloads=True)):
            return False
    except ReadFailed:
        unreadable.add(path)
        return False
    return bounds.offset == segment.end_offset


def _remove_derived_files(files: Files, folder: str, segments: list[Segment], first: int) -> None:
    for segment in segments:
        durable_file.remove_caches(files, folder, segment.base_offset)
    for offset in file_names.offsets(files.list(folder), file_names.PRODUCER_SNAPSHOT):
        if offset > first:
            durable_file.remove(files, file_names.path(folder, offset, file_names.PRODUCER_SNAPSHOT))

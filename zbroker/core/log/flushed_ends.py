"""Stores in the file `flushed-ends` how far each log of a node was on disk, beyond what the log's checkpoint says.

A segment that has lost its last batches looks like a shorter, intact segment. Recovery notices the loss only if
something else says how far the log had got. A checkpoint does, but it replaces three files of one log, which is too
costly for thousands of quiet logs. This file has one *entry* for each log, and is changed in place, with one flush for
all. For example, if the checkpoint says 100, the entry 130, and the segments end at 120, the offsets 120 to 129 count
as damaged.

An entry counts only with the checkpoint whose id it has. A truncation below the entry's offset replaces that checkpoint
first, so nothing ever has to be removed from the file. An entry that is damaged, unreadable or missing leaves what the
checkpoint says.

An entry is written after its checkpoint is on disk. So a partition whose checkpoint is older than its entry has been
put back to an old copy, and the entry counts then too.

Layout, little-endian: one slot of 64 bytes for each log, so that no slot lies in two sectors. A slot has the log's
folder in 44 bytes, filled up with zeros; i64 checkpoint id; i64 offset; u32 CRC-32C of the 60 bytes before it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from itertools import count
from typing import NamedTuple

from zbroker.core.log import file_names, os_errors
from zbroker.core.log.checkpoint import Checkpoint
from zbroker.core.log.files import Files
from zbroker.core.log.segment import read_leniently
from zbroker.core.log.storage import StorageRequest
from zbroker.protocol.batch import crc32c

NAME = "flushed-ends"
"""The file's path in the data folder."""

_FOLDER_SIZE = 44
_ENTRY = struct.Struct(f"<{_FOLDER_SIZE}sqq")
_CRC = struct.Struct("<I")
SLOT_SIZE = _ENTRY.size + _CRC.size


class FlushedEnd(NamedTuple):
    """Says that a log was on disk below an offset, while it had the checkpoint with this id."""

    folder: str
    checkpoint_id: int
    offset: int


def checkpoint_ids(incarnation: int) -> Iterator[int]:
    """Returns the ids for the checkpoints of one run of a node. They are negative, and a later id is lower.

    The ids of earlier releases are positive, and have no order.
    """
    # A real node's incarnations lie far apart. Those that only count starts need room between them.
    first = incarnation if incarnation >> 31 else incarnation << 31
    return count(-first - 1, -1)


def flushed_below(files: Files, folder: str, checkpoint: Checkpoint) -> int:
    """Returns the offset below which a log is known to have been on disk, by its checkpoint and by its entry."""
    # The metadata log has its own protection against old copies, and no node starts with damage in it.
    is_ordered = checkpoint.id < 0 and bool(file_names.parent(folder))
    if not is_ordered and (checkpoint.clean or not checkpoint.id):
        return checkpoint.recovery_point
    entry = _find(files, folder)
    if entry is None:
        return checkpoint.recovery_point
    is_old_copy = is_ordered and entry.checkpoint_id < checkpoint.id
    if entry.checkpoint_id != checkpoint.id and not is_old_copy:
        return checkpoint.recovery_point
    return max(checkpoint.recovery_point, entry.offset)


def last_known_end(files: Files, folder: str) -> int:
    """Returns the offset in a log's entry, whichever checkpoint it belongs to; 0 if the log has no entry."""
    entry = _find(files, folder)
    return 0 if entry is None else entry.offset


def _find(files: Files, folder: str) -> FlushedEnd | None:
    """Returns a log's entry."""
    try:
        data = _read(files)
    except OSError as error:
        if os_errors.is_limit(error):
            raise
        return None  # all logs share the file, and none needs it to open
    # Thousands of logs are opened together, so each searches for its slot and does not decode the others.
    prefix = _encode(FlushedEnd(folder, 0, 0))[:_FOLDER_SIZE]
    position = data.find(prefix)
    while position >= 0:
        if (entry := _decode(data, position)) is not None:
            return entry
        position = data.find(prefix, position + 1)  # the log has taken another slot for a damaged one
    return None


class SaveFlushedEnds(StorageRequest):
    """Writes the entries of some logs, and flushes the file. Only one such request runs at a time.

    Attributes:
        flush_folder: the file's name may not be on disk yet.
    """

    ends: list[FlushedEnd]
    flush_folder: bool

    def run(self, files: Files) -> None:
        """Overwrites the slots of these logs. A log without a slot takes a free slot, or a new slot at the end."""
        data = _read(files)
        slots = {position: _decode(data, position) for position in range(0, len(data), SLOT_SIZE)}
        positions = {entry.folder: position for position, entry in slots.items() if entry is not None}
        saved = {end.folder for end in self.ends}
        free = _free_positions(files, slots, saved)
        for end in self.ends:
            position = positions[end.folder] if end.folder in positions else next(free)
            files.write(NAME, position, [_encode(end)])
        files.flush(NAME)
        if self.flush_folder:
            files.flush_folder("")


def _free_positions(files: Files, slots: dict[int, FlushedEnd | None], saved: set[str]) -> Iterator[int]:
    """Yields the slots that are damaged or whose log is deleted, and then new slots."""
    for position, entry in slots.items():
        if entry is None or (entry.folder not in saved and files.size(f"{entry.folder}/{file_names.CHECKPOINT}") < 0):
            yield position
    yield from count(len(slots) * SLOT_SIZE, SLOT_SIZE)


def _read(files: Files) -> bytes:
    size = files.size(NAME)
    return read_leniently(files, NAME, 0, size) if size > 0 else b""


def _encode(end: FlushedEnd) -> bytes:
    entry = _ENTRY.pack(end.folder.encode(), end.checkpoint_id, end.offset)
    return entry + _CRC.pack(crc32c(entry))


def _decode(data: bytes, position: int) -> FlushedEnd | None:
    """Returns the entry in a slot, or None if the slot is empty or damaged."""
    if position + SLOT_SIZE > len(data):
        return None
    (crc,) = _CRC.unpack_from(data, position + _ENTRY.size)
    if crc != crc32c(data[position : position + _ENTRY.size]):
        return None
    folder, checkpoint_id, offset = _ENTRY.unpack_from(data, position)
    return FlushedEnd(folder.rstrip(b"\0").decode(), checkpoint_id, offset)

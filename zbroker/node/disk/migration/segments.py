"""Converts the segments of one log of the first release. It writes new files beside them, and changes no old one.

The log ends where today's recovery would end it: before a torn tail, and before a hole that a power failure left in a
write that was not flushed. This is decided here, because such a hole shows as sectors of zeros, and positions move.
The first release had no flush marks, so only its checkpoint says what was on disk. Other holes are damage, and stay
damage. Bytes that the new log does not have are kept in a file `BASE.log.unread`.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from zbroker.core.log import checkpoint, durable_file, file_names
from zbroker.core.log.checkpoint import Checkpoint, SegmentInfo
from zbroker.core.log.cleaner import state as cleaner_state
from zbroker.core.log.damage import merge_ranges
from zbroker.core.log.derived_state import UNSAVED
from zbroker.core.log.files import Files
from zbroker.core.log.segment import CHUNK, DamagedRange, ScanCursor, read_leniently, scan, valid_header_at
from zbroker.core.log.torn_writes import has_unwritten_blocks
from zbroker.core.metadata.bootstrap import FOLDER as METADATA_FOLDER
from zbroker.protocol import first_batch

STAGED = ".migrated"
"""The suffix of a new file until it takes the place of the old one. The first release leaves such files alone."""
UNREAD = ".unread"

_NO_END = 1 << 62
_DAMAGE = b"\xff"
"""What stands for a damaged byte in a new segment: neither a batch nor a block that was not written."""


class _FirstCheckpoint(Checkpoint):
    """The first release's checkpoint. Its times are not used, and it has `unflushed` in the place of the id."""

    id: int = -1

    @property
    def unflushed(self) -> int:
        """The first release kept holes as damage. Those from this offset on were never known to be on disk."""
        return self.id


class _StagedFile:
    """A new file, written in large pieces."""

    def __init__(self, files: Files, path: str) -> None:
        self.size = 0
        self._files, self._path = files, path + STAGED
        self._pending = bytearray()

    def add(self, data: bytes) -> None:
        self._pending += data
        self.size += len(data)
        if len(self._pending) >= CHUNK:
            self._write()

    def finish(self) -> None:
        self._write()
        self._files.flush(self._path)

    def _write(self) -> None:
        pending, self._pending = self._pending, bytearray()
        self._files.write(self._path, self.size - len(pending), [pending])


def stage_file(files: Files, path: str, data: bytes) -> None:
    """Writes and flushes the small file that is to take a path's place."""
    staged = _StagedFile(files, path)
    staged.add(data)
    staged.finish()


class SegmentConverter:
    """Stages the segments of one log, and its checkpoint.

    Attributes:
        unread: how many bytes were torn or damaged.
    """

    def __init__(self, files: Files, folder: str, convert: Callable[[bytes], bytes]) -> None:
        """
        Args:
            convert: makes a new batch of an intact old one.
        """
        self.unread = 0
        self._files, self._folder, self._convert = files, folder, convert
        self._segments: list[SegmentInfo] = []
        self._damaged: list[tuple[int, int]] = []
        self._has_ended = False
        self._paths = dict(cleaner_state.segment_paths(files, folder))
        first = min(self._paths, default=0)
        old = self._old_checkpoint()
        self._start = first if old is None else old.start_offset
        self._reached = first if old is None else old.recovery_point
        """The log had reached this offset on disk."""
        self._torn_from = _NO_END if old is None else old.recovery_point
        """Holes before this offset are damage."""
        if old is not None and folder == METADATA_FOLDER and old.unflushed >= 0:
            # A node that found a hole in its metadata stopped, so that nothing behind the hole was acknowledged.
            self._reached = self._torn_from = old.unflushed
        if old is not None and not old.segments and max(self._paths, default=0) < self._start:
            self._paths = {}  # a crash interrupted a full truncation

    def _old_checkpoint(self) -> _FirstCheckpoint | None:
        state = cleaner_state.load(self._files, self._folder)
        if state is not None and state.restart_offset >= 0:
            self._paths = {}
            return _FirstCheckpoint(False, state.restart_offset, state.restart_offset, -1, -1, [], [])
        path = f"{self._folder}/{file_names.CHECKPOINT}"
        return durable_file.load_as(
            self._files, path, checkpoint.MAGIC, msgspec.msgpack.Decoder(_FirstCheckpoint).decode
        )

    def run(self) -> None:
        """Writes and flushes the new files.

        Raises:
            UnsupportedVersion: a batch is not of the first release.
        """
        bases = sorted(self._paths)
        while len(bases) > 1 and bases[1] <= self._start:
            del bases[0]  # retention had given it up
        cursor = ScanCursor(min([*bases[:1], self._start]), layout=first_batch)
        for base, limit in zip(bases, [*bases[1:], _NO_END], strict=False):
            if base > cursor.offset and not self._has_ended:
                self._has_ended = cursor.offset >= self._torn_from
                if not self._has_ended:
                    self._damaged.append((cursor.offset, base))
                    cursor.offset = base
            cursor.limit = limit
            self._convert_segment(base, cursor)
        end = max(cursor.offset, self._reached)
        if end > cursor.offset and self._segments:
            stage_file(self._files, file_names.path(self._folder, end, file_names.LOG), b"")
            self._segments.append(SegmentInfo(end, 0, -1, -1))
        damaged = merge_ranges([*self._damaged, (cursor.offset, end)], self._start)
        new = Checkpoint(False, self._start, end, 0 if end else -1, UNSAVED, self._segments, damaged)
        stage_file(self._files, f"{self._folder}/{file_names.CHECKPOINT}", new.encode())

    def _convert_segment(self, base: int, cursor: ScanCursor) -> None:
        files, path = self._files, self._paths[base]
        size, target = files.size(path), file_names.path(self._folder, base, file_names.LOG)
        unread = _StagedFile(files, target + UNREAD)
        if self._has_ended:
            self._set_aside(path, 0, size, unread)
        else:
            new, info = _StagedFile(files, target), SegmentInfo(base, 0, -1, -1)
            for found in scan(files, path, 0, size, cursor, payloads=True):
                if not isinstance(found, DamagedRange):
                    position, header = found
                    new.add(self._convert(files.read(path, position, header.size)))
                    info.last_run_time, info.max_timestamp = 0, max(info.max_timestamp, header.visible_max_timestamp)
                elif found.next_offset is None:
                    self._note_damaged_last_batch(path, found, cursor)
                    self._set_aside(path, found.position, size, unread)
                elif cursor.offset >= self._torn_from and has_unwritten_blocks(
                    files, path, found.position, found.until
                ):
                    self._has_ended = True
                    self._set_aside(path, found.position, size, unread)
                    break
                else:
                    self._damaged.append((found.first_offset, found.next_offset))
                    self._set_aside(path, found.position, found.until, unread)
                    new.add(_DAMAGE * min(found.until - found.position, CHUNK))
            new.finish()
            info.size = new.size
            self._segments.append(info)
        if unread.size:
            unread.finish()
            self.unread += unread.size

    def _note_damaged_last_batch(self, path: str, tail: DamagedRange, cursor: ScanCursor) -> None:
        """A last batch that was on disk as a whole keeps its offsets, although its payload is damaged since."""
        head = read_leniently(self._files, path, tail.position, first_batch.HEADER_SIZE)
        header = valid_header_at(head, 0, cursor, exact=True)
        if header is None or tail.position + header.size > tail.until:
            return
        if not has_unwritten_blocks(self._files, path, tail.position, tail.position + header.size):
            self._reached = max(self._reached, header.next_offset)
            self._torn_from = max(self._torn_from, header.next_offset)

    def _set_aside(self, path: str, position: int, until: int, unread: _StagedFile) -> None:
        for at in range(position, until, CHUNK):
            unread.add(read_leniently(self._files, path, at, min(CHUNK, until - at)))

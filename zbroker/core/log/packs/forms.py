"""Changes the form of a segment between plain (`N.log`) and packed (`N.pack`). Runs inside storage requests.

A sealed segment is packed to save disk (`PackWriter`, `exchange`). It is made plain again before it is truncated
(`unpack`), since a packed file never changes. At a start, `settle` chooses one form of each segment that has both.

Both directions take the same steps: write a temporary file, flush it, rename it, flush the folder, remove the old
file, and flush the folder again. So a crash leaves one form, or both forms with the same batches. The last flush keeps
the old file from coming back after the segment has changed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import cast

from zbroker.core.log import durable_file, file_names, os_errors, set_aside
from zbroker.core.log.checkpoint import Checkpoint
from zbroker.core.log.damage import damaged_error
from zbroker.core.log.file_names import LOG, PACK, packed_path
from zbroker.core.log.files import Files
from zbroker.core.log.packs.encoder import Slice
from zbroker.core.log.packs.file import HEAD_SIZE, Border, PackedFile, encode_head, encode_table, first_border
from zbroker.core.log.packs.view import remove_packed_form, view_of
from zbroker.core.log.segment import CHUNK, DamagedRange, ScanCursor, Segment, read_leniently, scan_file
from zbroker.core.log.storage import ReadFailed, watch_lookups, watch_reads
from zbroker.errors import LimitReached, StorageFailed


class PackWriter:
    """Writes the packed form of a sealed segment under a temporary name.

    `add` and `finish` raise `DiskFull`, `LimitReached` or `ReadFailed` if the disk fails. The log is not affected, but
    the writer must be discarded: a second flush could succeed without writing anything.
    """

    def __init__(self, folder: str, segment: Segment, suffix: str = PACK + file_names.TEMPORARY) -> None:
        self._path = file_names.path(folder, segment.base_offset, suffix)
        self.size = segment.size
        """The plain size that the finished file must have."""
        self._end_offset = segment.end_offset
        self._borders = [first_border(segment.base_offset)]

    @property
    def end(self) -> Border:
        """The border behind the blocks that are written."""
        return self._borders[-1]

    def add(self, files: Files, slices: Iterable[Slice]) -> None:
        """Writes the next slices, and flushes them, so that no large flush is left to delay the log's writers."""
        with self._raising_limits():
            if len(self._borders) == 1:
                durable_file.remove(files, self._path)
                files.write(self._path, 0, [bytes(HEAD_SIZE)])
            for each in slices:
                files.write(self._path, self.end.at, [each.data])
                self._borders += each.borders
            files.flush(self._path)

    def finish(self, files: Files) -> int:
        """Completes the file, flushes it, and reads it back. Returns its size.

        Raises:
            DataDamaged: the slices do not end where the segment does.
        """
        if (self.end.position, self.end.offset) != (self.size, self._end_offset):
            raise damaged_error(self._borders[0].offset, self._end_offset)
        head = encode_head(self.end)
        with self._raising_limits():
            files.write(self._path, self.end.at, [encode_table(self._borders), head])
            files.write(self._path, 0, [head])
            files.flush(self._path)
            written = PackedFile(files, self._path, files.size(self._path))
            if not written.has_whole_table() or any(None in written.read_bodies([one]) for one in written.blocks()):
                raise LimitReached(f"{self._path} does not read back as it was written; check the disk with `dmesg`")
        return written.stored_size

    def discard(self, files: Files) -> None:
        """Removes the temporary file, if possible. Otherwise the next writer or the next start does."""
        with contextlib.suppress(OSError):
            files.remove(self._path)

    @contextlib.contextmanager
    def _raising_limits(self) -> Iterator[None]:
        try:
            with os_errors.raising_limits(self._path):
                yield
        except OSError as error:
            failure = os_errors.describe_failure(error)
            raise LimitReached(f"writing {self._path} failed ({failure}); check the disk with `dmesg`") from error


def exchange(files: Files, folder: str, base: int) -> None:
    """Puts the file that a `PackWriter` has finished in the place of its segment.

    Raises:
        DiskFull, LimitReached: the plain file is still there, and counts. The call may be repeated.
        StorageFailed: a flush failed.
    """
    stored = view_of(files).stored
    path = file_names.path(folder, base, LOG)
    temporary = packed_path(path) + file_names.TEMPORARY
    with os_errors.raising_limits(path):
        if stored.size(temporary) >= 0:
            stored.rename(temporary, packed_path(path))
        elif stored.size(packed_path(path)) < 0:
            raise LimitReached(f"{temporary} has been removed, so the segment stays as it is")
        durable_file.remove_replaced(stored, path)


def unpack(files: Files, folder: str, base: int, keep: int) -> None:
    """Makes a segment a plain file, if it is packed, so that it can be cut to its first `keep` bytes.

    Bad blocks may be readable later. So if the disk fails to read bytes that stay, the packed file is set aside.

    Raises:
        DiskFull, LimitReached, ReadFailed: the segment's batches have not changed, and the call may be repeated.
        StorageFailed: a flush failed.
    """
    path = file_names.path(folder, base, LOG)
    with os_errors.raising_limits(path):
        if view_of(files).packed(path) is not None:
            temporary = file_names.path(folder, base, file_names.UNPACKING)
            try:
                has_bad_blocks = _write_plain(files, path, temporary, keep)
                durable_file.flush(files, folder, temporary)
                aside = set_aside.make_folder(files, folder, "unreadable") if has_bad_blocks else None
                files.rename(temporary, path)
            except (OSError, ReadFailed, StorageFailed):
                durable_file.remove(files, temporary)
                raise
            if aside is not None:
                _move_aside(files, packed_path(path), aside)
        remove_packed_form(files, path)


def _write_plain(files: Files, path: str, target: str, keep: int) -> bool:
    """Writes a whole segment to a new file. Returns whether a read has failed in the first `keep` bytes."""
    errors: list[OSError] = []
    watched = watch_reads(files, lambda _, error: errors.append(error))
    durable_file.remove(files, target)
    files.write(target, 0, [])
    for source, start, end in ((watched, 0, keep), (files, keep, files.size(path))):
        for position in range(start, end, CHUNK):
            files.write(target, position, [read_leniently(source, path, position, min(CHUNK, end - position))])
    return bool(errors)


def _move_aside(files: Files, path: str, aside: str) -> None:
    """Moves one form of a segment to a folder in `set_aside`, once the name of the other form is on disk."""
    folder, _, name = path.rpartition("/")
    durable_file.flush_folder(files, folder)
    files.rename(path, f"{aside}/{name}")
    files.flush_folder(aside)
    durable_file.flush_folder(files, folder)


# After a crash ---


def settle(files: Files, folder: str, checkpoint: Checkpoint | None) -> tuple[set[int], list[str]]:
    """Leaves one form of each segment, and no unfinished file.

    Returns:
        The base offsets of the packed segments, and the folder's stored names.
    """
    stored = watch_lookups(view_of(files).stored, optional=None)
    listing = stored.list(folder)
    plain = set(file_names.offsets(listing, LOG))
    packed = set(file_names.offsets(listing, PACK))
    unfinished = file_names.offsets(listing, PACK + file_names.TEMPORARY)
    if not (unfinished or plain & packed or file_names.offsets(listing, file_names.UNPACKING)):
        return packed, listing
    sealed = {} if checkpoint is None else {each.base_offset: each for each in checkpoint.restore_segments()[:-1]}
    for base in unfinished:
        if base in sealed and base not in plain | packed and _adopt(files, folder, sealed[base]):
            packed.add(base)
    for suffix in (PACK + file_names.TEMPORARY, file_names.UNPACKING):
        for base in file_names.offsets(listing, suffix):
            durable_file.remove(files, file_names.path(folder, base, suffix))
    for base in sorted(plain & packed):
        next_base = min((other for other in plain | packed if other > base), default=None)
        kept, other, is_redundant = _choose_form(files, folder, base, sealed.get(base), next_base)
        if file_names.FSYNC_FAILED in listing:
            set_aside.rewrite(files, kept, files.size(kept))  # its name may be only in the cache
        else:
            durable_file.flush(files, folder, kept)
        if is_redundant:
            durable_file.remove_replaced(view_of(files).stored, other)
        else:
            _move_aside(files, other, set_aside.make_folder(files, folder, "start"))
        if kept.endswith(LOG):
            packed.remove(base)
    return packed, stored.list(folder)


def _adopt(files: Files, folder: str, segment: Segment) -> bool:
    """Lets a temporary packed file take the place of its missing segment, if it is whole. Returns whether it did.

    A card that stores its writes in any order may keep an exchange's removal, and lose its renaming.
    """
    view = view_of(files)
    path = file_names.path(folder, segment.base_offset, PACK)
    temporary = path + file_names.TEMPORARY
    form = _Form(cast("Files", _OnlyPacked(view.stored, temporary)), temporary, segment.base_offset)
    if not (form.matches(segment) or form.errors):  # a file that fails to read may be whole
        return False
    view.rename(temporary, path)
    durable_file.flush_folder(files, folder)
    return True


def _choose_form(
    files: Files, folder: str, base: int, known: Segment | None, next_base: int | None
) -> tuple[str, str, bool]:
    """Returns the path of the form that stays, the other path, and whether nothing is lost with the other form.

    After a crash, the forms are equal. They differ after damage, or if a data folder was copied over an older copy.

    Args:
        known: the segment, if the checkpoint names it as sealed.
    """
    view = view_of(files)
    path = file_names.path(folder, base, LOG)
    plain = _Form(view.stored, path, base)
    packed = _Form(cast("Files", _OnlyPacked(view.stored, packed_path(path))), packed_path(path), base)
    for kept, other in ((plain, packed), (packed, plain)):
        if known is not None and kept.matches(known):
            return kept.path, other.path, True
    kept, other = (packed, plain) if not plain.ends_at(next_base) and packed.ends_at(next_base) else (plain, packed)
    is_redundant = kept.has_batches_of(other) and not other.errors
    for form in (plain, packed):
        if form.errors:
            view.on_read_error(form.path, form.errors[0])
    return kept.path, other.path, is_redundant


class _OnlyPacked:
    """Reads a segment from its packed file, although the plain file exists."""

    def __init__(self, stored: Files, path: str) -> None:
        self._file = PackedFile(stored, path, stored.size(path))

    def size(self, _path: str) -> int:
        return self._file.stored_size if self._file.is_unreadable else self._file.size

    def read(self, _path: str, position: int, length: int) -> bytes:
        return self._file.read(position, length)


class _Form:
    """One of a segment's two files."""

    def __init__(self, files: Files, path: str, base: int) -> None:
        self.path = path
        self.errors: list[OSError] = []
        self._files = watch_reads(files, lambda _, error: self.errors.append(error))
        self._base = base

    @cached_property
    def _end(self) -> ScanCursor | None:
        """The cursor behind the last batch; None if the file has damage."""
        cursor = ScanCursor(self._base)
        batches = scan_file(self._files, self.path, 0, cursor, payloads=True)
        return None if any(isinstance(found, DamagedRange) for found in batches) else cursor

    def ends_at(self, offset: int | None) -> bool:
        """Returns whether the file has no damage, and ends at an offset."""
        return self._end is not None and self._end.offset == offset

    def matches(self, segment: Segment) -> bool:
        """Returns whether the file has no damage, and has a segment's size, end offset and last run time."""
        if self._files.size(self.path) != segment.size or self._end is None:
            return False
        return (self._end.offset, self._end.run_time) == (segment.end_offset, segment.last_run_time)

    def has_batches_of(self, other: _Form) -> bool:
        """Returns whether the file has every intact batch of the other file."""
        own = self._iter_checks()
        return all(check in own for check in other._iter_checks())  # each search goes on where the last has ended

    def _iter_checks(self) -> Iterator[tuple[int, int, int]]:
        for found in scan_file(self._files, self.path, 0, ScanCursor(self._base), payloads=True):
            if not isinstance(found, DamagedRange):
                yield found[1].base_offset, found[1].crc, found[1].header_crc

"""Implements the log's `Files` interface on real files. The simulator has another implementation, in memory.

A limited number of files stay open between requests, and the one that was unused longest is closed first. All calls are
thread-safe: a file is closed only once no thread uses it.

On a full disk, a node must still write the small files that it needs to vote and to delete records. Such a write may
use the *reserve*, a file that is shrunk to free space. If that does not help, it may use a *spare*: a file whose blocks
were allocated in advance, and which is renamed into place. New records of topics use neither, but those of the metadata
log may. `_may_use_reserve` and `_may_use_spares` decide by the file's name.
"""

from __future__ import annotations

import errno
import os
import shutil
import threading
from collections import OrderedDict
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from zbroker.base.system import files as system
from zbroker.base.system.flush import flush, flush_folder
from zbroker.core.log import cut_off, file_names, set_aside
from zbroker.core.log.journal import frames
from zbroker.core.metadata.bootstrap import FOLDER as METADATA_FOLDER
from zbroker.node.disk.disk_reserve import FULL, DiskReserve
from zbroker.node.disk.file_system_flush import FileSystemFlush
from zbroker.node.limits import descriptors
from zbroker.protocol.batch import Buffer

_FEW_BUFFERS = 16
"""Every system takes so many buffers in one call."""
_JOIN_BELOW = 4096
"""Many buffers with fewer bytes than this on average are joined before they are written."""
_IN_METADATA = f"{METADATA_FOLDER}/"
_COMPACTED = file_names.LOG + file_names.TEMPORARY
"""Files that compaction writes. They may take half of the disk reserve, since compaction frees space in the end. The
other half is left for small files."""
_PACKED = file_names.PACK + file_names.TEMPORARY
"""Files that packing writes. They take the reserve for packing, and then as much as compaction may."""
_TIME_MAP = file_names.TIMES + file_names.TEMPORARY
_WITHOUT_SPARES = (
    _COMPACTED, _PACKED, file_names.UNPACKING, file_names.REWRITTEN, _TIME_MAP, file_names.INDEX + file_names.TEMPORARY,
)  # fmt: skip
_WITHOUT_RESERVE = (f"{cut_off.FOLDER}/", frames.PATH)
_READ, _WRITE = os.O_RDONLY, os.O_RDWR | os.O_CREAT


class _OpenFile:
    """An open file. `users` counts the calls that use it; if `closing` is set, the last of them closes the file."""

    __slots__ = ("closing", "fd", "flush_error", "flush_lock", "users", "writable")

    def __init__(self, fd: int, writable: bool) -> None:
        self.fd = fd
        self.writable = writable
        self.users = 1
        self.closing = False
        self.flush_lock = threading.Lock()
        self.flush_error: OSError | None = None

    def flush_segment(self) -> None:
        """Flushes the file, and fails if an earlier flush has failed.

        A log's write and its checkpoint may flush a segment at the same time. The system reports a lost page to only
        one of them, and the other would take the page for flushed.
        """
        with self.flush_lock:
            if self.flush_error is not None:
                raise self.flush_error
            try:
                flush(self.fd, data_only=True)
            except OSError as error:
                self.flush_error = error
                raise


class RealFiles:
    """The files of a data folder, as `zbroker.core.log.storage.Files`.

    Args:
        root: the data folder, which must exist.
        descriptors: the most files that stay open between calls.
        reserve: disk space for everything but new records (see `disk_reserve`).
        file_system: flushes many files at once.
        pack_reserve: further space for the segment that is being packed.
    """

    def __init__(
        self,
        root: str | os.PathLike[str],
        descriptors: int = 256,
        reserve: DiskReserve | None = None,
        file_system: FileSystemFlush | None = None,
        pack_reserve: DiskReserve | None = None,
    ) -> None:
        self._root = os.fspath(root)
        self._reserve = reserve
        self._pack_reserve = pack_reserve
        self._file_system = file_system
        self._limit = descriptors
        self._lock = threading.Lock()
        self._open_files: OrderedDict[str, _OpenFile] = OrderedDict()
        self._renames = 0

    def list(self, folder: str) -> list[str]:
        """The names in a folder, sorted."""
        try:
            return sorted(os.listdir(self._path(folder)))
        except FileNotFoundError:
            return []

    def size(self, path: str) -> int:
        """A file's size in bytes, or -1 if there is no such file."""
        try:
            return os.stat(self._path(path)).st_size
        except FileNotFoundError:
            return -1

    def free_space(self) -> int:
        """Returns how many more bytes this user may write to the disk."""
        return shutil.disk_usage(self._root).free

    def read(self, path: str, position: int, length: int) -> bytes:
        """Reads `length` bytes, or fewer at the end of the file."""
        file = self._acquire(path, writable=False)
        try:
            data = system.pread(file.fd, length, position)
            if len(data) == length or not data:
                return data
            parts = [data]
            got = len(data)
            while got < length and (more := system.pread(file.fd, length - got, position + got)):
                parts.append(more)
                got += len(more)
            return b"".join(parts)
        finally:
            self._release(file)

    def write(self, path: str, position: int, buffers: Sequence[Buffer]) -> None:
        """Writes all buffers one after the other, in as few system calls as possible."""
        if self._reserve is not None and (not buffers or _may_use_reserve(path)):
            self._write_with_reserve(self._reserve, path, position, buffers)
        else:
            self._write(path, position, buffers)

    def write_back(self, path: str, position: int, data: Buffer) -> None:
        """Writes acknowledged records again, with up to half of the disk reserve."""
        if self._reserve is None:
            self._write(path, position, [data])
        else:
            self._reserve.run(lambda: self._write(path, position, [data]), self._reserve.size // 2)

    def _write_with_reserve(self, reserve: DiskReserve, path: str, position: int, buffers: Sequence[Buffer]) -> None:
        is_segment = path.endswith(file_names.LOG)
        if reserve.is_used_up and is_segment and buffers and not any(map(any, buffers)):
            # The log goes on without unused space. Trimming it later would free all blocks that a spare has left.
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        keep = reserve.size // 2 if path.endswith((_COMPACTED, _PACKED)) else 0
        write = partial(self._write, path, position, buffers)
        if self._pack_reserve is not None and path.endswith(_PACKED) and not path.startswith(set_aside.FOLDER):
            write = partial(self._pack_reserve.run, write)
        try:
            reserve.run(write, keep)
        except OSError as error:
            if error.errno not in FULL or not buffers or not _may_use_spares(path):
                raise
            file = Path(self._path(path))
            data = b"".join(buffers)
            is_metadata = path.startswith(_IN_METADATA)
            try:
                if not reserve.spares.write(file, position, data, may_be_large=is_metadata, will_grow=is_segment):
                    raise
            finally:
                self._close_below(path)

    def _write(self, path: str, position: int, buffers: Sequence[Buffer]) -> None:
        file = self._acquire(path, writable=True)
        try:
            for group in (buffers,) if len(buffers) <= _FEW_BUFFERS else _groups(buffers):
                position += _write_whole(file.fd, position, group)
        finally:
            self._release(file)

    def flush(self, path: str) -> None:
        """Flushes a file's content and size to disk."""
        file = self._acquire(path, writable=True, create=False)
        try:
            if path.endswith(file_names.LOG) and not path.startswith(set_aside.FOLDER):
                file.flush_segment()
            else:
                flush(file.fd, data_only=True)
        finally:
            self._release(file)

    def flush_folder(self, folder: str) -> None:
        """Flushes a folder's list of names to disk."""
        descriptors.with_reserve(lambda: flush_folder(self._path(folder)))

    def flush_together(self, paths: Sequence[str]) -> bool:
        """Tries to flush files and folders with one flush. Returns False if the caller has to flush each."""
        return self._file_system is not None and self._file_system.flush([self._path(path) for path in paths])

    def truncate(self, path: str, length: int) -> None:
        """Cuts the file to `length` bytes, or extends it with zeros."""
        file = self._acquire(path, writable=True, create=False)
        try:
            if os.fstat(file.fd).st_size != length:  # else it would only free the blocks that a spare has left
                os.ftruncate(file.fd, length)
        finally:
            self._release(file)

    def rename(self, old: str, new: str) -> None:
        """Renames a file or folder. A file that has the new name is replaced atomically."""

        def close_files() -> None:
            self._close_below(old)
            self._close_below(new)

        # Another thread may still be reading a segment or an index, so these never become spares.
        if self._reserve is not None and self._reserve.spares.are_in_use and not old.endswith(_WITHOUT_SPARES):
            self._reserve.spares.replace(Path(self._path(old)), Path(self._path(new)))
        else:
            system.change_names(lambda: system.rename(self._path(old), self._path(new)), close_files)
        close_files()

    def remove(self, path: str) -> None:
        """Removes a file."""
        self._close_below(path)  # else the last close frees a large file's blocks, under the lock that writers need
        system.change_names(lambda: os.unlink(self._path(path)), lambda: self._close_below(path))
        self._close_below(path)

    def make_folder(self, folder: str) -> None:
        """Creates a folder and its parent folders."""
        try:
            os.makedirs(self._path(folder), exist_ok=True)
        except OSError as error:
            if error.errno not in FULL or self._reserve is None or not folder.startswith(set_aside.FOLDER):
                raise
            if not self._reserve.spares.make_folder(Path(self._path(folder))):
                raise

    def remove_empty_folder(self, folder: str) -> None:
        """Removes a folder, and fails if anything is in it."""
        os.rmdir(self._path(folder))

    def remove_folder(self, folder: str) -> None:
        """Removes a folder and everything in it."""
        self._close_below(folder)
        path = self._path(folder)
        while True:
            try:
                system.change_names(lambda: shutil.rmtree(path), lambda: self._close_below(folder))
            except FileNotFoundError:
                # Another thread is removing a folder inside this one. The next try removes the rest.
                if os.path.lexists(path):
                    continue
            return

    def close(self) -> None:
        """Closes all open files. Later calls open them again."""
        with self._lock:
            for path in list(self._open_files):
                self._close_one(path)

    # Descriptors ---

    def _path(self, path: str) -> str:
        return f"{self._root}/{path}" if path else self._root

    def _acquire(self, path: str, *, writable: bool, create: bool = True) -> _OpenFile:
        """Opens the file, or takes the open one, and counts the caller as a user. `_release` must follow."""
        with self._lock:
            file = self._open_files.get(path)
            if file is not None and (file.writable or not writable):
                file.users += 1
                self._open_files.move_to_end(path)
                return file
            renames = self._renames
        flags = _READ if not writable else _WRITE if create else _WRITE & ~os.O_CREAT
        file = _OpenFile(_open(self._path(path), flags), writable)
        with self._lock:
            other = self._open_files.get(path)
            if renames != self._renames or (other is not None and other.writable):
                file.closing = True  # not kept: the name may mean another file by now, or another thread was faster
                return file
            if other is not None:
                self._close_one(path)
            self._open_files[path] = file
            while len(self._open_files) > self._limit:
                self._close_one(next(iter(self._open_files)))
        return file

    def _release(self, file: _OpenFile) -> None:
        with self._lock:
            file.users -= 1
            last = file.closing and not file.users
        if last:  # outside the lock: closing a large file that was removed takes time
            os.close(file.fd)

    def _close_below(self, path: str) -> None:
        """Closes the open files with this name or below it, since the name now means another file."""
        below = path + "/"
        with self._lock:
            self._renames += 1
            for name in [name for name in self._open_files if name == path or name.startswith(below)]:
                self._close_one(name)

    def _close_one(self, path: str) -> None:
        file = self._open_files.pop(path)
        file.closing = True
        if not file.users:
            os.close(file.fd)


def _open(path: str, flags: int) -> int:
    """Opens a file, even if client connections have taken all descriptors but the reserve."""
    return descriptors.with_reserve(lambda: system.open_file(path, flags, 0o644))


def _groups(buffers: Sequence[Buffer]) -> list[Sequence[Buffer]]:
    """Groups many buffers for one system call each. Small buffers are joined into one."""
    count = len(buffers)
    if sum(map(len, buffers)) < count * _JOIN_BELOW:
        return [[b"".join(buffers)]]
    return [buffers[at : at + system.IOV_MAX] for at in range(0, count, system.IOV_MAX)]


def _may_use_reserve(path: str) -> bool:
    """Whether a write to this file may use the disk reserve: not new records, cut tails, time maps or the probe."""
    if path.endswith(file_names.LOG) and not path.startswith(_IN_METADATA):
        return False
    if path.endswith((file_names.PROBE, file_names.UNPACKING, file_names.REWRITTEN, _TIME_MAP)):
        return False
    return not path.startswith(_WITHOUT_RESERVE) and f"{file_names.KEPT_TAIL}/" not in path


def _may_use_spares(path: str) -> bool:
    """Returns whether a file may take a spare. A copy for `set_aside` may, since its log stays closed without it."""
    return path.startswith(f"{set_aside.FOLDER}/") or not path.endswith(_WITHOUT_SPARES)


def _write_whole(fd: int, position: int, buffers: Sequence[Buffer]) -> int:
    """Writes all buffers, even if the system writes only a part at a time. Returns their size."""
    total = len(buffers[0]) if len(buffers) == 1 else sum(map(len, buffers))
    if not total:
        return 0
    done = system.pwritev(fd, buffers, position)
    if done < total:
        rest = memoryview(b"".join(buffers))
        while done < total:
            done += system.pwrite(fd, rest[done:], position + done)
    return total

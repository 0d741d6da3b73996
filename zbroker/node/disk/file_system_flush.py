"""Flushes many files at once by Linux's `syncfs`, where that is as safe as an `fsync` of each, and quicker.

With thousands of partitions, many small files need a flush at the same time, and each `fsync` waits for the disk.
`syncfs` flushes the whole file system in one call. It is *trusted* only on known kernels and file systems, and no
longer after its first error. Whenever it is not trusted, or takes too long, the caller flushes each file itself.
"""

from __future__ import annotations

import ctypes
import os
import re
import threading
from collections.abc import Sequence
from pathlib import Path

from zbroker.base.system.files import HAS_SYNCFS, open_file

FILES_MIN = 4
"""The fewest files that are worth it."""
WAIT_S = 0.25
WAIT_A_FILE_S = 0.02
WAIT_MAX_S = 2.0
"""How long `syncfs` is waited for. It writes other programs' files, too, and these may be large."""
ROOM_MIN = 16 << 20
"""The free bytes that saving many small files at once requires. A full disk has only a few spare files."""
KERNEL_MIN = (5, 17)
"""Older kernels hide some errors from `syncfs`."""
FILE_SYSTEMS = ("ext4", "xfs", "btrfs", "f2fs")
"""On others, such as FUSE and network file systems, `syncfs` may do less than `fsync`."""


class FileSystemFlush:
    """Flushes the file system of one folder. Thread-safe.

    Create it before the first write: `syncfs` reports the errors since its descriptor was opened.
    """

    def __init__(self, folder: Path) -> None:
        self._lock = threading.Lock()
        self._fd = open_file(folder, os.O_RDONLY)
        self._device = os.fstat(self._fd).st_dev
        self._thread: threading.Thread | None = None
        self.is_trusted = HAS_SYNCFS and _is_supported(self._fd)

    def close(self) -> None:
        """Closes the descriptor."""
        fd = self._fd
        self._fd = -1  # an overdue flush must not use another file with this number
        os.close(fd)

    def has_room(self) -> bool:
        """Returns whether the file system has room for many small files."""
        try:
            disk = os.fstatvfs(self._fd)
        except OSError:
            return False
        return disk.f_bavail * disk.f_frsize >= ROOM_MIN

    def flush(self, paths: Sequence[str]) -> bool:
        """Returns True if these files and folders are on disk now, and False if the caller has to flush each."""
        if len(paths) < FILES_MIN or not self.is_trusted:
            return False
        try:
            if any(os.stat(path).st_dev != self._device for path in paths):
                return False
        except OSError:
            return False
        with self._lock:
            return self._flush_within(min(WAIT_S + WAIT_A_FILE_S * len(paths), WAIT_MAX_S))

    def _flush_within(self, seconds: float) -> bool:
        if self._thread is not None and self._thread.is_alive():
            return False
        self._thread = threading.Thread(target=self._flush_all, name="storage-syncfs", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # the system allows no more threads
            return False
        self._thread.join(seconds)
        return not self._thread.is_alive() and self.is_trusted

    def _flush_all(self) -> None:
        try:
            syncfs(self._fd)
            # `syncfs` succeeds on a file system that an error has made read-only, and its last writes may come after
            # its flush of the disk's cache.
            os.fsync(self._fd)
        except Exception:
            # The error is reported once, and may be of any file. From now on only a file's own flush can tell.
            self.is_trusted = False


def syncfs(fd: int) -> None:
    """Flushes the file system of an open file."""
    if ctypes.CDLL(None, use_errno=True).syncfs(fd):
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))


def _is_supported(fd: int) -> bool:
    version = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    if version < KERNEL_MIN:
        return False
    try:
        mount = re.search(rb"mnt_id:\s+(\d+)", Path(f"/proc/self/fdinfo/{fd}").read_bytes())
        mounts = Path("/proc/self/mountinfo").read_bytes()
    except OSError:
        return False
    types = dict(re.findall(rb"(?m)^(\d+) .*? - (\S+)", mounts))
    return mount is not None and os.fsdecode(types.get(mount[1], b"")) in FILE_SYSTEMS

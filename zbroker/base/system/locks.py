"""Locks on files, which keep other processes out. They never wait, and they end when the file is closed.

Each function raises `BlockingIOError` if another holds the lock, and another `OSError` if the file system has no locks.
"""

from __future__ import annotations

import contextlib
import errno
import os
import sys
from pathlib import Path
from typing import BinaryIO

if sys.platform == "win32":
    import msvcrt

    _LOCKED_BYTE = 1 << 30
    """Others cannot even read locked bytes here. So a file is locked at a byte far beyond its contents."""

    def lock_file(descriptor: int) -> None:
        """Locks an open file. Others can still read it."""
        lock_range(descriptor, _LOCKED_BYTE, 1)

    def lock_range(descriptor: int, start: int, length: int) -> None:
        """Locks some bytes of an open file, which may lie beyond its end."""
        try:
            _change_lock(descriptor, msvcrt.LK_NBLCK, start, length)
        except PermissionError:
            raise BlockingIOError(errno.EAGAIN, "the file is locked") from None

    def unlock_range(descriptor: int, start: int, length: int) -> None:
        """Ends a lock that `lock_range` took with the same numbers."""
        _change_lock(descriptor, msvcrt.LK_UNLCK, start, length)

    def remove_locked_file(descriptor: int, path: Path) -> None:
        """Closes a locked file, and removes it unless another program has opened it."""
        os.close(descriptor)
        with contextlib.suppress(OSError):
            path.unlink()

    def _change_lock(descriptor: int, mode: int, start: int, length: int) -> None:
        position = os.lseek(descriptor, 0, os.SEEK_CUR)
        os.lseek(descriptor, start, os.SEEK_SET)
        try:
            msvcrt.locking(descriptor, mode, length)
        finally:
            os.lseek(descriptor, position, os.SEEK_SET)

else:
    import fcntl

    def lock_file(descriptor: int) -> None:
        """Locks an open file. Others can still read it."""
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def lock_range(descriptor: int, start: int, length: int) -> None:
        """Locks some bytes of an open file, which may lie beyond its end. It need not keep out this process itself."""
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, length, start)

    def unlock_range(descriptor: int, start: int, length: int) -> None:
        """Ends a lock that `lock_range` took with the same numbers."""
        fcntl.lockf(descriptor, fcntl.LOCK_UN, length, start)

    def remove_locked_file(descriptor: int, path: Path) -> None:
        """Removes a locked file if possible, and closes it. Whoever locks it next has to check that it still exists."""
        with contextlib.suppress(OSError):
            path.unlink()
        os.close(descriptor)


def create_locked(path: Path) -> BinaryIO:
    """Returns a new file that is locked from the moment that it has its name, if the file system has locks."""
    unseen = path if sys.platform == "win32" else path.with_name(f"new {path.name}")  # Windows renames no open file
    with contextlib.ExitStack() as stack:
        file = stack.enter_context(open(unseen, "wb"))
        with contextlib.suppress(OSError):
            lock_file(file.fileno())
        if unseen != path:
            unseen.rename(path)
        stack.pop_all()
    return file

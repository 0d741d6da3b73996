"""Allocates a file's blocks in advance, so that other files cannot take that room on the disk."""

from __future__ import annotations

import errno
import os
import sys

_BLOCK_BYTES = 512
"""The unit of `st_blocks`."""
_WRITE_BYTES = 1 << 20


def allocate(descriptor: int, size: int) -> None:
    """Makes a file occupy so many bytes of its disk, if possible without writing them. Its contents may be lost."""
    if sys.platform == "win32":
        os.ftruncate(descriptor, size)  # only here does this allocate; elsewhere it leaves a hole
    elif not _fallocate(descriptor, size):
        if os.fstat(descriptor).st_blocks * _BLOCK_BYTES < os.fstat(descriptor).st_size:  # it has holes
            os.ftruncate(descriptor, 0)
        _fill(descriptor, size)


def _fallocate(descriptor: int, size: int) -> bool:
    """Allocates without writing. Returns False if the system cannot, as macOS, or the file system."""
    if not hasattr(os, "posix_fallocate"):
        return False
    try:
        os.posix_fallocate(descriptor, 0, size)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP):
            raise
        return False
    return True


def _fill(descriptor: int, size: int) -> None:
    """Appends random bytes up to a size. A file system that compresses would take no room for zeros."""
    end = os.lseek(descriptor, 0, os.SEEK_END)
    while end < size:
        end += os.write(descriptor, os.urandom(min(size - end, _WRITE_BYTES)))

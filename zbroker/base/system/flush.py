"""Flushes files and folders to the disk itself, not only to its cache."""

from __future__ import annotations

import errno
import os
import sys
from pathlib import Path
from typing import BinaryIO

_NOT_SUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)
"""What a file system without F_FULLFSYNC answers, such as a network share."""


def flush(fd: int, *, data_only: bool = False) -> None:
    """Flushes an open file or folder. `data_only`: a file's content and size are enough, without its times."""
    if sys.platform == "darwin":
        import fcntl

        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)  # fsync leaves data in the disk's cache there
        except OSError as error:
            if error.errno not in _NOT_SUPPORTED:
                raise  # an fsync that succeeds now would hide that data were lost
            os.fsync(fd)
    elif data_only and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        os.fsync(fd)


def write_durably(file: BinaryIO, content: bytes) -> None:
    """Writes to an open file, and flushes it."""
    file.write(content)
    file.flush()
    flush(file.fileno())


def flush_folder(folder: str | Path) -> None:
    """Flushes a folder's list of names. Windows has no documented call for that, so nothing is done there."""
    if sys.platform == "win32":
        return
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        flush(descriptor)
    finally:
        os.close(descriptor)

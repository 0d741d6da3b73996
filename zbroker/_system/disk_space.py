"""Takes room on a disk in advance."""

from __future__ import annotations

import errno
import os


def allocate(descriptor: int, size: int) -> None:
    """Makes a file occupy so many bytes of its disk, if possible without writing them."""
    if hasattr(os, "posix_fallocate"):
        try:
            return os.posix_fallocate(descriptor, 0, size)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP):
                raise
    return os.ftruncate(descriptor, size)  # this allocates on Windows

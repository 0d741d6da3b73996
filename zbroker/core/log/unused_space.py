"""Unused space: zeros at the end of the active segment's file, which later batches overwrite.

Flushing a file that has grown also commits the file system's journal, which writes about 12 KiB and takes a second trip
to the disk. An overwrite needs neither. So a log whose flushes are small fills some space ahead of its batches. It has
to write the zeros: the first write into space from `fallocate` changes the file's metadata, too. File systems that
never overwrite in place, such as Btrfs and ZFS, gain nothing from unused space.

Unused space is no part of the segment, and only a log that is open, or was not closed, has any: it is trimmed when the
segment is rolled, truncated, closed or recovered. It ends at a multiple of `PAGE`. Zeros that end elsewhere are a torn
write or damage.
"""

from __future__ import annotations

import errno

from zbroker.core.log import durable_file, os_errors
from zbroker.core.log.files import Files

PAGE = 4096
"""Bytes in a page of a file system's cache."""
SMALL_FLUSH_MAX = 8 << 10
"""Most bytes of a flush that gains from filling. Filled space is written twice, which costs more than it saves then."""
FILL_MAX = 64 << 10
"""Unused space is as large as the segment, up to this, and the rest of a page, which the file takes anyway."""

_EMPTY_PAGE = bytes(PAGE)


def size_to_fill(size: int) -> int:
    """Returns the size of a file with a segment of `size` bytes and new unused space.

    >>> size_to_fill(200), size_to_fill(40_000), size_to_fill(1 << 20) - (1 << 20)
    (4096, 81920, 65536)
    """
    return round_up_to_page(size + min(size, FILL_MAX))


def round_up_to_page(position: int) -> int:
    """Returns the first multiple of `PAGE` that is not below a position."""
    return -(-position // PAGE) * PAGE


def fill(files: Files, path: str, position: int, until: int) -> None:
    """Writes zeros behind a segment that ends at `position`. If they do not fit, the file ends with the segment.

    Raises:
        OSError: the disk has failed.
    """
    try:
        files.write(path, position, [bytes(until - position)])
    except OSError as error:
        if not os_errors.is_limit(error):
            raise
        give_back(files, path, position)


def give_back(files: Files, path: str, position: int) -> bool:
    """Cuts off the zeros behind a position, without a flush. Returns False if a limit keeps them, which does no harm.

    A copy-on-write file system that is full may refuse to shorten a file.
    """
    try:
        files.truncate(path, position)
    except OSError as error:
        if not os_errors.is_limit(error):
            raise
        return False
    return True


def trim(files: Files, folder: str, path: str, size: int) -> None:
    """Cuts a file to its segment's size, and flushes that.

    Raises:
        DiskFull, LimitReached: another try may succeed.
        StorageFailed: the disk has failed.
    """
    try:
        if files.size(path) > size:  # a file that has lost its end must not be made to look whole
            files.truncate(path, size)
    except OSError as error:
        if os_errors.is_limit(error):
            raise os_errors.limit_error(path, error) from error
        raise durable_file.mark_flush_failure(files, folder, f"trimming {path}", error) from error
    durable_file.flush_or_refuse(files, folder, path)


def find(files: Files, path: str, size: int) -> int:
    """Returns the position from which a file of `size` bytes may be unused space; `size` if it has none.

    Only zeros follow that position. The first of them may still be the end of a batch.
    """
    if size % PAGE:
        return size
    for position in range(size - PAGE, -1, -PAGE):
        try:
            page = files.read(path, position, PAGE)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return position + PAGE  # a bad block may have held batches
        if page != _EMPTY_PAGE:
            return position + len(page.rstrip(b"\0"))
    return 0

"""Segment files without the unused space that a log may have behind its batches while it is open, or after a kill."""

from __future__ import annotations

from pathlib import Path

from zbroker.core.log import file_names
from zbroker.core.log.segment import DamagedRange, ScanCursor, scan_file
from zbroker.node.disk.files import RealFiles


def used_size(files, path):
    """Returns the size of a segment's file without unused space."""
    size = 0
    for found in scan_file(files, path, 0, ScanCursor(_base_offset(path)), payloads=False):
        size = found.until if isinstance(found, DamagedRange) else found[0] + found[1].size
    return size


def used_bytes(files, path):
    """Returns a segment's file without unused space."""
    return files.read(path, 0, used_size(files, path))


def used_size_of_file(file: Path):
    """Returns `used_size` for a real file."""
    files = RealFiles(file.parent)
    try:
        return used_size(files, file.name)
    finally:
        files.close()


def fill_up(disk, room=0):
    """Leaves a simulated disk `room` bytes and no unused space, as if it had been too full for filling any."""
    for path in _segments(disk, ""):
        size = used_size(disk, path)
        if size < disk.size(path):
            disk._file(path).change((size, None))
    disk.free_bytes = disk.used + room


def _segments(disk, folder):
    for name in disk.list(folder):
        path = f"{folder}/{name}".lstrip("/")
        if _base_offset(path) is not None:
            yield path
        else:
            yield from _segments(disk, path)


def _base_offset(path):
    return file_names.offset_of(path.rpartition("/")[2], file_names.LOG)

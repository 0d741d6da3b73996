"""Copies bytes of a segment to another file, before they are cut off their log or their file is replaced.

What a truncation discards may be needed later, so `set_aside`, `cut_off` and `kept_tails` save it first. `copy_part`
makes a segment file of its own, named after its first offset, so that the code that reads logs can read it too. The
file gets its name only once it is flushed, so a crash leaves no half copy under that name. Damaged bytes are copied as
well. The module never changes the original segment.
"""

from __future__ import annotations

from typing import NamedTuple

from zbroker.core.log import durable_file, file_names
from zbroker.core.log.files import Files
from zbroker.core.log.packs.view import view_of
from zbroker.core.log.segment import CHUNK, DamagedRange, ScanCursor, Segment, read_leniently, scan
from zbroker.core.log.storage import ReadFailed


class SegmentPart(NamedTuple):
    """The bytes of a segment's file from `start` to `end`. A batch with `base_offset` belongs at `start`."""

    path: str
    base_offset: int
    start: int
    end: int

    @property
    def size(self) -> int:
        """The number of bytes."""
        return self.end - self.start


def whole_segment(folder: str, base_offset: int, size: int) -> SegmentPart:
    """Returns the part that is a whole segment."""
    return SegmentPart(file_names.path(folder, base_offset, file_names.LOG), base_offset, 0, size)


def parts_beyond(files: Files, folder: str, segments: list[Segment], offset: int) -> list[SegmentPart]:
    """Returns the parts of segments that may have offsets from the given one on, damaged bytes included."""
    whole = (whole_segment(folder, segment.base_offset, segment.size) for segment in segments)
    parts = (_part_beyond(files, each, offset) for each in whole if files.size(each.path) > 0)
    return [part for part in parts if part is not None]


def uncopied_parts(files: Files, parts: list[SegmentPart], folder: str) -> list[SegmentPart]:
    """Returns the parts that a folder lacks, and flushes the names of the parts that it has from before a crash."""
    missing = [
        part for part in parts if files.size(file_names.path(folder, part.base_offset, file_names.LOG)) < part.size
    ]
    if len(missing) < len(parts):
        flush_names(files, folder)
    return missing


def _part_beyond(files: Files, whole: SegmentPart, offset: int) -> SegmentPart | None:
    for found in scan(files, whole.path, 0, whole.end, ScanCursor(whole.base_offset), payloads=False):
        if isinstance(found, DamagedRange):
            if found.next_offset is None or found.next_offset > offset:
                return whole._replace(base_offset=found.first_offset, start=found.position)
        elif found[1].next_offset > offset:
            return whole._replace(base_offset=found[1].base_offset, start=found[0])
    return None


def log_name(log_folder: str) -> str:
    """Returns what stands for a log in the names of its copies.

    >>> log_name("topics/c0ffee/2"), log_name("metadata")
    ('c0ffee-2', 'metadata')
    """
    return "-".join(log_folder.split("/")[-2:])


def copy_part(files: Files, part: SegmentPart, folder: str) -> None:
    """Makes the part a segment in a folder, and flushes it. A whole packed segment stays packed."""
    view = view_of(files)
    target = file_names.path(folder, part.base_offset, file_names.LOG)
    other_form = file_names.packed_path(target)
    packed = view.packed(part.path)
    if packed is not None and not part.start and part.end >= files.size(part.path):
        part = part._replace(path=packed.path, end=packed.stored_size)
        target, other_form = other_form, target
    temporary = target + file_names.TEMPORARY
    files.make_folder(folder)
    write_copy(files, part, temporary)
    files.flush(temporary)
    files.rename(temporary, target)
    flush_names(files, folder)
    if view.stored.size(other_form) >= 0:  # an earlier, shorter copy
        view.stored.remove(other_form)
        files.flush_folder(folder)


def write_copy(files: Files, part: SegmentPart, path: str) -> None:
    """Writes the part to a new file, without a flush. Bad blocks become zeros. An error leaves no file."""
    durable_file.remove(files, path)
    try:
        files.write(path, 0, [])
        for position in range(part.start, part.end, CHUNK):
            data = read_leniently(files, part.path, position, min(CHUNK, part.end - position))
            files.write(path, position - part.start, [data])
    except (OSError, ReadFailed):
        durable_file.remove(files, path)
        raise


def flush_names(files: Files, folder: str) -> None:
    """Flushes a folder and the folders above it."""
    files.flush_folder(folder)
    if folder:
        flush_names(files, file_names.parent(folder))

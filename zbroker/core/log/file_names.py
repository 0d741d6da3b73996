"""The names of the files in a partition's folder. Files with other names are left alone."""

from __future__ import annotations

import re

LOG = ".log"
PACK = ".pack"
"""A segment that is stored as packs. The log sees it under its plain name (`packs.view`)."""
UNPACKING = ".plain.tmp"
"""A packed segment's plain form while it is written. Recovery could take `.log.tmp` for a compacted segment."""
REWRITTEN = ".erased.tmp"
"""A plain or packed segment without its erased records, until it replaces the old one."""
INDEX = ".index"
TIMES = ".times"
CACHES = (INDEX, TIMES)
"""The files that are derived from one segment, and go whenever it is cut, replaced or deleted."""
PRODUCER_SNAPSHOT = ".producers"
TEMPORARY = ".tmp"
DELETED = ".deleted"
LEADER_EPOCHS = "epochs"
CHECKPOINT = "checkpoint"
CLEANER_STATE = "compaction"
ERASED = "erased"
ERASING = "erasing"
KEPT_TAIL = ".kept"
LOST_OFFSETS = "lost-offsets"
FSYNC_FAILED = "fsync-failed"
PROBE = "probe.tmp"

_DIGITS = 20


def name(offset: int, suffix: str) -> str:
    """The name of the file that belongs to an offset: a segment, one of its caches or a producer snapshot."""
    return f"{offset:020d}{suffix}"


def path(folder: str, offset: int, suffix: str) -> str:
    """The path of that file.

    >>> path("t/0", 42, LOG)
    't/0/00000000000000000042.log'
    """
    return f"{folder}/{offset:020d}{suffix}"


def offset_of(name: str, suffix: str) -> int | None:
    """The offset in the name of a file with this suffix, None where it is another file.

    >>> offset_of("00000000000000000042.log", LOG)
    42
    """
    digits = name[:_DIGITS]
    if name[_DIGITS:] != suffix or len(digits) != _DIGITS or not digits.isascii():
        return None
    return int(digits) if digits.isdigit() else None


def offsets(listing: list[str], suffix: str) -> list[int]:
    """The offsets of all files with a suffix, in order."""
    names = f"/{'/'.join(listing)}/"  # a start asks for a dozen suffixes, among thousands of names
    if f"{suffix}/" not in names:
        return []
    return sorted(map(int, re.findall(f"/([0-9]{{{_DIGITS}}}){re.escape(suffix)}(?=/)", names)))


def packed_path(plain_path: str) -> str:
    """Returns the path that a segment's file has once it is packed."""
    return plain_path.removesuffix(LOG) + PACK


def plain_name(name: str) -> str:
    """Returns the plain name for the name of a packed segment, and any other name as it is."""
    return name if offset_of(name, PACK) is None else name.removesuffix(PACK) + LOG


def is_segment(name: str) -> bool:
    """Returns whether a name is that of a segment, plain or packed."""
    return offset_of(plain_name(name), LOG) is not None


def parent(folder: str) -> str:
    """The folder above. The data folder is the empty string.

    >>> parent("topics/t"), parent("topics")
    ('topics', '')
    """
    return folder.rpartition("/")[0]

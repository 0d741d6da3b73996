"""Keeps in the folder `cut-off` the last tails that were cut off a node's logs after ordinary crashes and fail-overs.

A *tail* is the end of a log that recovery or a follower discards, such as a torn write, or batches that the new leader
lacks. With sound disks, the cluster has every record of such a tail that it has promised to keep. A node cannot prove
that the disks are sound, so it keeps the tails for `zbroker log show`. They raise no finding, new ones push out the
oldest, and a full disk keeps none. Records that may have no other copy go to `set_aside`.
"""

from __future__ import annotations

from zbroker.core.log import os_errors
from zbroker.core.log.files import Files
from zbroker.core.log.journal.frames import FOLDER as JOURNAL
from zbroker.core.log.packs.view import view_of
from zbroker.core.log.segment_copies import SegmentPart, copy_part, log_name

FOLDER = "cut-off"
TAIL_BYTES_MAX = 16 << 20
"""How much of one tail is kept: its beginning, which is the most likely to have been acknowledged."""
BYTES_MAX = 64 << 20
TAILS_MAX = 256


def keep(files: Files, log_folder: str, parts: list[SegmentPart]) -> None:
    """Copies the parts of one tail to a new folder, and flushes them, if the disk has room."""
    parts = _shorten(parts)
    if not parts:
        return
    try:
        names = [name for name in files.list(FOLDER) if _number(name).isdecimal()]
        number = int(_number(names[-1])) + 1 if names else 1
        _remove_oldest(view_of(files).stored, names, sum(part.size for part in parts))
        for part in parts:
            copy_part(files, part, f"{FOLDER}/{number:08d}-{log_name(log_folder)}")
    except FileNotFoundError:
        return  # the segment is lost, or other logs' tails have pushed this one out already
    except OSError as error:
        if not os_errors.is_limit(error):
            raise


def remove_tails(files: Files, log_folders: list[str]) -> None:
    """Removes the tails of some logs, which may have erased records. A tail of the journal may have any log's."""
    owners = {JOURNAL, *map(log_name, log_folders)}
    names = [name for name in files.list(FOLDER) if name.partition("-")[2] in owners]
    for name in names:
        files.remove_folder(f"{FOLDER}/{name}")
    if names:
        files.flush_folder(FOLDER)


def _number(name: str) -> str:
    return name.partition("-")[0]


def _shorten(parts: list[SegmentPart]) -> list[SegmentPart]:
    """Returns the parts with the first `TAIL_BYTES_MAX` bytes."""
    room = TAIL_BYTES_MAX
    kept = []
    for part in parts:
        size = min(part.size, room)
        if size > 0:
            kept.append(part._replace(end=part.start + size))
            room -= size
    return kept


def _remove_oldest(files: Files, names: list[str], new_size: int) -> None:
    """Removes the tails that exceed the limits together with a new one."""
    size = new_size
    for count, name in enumerate(reversed(names), 2):
        folder = f"{FOLDER}/{name}"
        size += sum(files.size(f"{folder}/{file}") for file in files.list(folder))
        if size > BYTES_MAX or count > TAILS_MAX:
            files.remove_folder(folder)

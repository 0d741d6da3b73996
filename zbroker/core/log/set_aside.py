"""Keeps what a follower or recovery has to truncate, if it may be the only copy of acknowledged records.

That happens, for example, if a new leader has lost records that a follower still has. The follower must make its log
equal to the leader's, but an operator may want to produce these records again.

Each copy is a segment file in the folder `set-aside` of the data folder, where deleting or moving a topic does not
touch it. `zbroker log show` reads it. It is a finding until an operator removes it. A node removes only the batches
that its log has again (`resent_batches`).
"""

from __future__ import annotations

import re
from itertools import count
from typing import Any, ClassVar

from zbroker.core.log import durable_file, file_names, os_errors
from zbroker.core.log.files import Files
from zbroker.core.log.packs.view import view_of
from zbroker.core.log.segment import Segment
from zbroker.core.log.segment_copies import (
    SegmentPart,
    copy_part,
    flush_names,
    log_name,
    parts_beyond,
    uncopied_parts,
    write_copy,
)
from zbroker.core.log.storage import DiskEvidence, ReadFailed, StorageRequest, watch_reads

FOLDER = "set-aside"


def folder_name(log_folder: str, epoch: int) -> str:
    """Returns the name of the folder for a log's records that the leader of an epoch does not have.

    >>> folder_name("topics/c0ffee/2", 7), folder_name("metadata", 3)
    ('c0ffee-2-epoch-7', 'metadata-epoch-3')
    """
    return f"{log_name(log_folder)}-epoch-{epoch}"


def is_epoch_folder(name: str) -> bool:
    """Returns whether a name is one that `folder_name` gives."""
    return re.fullmatch(r".+-epoch-\d+", name) is not None


def epoch_folders(files: Files, log_folder: str) -> list[str]:
    """Returns the paths of the folders with a log's records that a leader did not have."""
    prefix = f"{log_name(log_folder)}-epoch-"
    return [f"{FOLDER}/{name}" for name in files.list(FOLDER) if name.startswith(prefix) and is_epoch_folder(name)]


class SetAside(StorageRequest):
    """Copies the batches from an offset on, and flushes the copy. The log itself does not change.

    Attributes:
        epoch: the epoch of the leader that lacks the batches.
        segments: the log's segments that reach beyond the offset.
    """

    token: Any
    offset: int
    epoch: int
    segments: list[Segment]

    disk_evidence: ClassVar[DiskEvidence] = "work"

    def run(self, files: Files) -> None:
        """Raises `DiskFull` or `LimitReached` if there is no room for the copy."""
        folder = f"{FOLDER}/{folder_name(self.owner, self.epoch)}"
        with os_errors.raising_limits(folder):
            parts = parts_beyond(files, self.owner, self.segments, self.offset)
            for part in uncopied_parts(files, parts, folder):
                keep(files, part, folder)


def new_folder(files: Files, log_folder: str, reason: str) -> str:
    """Returns the path of a folder `ID-PARTITION-REASON-N` that has no files yet."""
    folders = (f"{FOLDER}/{log_name(log_folder)}-{reason}-{number}" for number in count(1))
    return next(folder for folder in folders if not files.list(folder))


def make_folder(files: Files, log_folder: str, reason: str) -> str:
    """Creates a `new_folder`, flushes its name, and returns its path."""
    folder = new_folder(files, log_folder, reason)
    files.make_folder(folder)
    flush_names(files, folder)
    return folder


class _BadBlock(ReadFailed):
    """Ends a copy at a read error that has lasted. Any other `ReadFailed` ends the whole request."""


def _end_copy(path: str, error: OSError) -> None:
    raise _BadBlock(path) from error


def keep(files: Files, part: SegmentPart, folder: str) -> None:
    """Copies a part to a folder. If the disk fails to read some of it, the segment's own file is set aside instead."""
    try:
        copy_part(watch_reads(files, _end_copy), part, folder)
    except _BadBlock:
        if not files.list(folder):
            files.remove_empty_folder(folder)
        path = view_of(files).stored_path(part.path)
        rewrite(files, path, files.size(path), first_missing=part.base_offset)


def first_missing_offset(folder: str) -> int:
    """Returns the offset below which the records in a folder have stayed in their log, by the folder's name.

    >>> first_missing_offset("set-aside/c0ffee-2-unreadable-from-40-1"), first_missing_offset("topics/c0ffee/2")
    (40, 0)
    """
    found = re.search(r"-unreadable-from-(\d+)-\d+$", folder)
    return int(found[1]) if found else 0


def rewrite(files: Files, path: str, size: int, *, first_missing: int | None = None) -> None:
    """Replaces a segment's stored file by a flushed copy of its first bytes.

    Bad blocks cannot be copied, and may be readable later. So a file that has any is moved here, and is not deleted.

    Args:
        first_missing: the log is about to lose its records from this offset on, so the file is moved here in any case.
    """
    log_folder, _, name = path.rpartition("/")
    temporary = path + file_names.TEMPORARY
    errors: list[OSError] = []
    watched = watch_reads(files, lambda _, error: errors.append(error))
    write_copy(watched, SegmentPart(path, 0, 0, size), temporary)
    durable_file.flush(files, log_folder, temporary)
    if errors or first_missing is not None:
        reason = "unreadable" if first_missing is None else f"unreadable-from-{first_missing}"
        folder = make_folder(files, log_folder, reason)
        files.rename(path, f"{folder}/{name}")
        files.flush_folder(folder)
    files.rename(temporary, path)
    durable_file.flush_folder(files, log_folder)

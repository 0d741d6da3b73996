"""The folder `inventory`: an empty file for each partition that has files on this node, and for the journal.

A partition gets its folder at its first write. The entry lies outside that folder, and tells a
log that has lost its files from a log that never had any. The order of the steps keeps a crash from looking like a
loss:

- An entry is added after the log's first checkpoint is on disk, and before the log's first batch is written.
- An entry is removed before the log's folder is deleted.

A log that has files but no entry, after a crash between two steps or after an upgrade, adds the entry with a checkpoint
that is due at once. Runs inside storage requests.
"""

from __future__ import annotations

import contextlib

from zbroker.core.log import durable_file, file_names, os_errors
from zbroker.core.log.files import Files

FOLDER = "inventory"
"""The folder's path in the data folder."""


def entry_path(folder: str) -> str:
    """Returns the path of a log's entry.

    >>> entry_path("topics/c0ffee/2")
    'inventory/topics.c0ffee.2'
    """
    return f"{FOLDER}/{folder.replace('/', '.')}"


def listed_folders(files: Files) -> list[str]:
    """Returns the folders of all logs that have an entry."""
    parts = (name.split(".") for name in files.list(FOLDER))
    return ["/".join(each) for each in parts if len(each) == 3 and all(each) and each[-1].isdecimal()]


def is_listed(files: Files, folder: str) -> bool:
    """Returns whether a log has an entry."""
    return files.size(entry_path(folder)) >= 0


def is_lost(files: Files, folder: str) -> bool:
    """Returns whether a log has an entry, but neither a checkpoint nor a segment."""
    if not is_listed(files, folder):
        return False
    listing = files.list(folder)
    return file_names.CHECKPOINT not in listing and not file_names.offsets(listing, file_names.LOG)


def create_folder(files: Files, folder: str) -> None:
    """Creates a log's folder, unless it has files. The folder has to be on disk before anything in it can be.

    Raises:
        DiskFull, LimitReached: another try may succeed.
    """
    with os_errors.raising_limits(folder):
        if files.list(folder):
            return
        files.make_folder(folder)
        above = folder
        try:
            while above:
                above = file_names.parent(above)
                files.flush_folder(above)
        except OSError as error:
            if not os_errors.is_limit(error):
                _remove_empty_folders(files, folder)
            raise


def _remove_empty_folders(files: Files, folder: str) -> None:
    """Removes a new folder and the empty folders above it, so that the next start creates them again.

    After a failed flush, the system may take their names for written. A later flush would then succeed without them.
    """
    with contextlib.suppress(OSError):
        while folder:
            files.remove_empty_folder(folder)
            folder = file_names.parent(folder)


def add(files: Files, folder: str) -> None:
    """Adds a log's entry, and flushes it.

    Raises:
        DiskFull, LimitReached: another try may succeed.
    """
    with os_errors.raising_limits(FOLDER):
        try:
            files.write(entry_path(folder), 0, [])
        except FileNotFoundError:
            files.make_folder(FOLDER)
            files.flush_folder("")
            files.write(entry_path(folder), 0, [])
        files.flush_folder(FOLDER)


def remove(files: Files, folder: str) -> None:
    """Removes the entry of a log, or the entries of all logs in a topic's folder, and flushes that.

    The inventory says which logs a topic has, because their folders may be lost.
    """
    if is_listed(files, folder):
        listed = [folder]
    elif file_names.parent(file_names.parent(folder)):
        return  # a log without an entry
    else:
        prefix = f"{folder.replace('/', '.')}."
        listed = [name.replace(".", "/") for name in files.list(FOLDER) if name.startswith(prefix)]
    for each in listed:
        durable_file.remove(files, entry_path(each))
    if listed:
        files.flush_folder(FOLDER)

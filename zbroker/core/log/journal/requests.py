"""The storage requests that do the journal's work on files: create it, write a frame, flush segments, and remove it.

The journal lets one flush cover the writes of many logs. A *frame* has *entries* with copies of these writes. An entry
is *retired*, and no longer needed, once its segment has been flushed. `journal` decides when each request runs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import ClassVar

from zbroker.core.log import durable_file, file_names, inventory, os_errors
from zbroker.core.log.files import Files
from zbroker.core.log.journal.frames import DAMAGE_MARKER, FOLDER, PATH, PLACEHOLDER, REPLAYED, Entry, blank
from zbroker.core.log.storage import DiskEvidence, Lane, StorageRequest
from zbroker.core.log.write_requests import Maintenance, Write
from zbroker.errors import LimitReached

FlushingRequest = Write | Maintenance
"""What a frame can complete: a write with its flush, or the flush of a log with `fsync: interval`."""

_FILL_STEP = 64 << 10
_TEMPORARY = PATH + file_names.TEMPORARY


class JournalRequest(StorageRequest, kw_only=True):
    """A request that belongs to no log."""

    owner: str = FOLDER
    lane: Lane = "flush"


class CreateJournal(JournalRequest):
    """Creates an empty journal.

    Attributes:
        raise_format: makes older releases refuse the data folder, because they would not replay the journal.
    """

    size: int
    raise_format: Callable[[], None]

    def run(self, files: Files) -> None:
        """Raises `DiskFull` or `LimitReached` if there is no room for it."""
        with os_errors.raising_limits(PATH):
            try:
                files.make_folder(FOLDER)
                for position in range(0, self.size, _FILL_STEP):
                    files.write(_TEMPORARY, position, [blank(min(_FILL_STEP, self.size - position), self.size)])
                files.flush(_TEMPORARY)
                self.raise_format()
                files.rename(_TEMPORARY, PATH)
                files.flush_folder(FOLDER)
                files.flush_folder("")
                inventory.add(files, FOLDER)
            except (OSError, *os_errors.LIMIT_ERRORS):
                with contextlib.suppress(OSError):
                    remove_journal(files)
                raise


class ReadUnflushed(StorageRequest):
    """Fills an entry with `size` bytes of its segment. They were just written, so the system's cache has them.

    If that fails, the entry stays shorter, and the segment has to be flushed instead.
    """

    entry: Entry
    size: int

    may_run_inline: ClassVar[bool] = True
    disk_evidence: ClassVar[DiskEvidence] = "nothing"

    def run_inline(self, files: Files) -> None:
        """Reads the bytes."""
        self.entry.data = files.read(self.entry.path, self.entry.position, self.size)

    def run(self, files: Files) -> None:
        """Reads the bytes, and leaves it to the segment's flush to report an error."""
        with contextlib.suppress(OSError):
            self.run_inline(files)


class WriteFrame(JournalRequest):
    """Writes a frame, and flushes it.

    Attributes:
        writes: the writes that are complete then.
        retires: the frame retires the entries whose segments were flushed last.
    """

    position: int
    frame: bytes
    writes: list[FlushingRequest]
    retires: bool

    def run(self, files: Files) -> None:
        """Raises `DiskFull` or `LimitReached` if the journal has to be given up.

        A copy-on-write file system needs room to overwrite. A deleted file would take the frame without an error.
        """
        with os_errors.raising_limits(PATH):
            if files.size(PATH) < self.position + len(self.frame):
                raise LimitReached(f"{PATH} was deleted or shortened, so the node flushes each segment instead")
            files.write(PATH, self.position, [self.frame])
            files.flush(PATH)


class FlushSegments(JournalRequest):
    """Flushes segments, so that their entries can be retired. See `flush_segments`."""

    paths: list[str]
    together: bool

    def run(self, files: Files) -> None:
        """Raises the errors of `flush_segments`."""
        flush_segments(files, self.paths, together=self.together)


class RemoveJournal(JournalRequest):
    """Removes the journal, which retires all entries.

    Attributes:
        writes: the writes whose frame has failed. Their segments are flushed, and they are complete then.
    """

    writes: list[FlushingRequest]

    def run(self, files: Files) -> None:
        """Raises `DiskFull` or `LimitReached` if another try may succeed."""
        with os_errors.raising_limits(PATH):
            remove_journal(files)


def flush_segments(files: Files, paths: list[str], *, together: bool = True) -> None:
    """Flushes segments of several logs: if possible `together`, with one flush of the file system, or else in turn.

    Raises:
        DiskFull, LimitReached: another try may succeed.
        StorageFailed: a flush failed.
    """
    if not (together and files.flush_together(paths)):
        for path in paths:
            durable_file.flush_or_refuse(files, file_names.parent(path), path)


def side_files(files: Files) -> list[str]:
    """Returns the paths of a replay's markers, and of a journal whose creation was interrupted."""
    paths = (f"{FOLDER}/{name}" for name in files.list(FOLDER))
    return [path for path in paths if path in (DAMAGE_MARKER, _TEMPORARY) or path.endswith(REPLAYED)]


def remove_journal(files: Files) -> None:
    """Removes the frames and a replay's markers for good, and leaves the placeholder if there is room."""
    durable_file.remove(files, inventory.entry_path(FOLDER))
    with contextlib.suppress(FileNotFoundError):
        files.flush_folder(inventory.FOLDER)  # else a crash could make the journal look lost
    durable_file.remove(files, PATH)
    with contextlib.suppress(FileNotFoundError):
        files.flush_folder(FOLDER)  # else a crash could bring back the frames without a replay's markers
        for path in side_files(files):
            durable_file.remove(files, path)
        files.flush_folder(FOLDER)  # else the markers could retire entries of the next journal
    with contextlib.suppress(OSError):  # the folder may be a link or a mount point, or have an operator's files
        files.remove_empty_folder(FOLDER)
    files.flush_folder("")
    with contextlib.suppress(OSError):
        files.make_folder(FOLDER)
        files.write(PATH, 0, [PLACEHOLDER])

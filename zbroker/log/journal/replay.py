"""Writes the live entries of a journal back into their segments, after a crash.

The journal is removed once every log is replayed. If a log cannot be replayed, the journal stays, and each of the other
logs gets a marker that retires its entries. A marker is an empty file, because the disk may be full.
"""

from __future__ import annotations

from typing import ClassVar

from zbroker.errors import LimitReached, ZBrokerError
from zbroker.log import cut_off, inventory, os_errors, set_aside
from zbroker.log.journal import frames
from zbroker.log.journal.frames import FOLDER, NAME, PATH, Entry
from zbroker.log.journal.requests import JournalRequest, flush_segments, remove_journal
from zbroker.log.segment import DamagedRange, ScanCursor, read_leniently, scan_file
from zbroker.log.segment_copies import SegmentPart, flush_names, log_name
from zbroker.log.storage import DiskEvidence, Files, ReadFailed, watch_lookups

_DAMAGE_MARKER = f"{FOLDER}/damaged"


class Replay(JournalRequest):
    """Replays the journal, if there is any.

    Attributes:
        only: the folders of the logs that an earlier try has left, or None. The other logs may be open.
    """

    only: frozenset[str] | None = None

    disk_evidence: ClassVar[DiskEvidence] = "work"

    def run(self, files: Files) -> dict[str, ZBrokerError]:
        """Returns the folders of the logs that could not be replayed, each with the reason.

        Raises:
            DiskFull, LimitReached, ReadFailed: no further log may be opened; another try may succeed.
            StorageFailed, OSError: the disk has failed.
        """
        files = watch_lookups(files, optional=None)
        with os_errors.raising_limits(PATH):
            if files.size(PATH) >= 0:
                return self._replay(files)
            if FOLDER in files.list(""):  # a crash has interrupted its creation or removal
                remove_journal(files)
        return {}

    def _replay(self, files: Files) -> dict[str, ZBrokerError]:
        contents = frames.read(files)
        runs = [run for run in unretired(files, contents.runs) if self.only is None or run.folder in self.only]
        is_damaged = contents.is_damaged or files.size(_DAMAGE_MARKER) >= 0
        by_segment: dict[tuple[str, str], list[Entry]] = {}
        for run in runs:
            by_segment.setdefault((run.folder, run.path), []).append(run)
        written = []
        failed: dict[str, ZBrokerError] = {}
        for (folder, path), segment_runs in by_segment.items():
            try:
                if _write_back(files, path, segment_runs):
                    written.append(path)
                elif inventory.is_listed(files, folder):  # else it was deleted while it could not be replayed
                    is_damaged = True
            except (OSError, ReadFailed) as error:
                failed[folder] = _reason(path, error)
        flush_segments(files, written)
        if failed:
            _mark_replayed(files, {run.folder for run in runs} - failed.keys(), is_damaged=is_damaged)
            return failed
        if is_damaged:
            _set_aside(files)
        else:
            cut_off.keep(files, FOLDER, [SegmentPart(PATH, 0, contents.torn.start, contents.torn.stop)])
        remove_journal(files)
        return {}


def unretired(files: Files, runs: list[Entry]) -> list[Entry]:
    """Returns the entries of the logs that have no marker."""
    markers = set(files.list(FOLDER))
    return [run for run in runs if _marker_name(run.folder) not in markers]


def _marker_name(folder: str) -> str:
    return f"{log_name(folder)}.replayed"


def _mark_replayed(files: Files, folders: set[str], *, is_damaged: bool) -> None:
    files.flush(PATH)  # a killed process may have left the last frame in the cache, and it may retire further logs
    if is_damaged:
        files.write(_DAMAGE_MARKER, 0, [])
        files.flush_folder(FOLDER)
    for folder in sorted(folders):
        files.write(f"{FOLDER}/{_marker_name(folder)}", 0, [])
    files.flush_folder(FOLDER)


def _write_back(files: Files, path: str, runs: list[Entry]) -> bool:
    """Writes entries into their segment. Returns False if the segment is missing, or is another segment by now."""
    if files.size(path) < 0 or _has_other_batches(files, path, runs):
        return False
    # Equal bytes are written, too: after a failed flush, the cache may have pages that the disk lacks.
    for run in runs:
        files.write_back(path, run.position, run.data)
    return True


def _has_other_batches(files: Files, path: str, runs: list[Entry]) -> bool:
    """Returns whether the entries would change an intact batch.

    That takes a disk that has lost their retirement, or an operator who has replaced the segment.
    """
    suspects = [run for run in runs if _has_other_bytes(files, run, run.position, run.position + len(run.data))]
    if not suspects:
        return False
    for found in scan_file(files, path, 0, ScanCursor(runs[0].base), payloads=True):
        if not isinstance(found, DamagedRange):
            position, header = found
            if any(_has_other_bytes(files, run, position, position + header.size) for run in suspects):
                return True
    return False


def _has_other_bytes(files: Files, run: Entry, start: int, end: int) -> bool:
    """Returns whether a part of the segment has anything but the entry's bytes, or zeros in their place."""
    start = max(start, run.position)
    end = min(end, run.position + len(run.data))
    if start >= end:
        return False
    stored = int.from_bytes(read_leniently(files, run.path, start, end - start), "little")
    expected = int.from_bytes(run.data[start - run.position : end - run.position], "little")
    return bool(stored & ~expected)


def _reason(path: str, error: OSError | ReadFailed) -> ZBrokerError:
    if isinstance(error, ReadFailed):
        return LimitReached(str(error))
    if os_errors.is_limit(error):
        return os_errors.limit_error(path, error)
    return LimitReached(
        f"the journal has records for {path}, which cannot be written ({os_errors.describe_failure(error)}); check "
        "the disk with `dmesg`, and see docs/recovery.md"
    )


def _set_aside(files: Files) -> None:
    folder = set_aside.new_folder(files, FOLDER, "damaged")
    files.make_folder(folder)
    flush_names(files, folder)
    files.rename(PATH, f"{folder}/{NAME}")
    files.flush_folder(folder)

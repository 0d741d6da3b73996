"""Writes the journal's entries back into their segments, after a crash.

An *entry* is the journal's copy of a write whose segment may not have been flushed, so it may be the only copy of
acknowledged batches. A *run* here is entries that continue each other in one segment, joined into one. A replay can be
interrupted and repeated. It creates no segment, and overwrites no other intact batch: runs that do not fit their
segment are set aside for an operator, unless their log was deleted or a packed segment has their batches. A damaged
journal is set aside too.

The journal is removed once every log is replayed and flushed. If a log cannot be replayed, for example on a full disk,
the journal stays. The other logs open nevertheless, and may change, so their entries must not be replayed again. Each
of them therefore gets a *marker* in the journal's folder, which *retires* its entries: later replays skip them. A
marker is an empty file, because the disk may be full.
"""

from __future__ import annotations

from typing import ClassVar

from zbroker.core.log import cut_off, file_names, inventory, os_errors, set_aside
from zbroker.core.log.files import Files
from zbroker.core.log.journal import frames
from zbroker.core.log.journal.frames import DAMAGE_MARKER, FOLDER, NAME, PATH, REPLAYED, Entry
from zbroker.core.log.journal.requests import JournalRequest, flush_segments, remove_journal, side_files
from zbroker.core.log.packs.view import view_of
from zbroker.core.log.segment import DamagedRange, ScanCursor, read_leniently, scan_file
from zbroker.core.log.segment_copies import SegmentPart, flush_names, log_name
from zbroker.core.log.storage import (
    DiskEvidence,
    ReadFailed,
    read_failed,
    watch_lookups,
    watch_reads,
    without_bad_blocks,
)
from zbroker.core.log.torn_writes import without_flush_mark
from zbroker.core.log.unused_space import PAGE
from zbroker.errors import LimitReached, ZBrokerError
from zbroker.protocol.batch import crc32c, iter_batches, read_header


class Replay(JournalRequest):
    """Replays the journal, if there is any.

    Attributes:
        only: the folders of the logs that an earlier try has left, or None. The other logs may be open.
        accepts_bad_frames: `accepts_bad_blocks` holds for the journal's own file, too.
    """

    only: frozenset[str] | None = None
    accepts_bad_frames: bool = False

    disk_evidence: ClassVar[DiskEvidence] = "work"

    def run(self, files: Files) -> dict[str, ZBrokerError]:
        """Returns the folders of the logs that could not be replayed, each with the reason.

        Raises:
            DiskFull, LimitReached, ReadFailed: no further log may be opened; another try may succeed.
            StorageFailed, OSError: the disk has failed.
        """
        files = watch_lookups(files, optional=None)
        with os_errors.raising_limits(PATH):
            if not frames.is_absent(files):
                return self._replay(files)
            if _has_leftovers(files):
                remove_journal(files)
        return {}

    def _read(self, files: Files) -> frames.Contents:
        if not self.accepts_bad_frames:
            return frames.read(without_bad_blocks(files))
        contents, errors = _read_past_errors(files)
        if not errors:
            return contents
        # A bad block fails each time. An outage fails all pages, unless it begins or ends during the reading.
        again, errors_again = _read_past_errors(files)
        is_repeatable = again == contents and len(errors_again) == len(errors)
        if not is_repeatable or len(errors) > files.size(PATH) // PAGE:
            raise read_failed(PATH, errors[0])
        return contents

    def _replay(self, files: Files) -> dict[str, ZBrokerError]:
        contents = self._read(files)
        runs = [run for run in unretired(files, contents.runs) if self.only is None or run.folder in self.only]
        is_damaged = contents.is_damaged or files.size(DAMAGE_MARKER) >= 0
        written = []
        failed: dict[str, ZBrokerError] = {}
        for path, segment_runs in by_segment(runs).items():
            folder = file_names.parent(path)
            try:
                if fits(files, path, segment_runs):
                    _write_back(files, segment_runs)
                    written.append(path)
                elif inventory.is_listed(files, folder):  # else it was deleted while it could not be replayed
                    _set_runs_aside(files, [run for run in segment_runs if not _is_packed(files, run)])
            except (OSError, ReadFailed) as error:
                failed[folder] = _reason(path, error)
        flush_segments(files, written)
        if failed:
            replayed = {run.folder for run in runs} - failed.keys()
            return failed | _mark_replayed(files, replayed, is_damaged=is_damaged)
        if is_damaged:
            _set_aside(files)
        else:
            cut_off.keep(files, FOLDER, [SegmentPart(PATH, 0, contents.torn.start, contents.torn.stop)])
        remove_journal(files)
        return {}


def _read_past_errors(files: Files) -> tuple[frames.Contents, list[OSError]]:
    errors: list[OSError] = []
    contents = frames.read(watch_reads(files, lambda _, error: errors.append(error)))
    return contents, errors


def _has_leftovers(files: Files) -> bool:
    """Returns whether a creation or a removal was interrupted, or an older copy of the data folder has left files."""
    if files.size(PATH) != len(frames.PLACEHOLDER):
        return FOLDER in files.list("")  # only the placeholder proves that the removal is flushed
    return bool(side_files(files)) or inventory.is_listed(files, FOLDER)


def unretired(files: Files, runs: list[Entry]) -> list[Entry]:
    """Returns the entries of the logs that have no marker."""
    markers = set(files.list(FOLDER))
    return [run for run in runs if _marker_name(run.folder) not in markers]


def by_segment(runs: list[Entry]) -> dict[str, list[Entry]]:
    """Returns the entries by the paths of their segments."""
    grouped: dict[str, list[Entry]] = {}
    for run in runs:
        grouped.setdefault(run.path, []).append(run)
    return grouped


def _marker_name(folder: str) -> str:
    return log_name(folder) + REPLAYED


def _mark_replayed(files: Files, folders: set[str], *, is_damaged: bool) -> dict[str, ZBrokerError]:
    """Writes the markers. Returns the logs whose markers a limit has refused: only these have to stay closed."""
    files.flush(PATH)  # a killed process may have left the last frame in the cache, and it may retire further logs
    if is_damaged:
        files.write(DAMAGE_MARKER, 0, [])
        files.flush_folder(FOLDER)
    refused: dict[str, ZBrokerError] = {}
    for folder in sorted(folders):
        try:
            with os_errors.raising_limits(FOLDER):
                files.write(f"{FOLDER}/{_marker_name(folder)}", 0, [])
        except os_errors.LIMIT_ERRORS as error:
            refused[folder] = error
    files.flush_folder(FOLDER)
    return refused


def fits(files: Files, path: str, runs: list[Entry]) -> bool:
    """Returns False if the segment of these entries is missing, is packed, or is another segment by now."""
    return files.size(path) >= 0 and view_of(files).packed(path) is None and not _has_other_batches(files, path, runs)


def _is_packed(files: Files, run: Entry) -> bool:
    """Returns whether a packed segment has an entry's batches already.

    Entries are retired before their segment is packed, so this happens only if the disk has lost that write.
    """
    if view_of(files).packed(run.path) is None:
        return False
    stored = read_leniently(files, run.path, run.position, len(run.data))
    try:
        batches = [slice(at, at + header.size) for at, header in iter_batches(run.data)]
    except ZBrokerError:
        return False
    return all(without_flush_mark(stored[batch]) == without_flush_mark(run.data[batch]) for batch in batches)


def _write_back(files: Files, runs: list[Entry]) -> None:
    # Equal bytes are written, too: after a failed flush, the cache may have pages that the disk lacks.
    for run in runs:
        files.write_back(run.path, run.position, run.data)


def _has_other_batches(files: Files, path: str, runs: list[Entry]) -> bool:
    """Returns whether the entries would change an intact batch.

    That happens only if the disk has lost the write that retired them, or an operator has replaced the segment.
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
    return bool(stored & ~expected)  # a bit is set that the entry lacks; unwritten sectors only lack bits


def _reason(path: str, error: OSError | ReadFailed) -> ZBrokerError:
    if isinstance(error, ReadFailed):
        return LimitReached(str(error))
    if os_errors.is_limit(error):
        return os_errors.limit_error(path, error)
    return LimitReached(
        f"the journal has records for {path}, which cannot be written ({os_errors.describe_failure(error)}); check "
        "the disk with `dmesg`, and see docs/guides/disks.md"
    )


def _set_runs_aside(files: Files, runs: list[Entry]) -> None:
    """Saves entries as segments. The folder is named after their content, so a repeated replay adds no second copy."""
    for run in runs:
        folder = f"{set_aside.FOLDER}/{log_name(run.folder)}-{FOLDER}-{crc32c(run.data)}"
        path = file_names.path(folder, read_header(run.data).base_offset, file_names.LOG)
        files.make_folder(folder)
        files.write_back(path, 0, run.data)
        files.flush(path)
        flush_names(files, folder)


def _set_aside(files: Files) -> None:
    folder = set_aside.make_folder(files, FOLDER, "damaged")
    try:
        files.rename(PATH, f"{folder}/{NAME}")
    except FileNotFoundError:
        files.write(f"{folder}/{NAME}", 0, [])  # the journal is lost, and the finding needs a file
    files.flush_folder(folder)

"""The steps of a migration. After a crash, the next start finds the old folder whole, or finishes the new one.

1. `stage` writes a new file beside each old one that changes. The first release can still use the folder, so a later
   attempt begins from the start.
2. `DataFolder` replaces `node.json` with one that says `migrating`. From here on the first release refuses the folder.
3. `swap` puts the new files in place and removes what is left of the old ones. It can be repeated.

No folder is renamed, because any of them may be a mount point or a link to another disk.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from zbroker.base.units import format_size
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.core.broker.partitions.partition import TOPICS_FOLDER
from zbroker.core.log import checkpoint, durable_file, file_names, producer_state
from zbroker.core.log.cleaner import state as cleaner_state
from zbroker.core.log.files import Files
from zbroker.core.metadata import bootstrap, rollback_protection
from zbroker.core.metadata.bootstrap import FOLDER as METADATA_FOLDER
from zbroker.core.metadata.raft import snapshot_file, vote_state
from zbroker.errors import DataFolderError, InvalidRecord, UnsupportedAttribute
from zbroker.node.disk.data_folder_info import FIRST_CLUSTER_ID
from zbroker.node.disk.migration import records
from zbroker.node.disk.migration.segments import STAGED, SegmentConverter, stage_file
from zbroker.protocol import first_batch
from zbroker.shared.topics import GROUPS_TOPIC

_RENAMED = {FIRST_CLUSTER_ID: bootstrap.NAME, "ballot": vote_state.NAME, "incoming": snapshot_file.INCOMING}
"""Today's names of the small files in the metadata's folder."""
GROWTH = 1.15
"""By how much a log grows at most: 12 bytes for each batch, of which the smallest has 94."""
ROOM_A_LOG = 16 << 10
"""Bytes for a log's small files, each of which takes a block."""
PROGRESS_STEPS = 20
PROGRESS_BYTES_MIN = 64 << 20


def log_folders(files: Files) -> Iterator[str]:
    """The folders of all logs, the metadata's first. What a person has put among them is left alone."""
    if files.list(METADATA_FOLDER):
        yield METADATA_FOLDER
    for topic in files.list(TOPICS_FOLDER):
        with contextlib.suppress(NotADirectoryError):
            if not topic.endswith(file_names.DELETED):
                numbers = filter(str.isdecimal, files.list(f"{TOPICS_FOLDER}/{topic}"))
                yield from (f"{TOPICS_FOLDER}/{topic}/{number}" for number in numbers)


def _log_size(files: Files, folder: str) -> int:
    return sum(files.size(path) for _, path in cleaner_state.segment_paths(files, folder))


def check_room(files: Files, root: Path) -> None:
    """Checks that each disk has room for a second copy of its logs.

    Raises:
        DataFolderError: one has not.
    """
    needed: Counter[int] = Counter()
    places: dict[int, Path] = {}
    for folder in log_folders(files):
        disk = os.stat(root / folder).st_dev
        places.setdefault(disk, root / folder)
        needed[disk] += int(_log_size(files, folder) * GROWTH) + ROOM_A_LOG
    for disk, place in places.items():
        if (free := shutil.disk_usage(place).free) < needed[disk]:
            raise DataFolderError(
                f"the data folder {root} is of the first release, and migrating it takes {_mib(needed[disk] + 2**20)} "
                f"beside {place}, where {_mib(free)} are free; nothing was changed: make room, or move the folder to a "
                "larger disk"
            )


def _mib(size: int) -> str:
    return format_size(size >> 20 << 20)


def discard(files: Files) -> None:
    """Removes what an earlier attempt has staged."""
    for folder in log_folders(files):
        staged = [name for name in files.list(folder) if name.endswith(STAGED)]
        for name in staged:
            files.remove(f"{folder}/{name}")
        if staged:
            files.flush_folder(folder)


def stage(files: Files, report: ReportEvent, *, clean_shutdown_token: int) -> None:
    """Writes and flushes all new files. `discard` must have run.

    Args:
        clean_shutdown_token: the disk's first token if the node was stopped in order, else 0.
    """
    folders = list(log_folders(files))
    progress = _Progress(sum(_log_size(files, folder) for folder in folders), report)
    report("migration_began", logs=len(folders), bytes=progress.total)
    metadata = records.Metadata()
    for folder in folders:
        recode: records.Recode | None = None
        if folder == METADATA_FOLDER:
            _stage_metadata_files(files, metadata, clean_shutdown_token)
            recode = metadata.record
        elif metadata.topic_names.get(folder.split("/")[1], GROUPS_TOPIC) == GROUPS_TOPIC:
            # A power failure may have taken a topic's name out of this node's metadata. Its keys tell then.
            recode = records.group_record
        converter = SegmentConverter(files, folder, _batch_converter(recode, progress))
        converter.run()
        _stage_log_files(files, folder)
        files.flush_folder(folder)
        if converter.unread:
            report("migration_set_aside", folder=folder, bytes=converter.unread)


class _Progress:
    """Reports how much is converted, in steps."""

    def __init__(self, total: int, report: ReportEvent) -> None:
        self.total, self._report = total, report
        self._step = max(total // PROGRESS_STEPS, PROGRESS_BYTES_MIN)
        self._done = 0

    def add(self, size: int) -> None:
        before, self._done = self._done, self._done + size
        if before // self._step < self._done // self._step:
            self._report("migration_progress", percent=self._done * 100 // self.total)


def _batch_converter(recode: records.Recode | None, progress: _Progress) -> Callable[[bytes], bytes]:
    def convert(old: bytes) -> bytes:
        progress.add(len(old))
        batch = first_batch.to_current(old)
        if recode is not None:
            # Only a client writes records that cannot be decoded, so these are not the nodes' own.
            with contextlib.suppress(InvalidRecord, UnsupportedAttribute):
                return records.recode_batch(batch, recode)
        return batch

    return convert


def _stage_metadata_files(files: Files, metadata: records.Metadata, clean_shutdown_token: int) -> None:
    """A damaged file stays damaged, so that the node says of it what it says of its own."""
    for name in {*_RENAMED, snapshot_file.NAME}.intersection(files.list(METADATA_FOLDER)):
        path = f"{METADATA_FOLDER}/{name}"
        data = files.read(path, 0, files.size(path))
        if (body := durable_file.decode(snapshot_file.MAGIC, data, path)) is not None:
            data = durable_file.encode(snapshot_file.MAGIC, metadata.snapshot(body))
        stage_file(files, f"{METADATA_FOLDER}/{_RENAMED.get(name, name)}", data)
    if clean_shutdown_token:
        tokens = durable_file.encode(rollback_protection.MAGIC, msgspec.msgpack.encode([clean_shutdown_token]))
        stage_file(files, f"{METADATA_FOLDER}/{rollback_protection.NAME}", tokens)


def _stage_log_files(files: Files, folder: str) -> None:
    """Producer snapshots are kept because only they know of producers whose batches were deleted."""
    listing = files.list(folder)
    for offset in file_names.offsets(listing, file_names.PRODUCER_SNAPSHOT):
        path = file_names.path(folder, offset, file_names.PRODUCER_SNAPSHOT)
        if (body := durable_file.load(files, path, producer_state.MAGIC)) is not None:
            stage_file(files, path, durable_file.encode(producer_state.MAGIC, records.producer_snapshot(body)))
    if file_names.CLEANER_STATE in listing and (state := cleaner_state.load(files, folder)) is not None:
        state.swap = None  # the new segments are those after it
        state.tombstone_horizons = [cleaner_state.TombstoneHorizon(each.below, 0) for each in state.tombstone_horizons]
        stage_file(files, f"{folder}/{file_names.CLEANER_STATE}", state.encode())


def swap(files: Files) -> None:
    """Puts the staged files in place, and removes old files that have no successor."""
    for folder in log_folders(files):
        for name in files.list(folder):
            if name.endswith(STAGED):
                files.rename(f"{folder}/{name}", f"{folder}/{name.removesuffix(STAGED)}")
        files.flush_folder(folder)
        new = checkpoint.load(files, folder)
        if new is None:
            raise DataFolderError(f"the migrated checkpoint of {folder} cannot be read; restore the folder from a copy")
        kept = {segment.base_offset for segment in new.segments}
        for name in files.list(folder):
            base = file_names.offset_of(name, file_names.LOG)
            is_derived = name.endswith((file_names.INDEX, file_names.TEMPORARY)) or name == file_names.FSYNC_FAILED
            if (
                is_derived
                or (base is not None and base not in kept)
                or (folder == METADATA_FOLDER and name in _RENAMED)
            ):
                files.remove(f"{folder}/{name}")
        files.flush_folder(folder)

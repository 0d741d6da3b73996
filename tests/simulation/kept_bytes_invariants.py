"""The rule `bytes-kept`: recovery and truncation never destroy records that may have been acknowledged.

It looks at the files' true bytes, including those that the disk fails to read.
"""

from __future__ import annotations

from simulation.committed_log import CommittedLog

from zbroker.core.log import cut_off, file_names, set_aside
from zbroker.core.log.cleaner import state as cleaner_state
from zbroker.core.log.packs.view import PackedFiles
from zbroker.core.log.segment import DamagedRange, ScanCursor, scan_file
from zbroker.core.log.storage import StorageRequest
from zbroker.core.log.write_requests import Recover, Truncate
from zbroker.testing.simulator.cluster import Machine, Process
from zbroker.testing.simulator.disk import SimulatedDisk
from zbroker.testing.simulator.disk_logs import DiskLog, StoredBatch, batch_identity
from zbroker.testing.simulator.errors import InvariantViolated


class TrueFiles:
    """Reads a disk as if it had no bad blocks."""

    def __init__(self, disk: SimulatedDisk) -> None:
        self._disk = disk
        self.size = disk.size

    def read(self, path: str, position: int, length: int) -> bytes:
        return bytes(self._disk._file(path).cached[position : position + length])


def batches_in(disk: SimulatedDisk, folder: str) -> set[StoredBatch]:
    """Returns the intact batches in a folder's segments."""
    bases = file_names.offsets(PackedFiles(disk).list(folder), file_names.LOG)
    return {batch for base in bases for batch in batches_of_segment(disk, folder, base)}


def batches_of_segment(disk: SimulatedDisk, folder: str, base: int) -> set[StoredBatch]:
    """Returns the intact batches in a plain or packed segment."""
    path = file_names.path(folder, base, file_names.LOG)
    items = scan_file(PackedFiles(TrueFiles(disk)), path, 0, ScanCursor(base), payloads=True)
    return {batch_identity(item[1]) for item in items if not isinstance(item, DamagedRange)}


def batches_below(disk: SimulatedDisk, top: str) -> set[StoredBatch]:
    """Returns the intact batches in `set-aside` or `cut-off`."""
    return {batch for name in disk.list(top) for batch in batches_in(disk, f"{top}/{name}")}


class KeptBytesObserver:
    """Compares a log's files before and after each request that cuts them."""

    def __init__(self) -> None:
        self._request: StorageRequest | None = None
        self._before: set[StoredBatch] = set()

    def on_disk_request(self, process: Process, request: StorageRequest) -> None:
        self._request = None
        if not isinstance(request, Recover | Truncate):
            return
        disk = process.machine.disk
        cleaned = cleaner_state.load(TrueFiles(disk), request.owner)
        if cleaned is not None and (cleaned.restart_offset >= 0 or cleaned.swap is not None):
            return  # recovery finishes a full truncation or a compaction
        self._request = request
        self._before = batches_in(disk, request.owner)

    def check(self, machine: Machine, copy: DiskLog, ledger: CommittedLog) -> bool:
        """Checks the request that has just run. Returns whether it was one that cuts."""
        request = self._request
        self._request = None
        if request is None or request.owner != copy.folder or not copy.is_exact:
            return False
        disk = machine.disk
        gone = {batch for batch in self._before - batches_in(disk, copy.folder) if batch.base >= copy.comparable_from}
        if not gone or disk.free_bytes is not None:  # a full disk keeps no ordinary tail
            return True
        gone -= batches_below(disk, set_aside.FOLDER) | batches_below(disk, cut_off.FOLDER)
        if isinstance(request, Truncate):
            gone = {batch for batch in gone if ledger.find(batch.base) == batch}
            for other in machine.cluster.machines.values():  # a bad block is copied again from there
                gone -= batches_in(other.disk, copy.folder)
                removed_below = other.disk_logs.by_folder.get(copy.folder, copy).comparable_from
                gone = {batch for batch in gone if batch.base >= removed_below}  # by retention or compaction
        if gone:
            raise InvariantViolated(f"bytes-kept: {machine.name} has destroyed {min(gone)} of {copy.folder}")
        return True

"""The rule `packs-lossless`: an exchange replaces a committed segment by the same batches, and is on the disk."""

from __future__ import annotations

from simulation.committed_log import CommittedLog
from simulation.kept_bytes_invariants import batches_of_segment

from zbroker.core.log import file_names
from zbroker.core.log.packs.requests import ExchangePacked
from zbroker.core.log.storage import StorageRequest
from zbroker.testing.simulator.cluster import Machine, Process
from zbroker.testing.simulator.disk_logs import DiskLog, StoredBatch
from zbroker.testing.simulator.errors import InvariantViolated


class PackObserver:
    """Compares a segment before and after each exchange."""

    def __init__(self) -> None:
        self._request: ExchangePacked | None = None
        self._process: Process | None = None
        self._before: set[StoredBatch] = set()

    def on_disk_request(self, process: Process, request: StorageRequest) -> None:
        self._request = None
        if not isinstance(request, ExchangePacked):
            return
        disk = process.machine.disk
        path = file_names.path(request.owner, request.base, file_names.LOG)
        if disk.size(path) < 0:
            raise InvariantViolated(f"packs-lossless: {process.name} brings back {path}, which is gone")
        self._request = request
        self._process = process
        self._before = batches_of_segment(disk, request.owner, request.base)

    def check(self, machine: Machine, copy: DiskLog, ledger: CommittedLog) -> bool:
        """Checks the request that has just run. Returns whether it has exchanged a segment."""
        request = self._request
        self._request = None
        if request is None or machine.process is not self._process or not copy.is_exact:
            return False
        disk = machine.disk
        path = file_names.path(request.owner, request.base, file_names.LOG)
        if disk.size(path) >= 0:
            return False
        packs = f"packs-lossless: {machine.name} has packed {path}"
        if changed := self._before ^ batches_of_segment(disk, request.owner, request.base):
            raise InvariantViolated(f"{packs}, and only one form has {min(changed)}")
        if max(self._before).next > ledger.end and ledger.lost_from is None:
            raise InvariantViolated(f"{packs}, and only the offsets below {ledger.end} are committed")
        packed = file_names.packed_path(path)
        after_power_loss = (disk.after_power_loss(path), disk.after_power_loss(packed))
        if after_power_loss != (None, disk._file(packed).cached) and not (disk.lies or disk.puts_off):
            raise InvariantViolated(f"{packs}, and a power failure would undo a part of that")
        return True

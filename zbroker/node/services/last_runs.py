"""The last run of each scheduled service, in the data folder, so that a restart neither loses nor repeats a run.

A file that cannot be read or written is reported, and keeps no service from running.
"""

from __future__ import annotations

import threading
from collections.abc import Collection
from pathlib import Path

import msgspec
from msgspec.structs import replace

from zbroker._util.flush import flush, flush_folder
from zbroker.broker.interfaces import ReportEvent
from zbroker.config.schedule import check_schedule
from zbroker.node.services.schedule import LastRun

FILE = "services.json"


class LastRuns:
    """The file, which the constructor reads. Only `get` never blocks."""

    def __init__(self, folder: Path, report: ReportEvent) -> None:
        self._file = folder / FILE
        self._report = report
        self._lock = threading.Lock()
        self._runs = self._load()

    def get(self, name: str) -> LastRun | None:
        """Returns a service's last run, or None if the service is new."""
        return self._runs.get(name)

    def save(self, name: str, run: LastRun | None) -> None:
        """Replaces or forgets a service's last run."""
        with self._lock:
            if run is None:
                self._runs.pop(name, None)
            else:
                self._runs[name] = run
            self._write(self._runs)

    def keep_only(self, names: Collection[str]) -> None:
        """Forgets all other services, so that a schedule which is put back into the file makes nothing up."""
        for name in list(self._runs):
            if name not in names:
                self.save(name, None)

    def _write(self, runs: dict[str, LastRun]) -> None:
        partial = self._file.with_suffix(".partial")
        try:
            with partial.open("wb") as file:
                file.write(msgspec.json.encode(runs))
                file.flush()
                flush(file.fileno())
            partial.replace(self._file)
            flush_folder(self._file.parent)
        except OSError as error:
            self._report("service_runs_unknown", file=str(self._file), error=error.strerror)

    def _load(self) -> dict[str, LastRun]:
        try:
            runs = msgspec.json.decode(self._file.read_bytes(), type=dict[str, LastRun])
            return {name: replace(run, schedule=check_schedule(run.schedule)) for name, run in runs.items()}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, msgspec.DecodeError) as error:
            self._report("service_runs_unknown", file=str(self._file), error=str(error))
            return {}

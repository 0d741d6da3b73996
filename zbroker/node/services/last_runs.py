"""The last run of each scheduled service, in the data folder, so that a restart neither loses nor repeats a run.

A file that cannot be read or written is reported, and keeps no service from running.
"""

from __future__ import annotations

import threading
from collections.abc import Collection
from pathlib import Path
from typing import Annotated

import msgspec

from zbroker._util.flush import flush, flush_folder
from zbroker.broker.interfaces import ReportEvent

FILE = "services.json"

Time = Annotated[float, msgspec.Meta(ge=0, le=2**37)]


class LastRun(msgspec.Struct, frozen=True):
    """The last run that has ended by itself. Times are seconds since the epoch.

    Attributes:
        schedule: the cron expression at that time.
        began: when the run began; before a schedule's first run, when that schedule was first seen.
        ended: None before the first run.
        status: the exit status; None if the process could not be started.
        succeeded: when the last successful run ended.
    """

    schedule: str
    began: Time
    ended: Time | None = None
    status: int | None = None
    succeeded: Time | None = None


class LastRuns:
    """The file. It is read at the first use. For any thread that may block."""

    def __init__(self, folder: Path, report: ReportEvent) -> None:
        self._file = folder / FILE
        self._report = report
        self._lock = threading.Lock()
        self._runs: dict[str, LastRun] | None = None

    def get(self, name: str) -> LastRun | None:
        """Returns a service's last run, or None if the service is new."""
        with self._lock:
            return self._load().get(name)

    def save(self, name: str, run: LastRun) -> None:
        """Replaces a service's last run."""
        with self._lock:
            runs = self._load()
            runs[name] = run
            self._write(runs)

    def keep_only(self, names: Collection[str]) -> None:
        """Forgets all other services, so that a schedule which is put back into the file makes nothing up."""
        with self._lock:
            runs = self._load()
            removed = [name for name in runs if name not in names]
            for name in removed:
                del runs[name]
            if removed:
                self._write(runs)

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
        if self._runs is None:
            self._runs = {}
            try:
                self._runs = msgspec.json.decode(self._file.read_bytes(), type=dict[str, LastRun])
            except FileNotFoundError:
                pass
            except (OSError, ValueError, msgspec.DecodeError) as error:
                self._report("service_runs_unknown", file=str(self._file), error=str(error))
        return self._runs

"""Keeps each scheduled service's last run in the data folder, so that a restart neither loses nor repeats a run.

A file that cannot be read or written is reported, and keeps no service from running.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Collection, Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from zbroker.base.system.flush import flush_folder, write_durably
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.node.config.schedule import check_schedule
from zbroker.node.services.schedule import LastRun

FILE = "services.json"
RUN_BYTES = 512
SPARE_RUNS = 4
"""The file is padded with spaces, so that its entries can grow, and this many can be added, on a full disk."""


class LastRuns:
    """The file, which the constructor reads. Only `get` never blocks.

    Attributes:
        is_written: False from a failed write until the next successful `save`.
    """

    def __init__(self, folder: Path, report: ReportEvent) -> None:
        self.is_written = True
        self._file = folder / FILE
        self._report = report
        self._lock = threading.Lock()
        self._was_unreadable = False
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
        """Forgets all other services. If one is put back later, its runs in between do not count as missed."""
        for name in list(self._runs):
            if name not in names:
                self.save(name, None)

    def mark_unknown(self, schedules: Mapping[str, str], now: float) -> None:
        """Gives these services a failed run if the file was unreadable, since it may have recorded a failure."""
        if self._was_unreadable:
            problem = f"has an unknown outcome, because {FILE} could not be read"
            for name, schedule in schedules.items():
                self.save(name, LastRun(schedule, began=now, ended=now, problem=problem))

    def _write(self, runs: dict[str, LastRun]) -> None:
        content = msgspec.json.encode(runs) + b"\n"
        try:
            if not self._replace(content.ljust(RUN_BYTES * (len(runs) + SPARE_RUNS))):
                self._overwrite(content)
        except OSError as error:
            if self.is_written:
                self._report("service_runs_unknown", file=str(self._file), error=error.strerror)
            self.is_written = False
        else:
            self.is_written = True

    def _replace(self, content: bytes) -> bool:
        """Replaces the file atomically. Returns False if the disk has no room for a second file."""
        partial = self._file.with_suffix(".partial")
        try:
            with partial.open("wb") as file:
                write_durably(file, content)
        except OSError as error:
            partial.unlink(missing_ok=True)
            if error.errno in (errno.ENOSPC, errno.EDQUOT) and self._file.exists():
                return False
            raise
        partial.replace(self._file)
        flush_folder(self._file.parent)
        return True

    def _overwrite(self, content: bytes) -> None:
        """Writes into the file's own blocks. Without a record, each restart would repeat the last run."""
        with self._file.open("r+b") as file:
            size = file.seek(0, os.SEEK_END)
            write_durably(file, b" " * (len(content) - size))  # if the file cannot grow, it stays valid
            file.seek(0)
            write_durably(file, content.ljust(size))

    def _load(self) -> dict[str, LastRun]:
        try:
            runs = msgspec.json.decode(self._file.read_bytes(), type=dict[str, LastRun])
            return {name: replace(run, schedule=check_schedule(run.schedule)) for name, run in runs.items()}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, msgspec.DecodeError) as error:
            self._report("service_runs_unknown", file=str(self._file), error=str(error))
            self._was_unreadable = True
            return {}

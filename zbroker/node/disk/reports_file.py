"""Keeps a node's `SavedReports` in its data folder. A thread writes them, because a disk that hangs may block.

The file only carries findings over a restart. So a file that cannot be read or written never stops a node.
"""

from __future__ import annotations

import contextlib
import threading
from pathlib import Path

import msgspec

from zbroker.base.system.flush import flush_folder, write_durably
from zbroker.core.broker.health.report_saver import SavedReports

FILE = "reports.json"
CLOSE_TIMEOUT_S = 2.0


class ReportsFile:
    """The file, which the constructor reads. It exists only while there are reports.

    Attributes:
        reports: what the file has, or is about to get.
    """

    def __init__(self, folder: Path) -> None:
        self._file = folder / FILE
        self.reports = self._load()
        self._written = self.reports
        self._is_closing = False
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run, name="reports", daemon=True)
        self._thread.start()

    def save(self, reports: SavedReports | None) -> None:
        """Has the reports written, unless they are those of the last call. Never blocks."""
        if reports is not self.reports:
            with self._changed:
                self.reports = reports
                self._changed.notify()

    def close(self) -> None:
        """Waits for the last write, but not for a disk that hangs."""
        with self._changed:
            self._is_closing = True
            self._changed.notify()
        self._thread.join(CLOSE_TIMEOUT_S)

    def _load(self) -> SavedReports | None:
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=SavedReports)
        except (OSError, ValueError, msgspec.DecodeError):
            return None

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._is_closing or self.reports is not self._written)
                if self.reports is self._written:
                    return
                self._written = self.reports
            with contextlib.suppress(OSError):  # a full or failing disk has findings of its own
                self._write(self._written)

    def _write(self, reports: SavedReports | None) -> None:
        if reports is None:
            self._file.unlink()
        else:
            self._replace(msgspec.json.encode(reports))
        flush_folder(self._file.parent)

    def _replace(self, content: bytes) -> None:
        partial = self._file.with_suffix(".partial")
        try:
            with partial.open("wb") as file:
                write_durably(file, content)
            partial.replace(self._file)
        finally:
            partial.unlink(missing_ok=True)

"""Watches the disk on a thread of its own, because a call to a disk that hangs would block the reactor.

The node asks for a check every `INTERVAL_S`, and reads the results from the monitor's attributes on a later tick. It
needs them for its findings about free space, and to stop if its data folder has been removed.
"""

from __future__ import annotations

import contextlib
import shutil
import threading

from zbroker.core.broker.partitions.disk_share import Measurement
from zbroker.core.log import file_names, set_aside
from zbroker.core.log.journal import frames
from zbroker.errors import DataFolderError
from zbroker.node.disk.data_folder import DataFolder

INTERVAL_S = 2.0
"""How often the node asks for a check."""


class DiskMonitor:
    """Checks on request how much space the disk has, what is set aside, and whether the data folder exists.

    It also has spare files made for new logs, and the reserve for packing filled.

    If somebody removes the folder, the node still writes to its open files, but these vanish when the process ends.

    Attributes:
        measured: the disk's space, as far as this user may write to it; None until that is known.
        set_aside: the names of the folders with records that were set aside.
        producers: how many producers each log remembers. The node sets it, and the spare files are sized by it.
        error: set once the folder is gone; the node must stop.
    """

    def __init__(self, folder: DataFolder) -> None:
        self.measured: Measurement | None = None
        self.set_aside: list[str] = []
        self.producers: list[int] = []
        self.error: DataFolderError | None = None
        self._folder = folder
        self._written = 0
        self._is_closed = False
        self._asked = threading.Event()
        threading.Thread(target=self._run, name="room", daemon=True).start()

    def check(self, written: int) -> None:
        """Asks for a check, without waiting.

        `written` is the node's count of written bytes. It comes back in the measurement, so that the caller can tell
        which writes the measured free space already reflects.
        """
        self._written = written
        self._asked.set()

    def close(self) -> None:
        """Ends the thread after its present check."""
        self._is_closed = True
        self._asked.set()

    def _run(self) -> None:
        while not self._is_closed:
            with contextlib.suppress(OSError):
                self._check()
            if self.error is not None:
                return
            self._asked.wait()
            self._asked.clear()

    def _check(self) -> None:
        if self._folder.exists():
            written = self._written
            usage = shutil.disk_usage(self._folder.path)
            aside = self._folder.path / set_aside.FOLDER
            copies = [each for each in aside.glob("*/*") if each.suffix in (file_names.LOG, file_names.PACK)]
            copies += aside.glob(f"*/{frames.NAME}")
            copies += self._folder.path.glob(frames.DAMAGE_MARKER)
            self.set_aside = sorted({copy.parent.name for copy in copies})
            self.measured = Measurement(usage.free, usage.used + usage.free, written)
            self._folder.fill_spares(self.producers)
            self._folder.fill_pack_reserve()
        else:
            self.error = DataFolderError(
                f"the data folder {self._folder.path} was removed or moved while the node ran, and what is written now "
                "would be lost; put it back where it was, and start the node again"
            )

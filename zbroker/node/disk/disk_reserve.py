"""Reserved disk space, so that a node with a full disk can still vote and delete old records.

New records never use the reserve. These writes may:

- the metadata log and votes;
- the small files of every log: without them, neither retention nor a deletion of records could free space;
- the output of compaction and of packing, and the replay of the journal, which may take half of the reserve.

The reserve is the file `reserve` at the top of the data folder. The file shrinks in steps when space is needed, and
grows again once the disk has plenty. If the freed space is not the node's to use, `spare_files` take over.

A packed segment is larger than this reserve. So a node that packs has a second one, `pack-reserve`, only for packing.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from zbroker.base.system import files as system
from zbroker.node.disk.spare_files import SpareFiles

T = TypeVar("T")

NAME = "reserve"
SIZE = 4 << 20
PACKS_NAME = "pack-reserve"
PACKS_SIZE = 32 << 20
"""Enough for a segment of the default size that packs to a quarter."""
STEP = 64 << 10
PLENTY = 4
"""The reserve grows only if the disk has this many times the missing bytes free, so as not to fill the disk itself."""

FULL = frozenset((errno.ENOSPC, errno.EDQUOT))


class DiskReserve:
    """The reserve of one data folder. Thread-safe."""

    def __init__(self, folder: Path, size: int = SIZE, name: str = NAME) -> None:
        """Does not touch the disk until `fill` or `run` is called.

        Args:
            folder: the data folder, which need not exist yet.
            size: bytes to reserve.
            name: the name of the reserve's file.
        """
        self._path = folder / name
        self.size = size
        self.spares = SpareFiles(folder)
        self._lock = threading.Lock()
        self.missing = 0
        """Bytes that the reserve lacks at present."""

    @property
    def is_used_up(self) -> bool:
        """Whether nothing is left to free."""
        return self.missing >= self.size

    def fill(self) -> None:
        """Fills the reserve up if the disk has plenty of free space. A full disk is no error."""
        with self._lock, contextlib.suppress(OSError):
            fd = system.open_file(self._path, os.O_RDWR | os.O_CREAT, 0o644)
            try:
                held = os.fstat(fd).st_size
                self.missing = max(0, self.size - held)
                if shutil.disk_usage(self._path.parent).free < PLENTY * self.missing:
                    return
                while self.missing:
                    # Real zeros: a sparse file would reserve no space.
                    held += system.pwrite(fd, bytes(min(STEP, self.missing)), held)
                    self.missing = self.size - held
            finally:
                os.close(fd)

    def run(self, work: Callable[[], T], keep: int = 0) -> T:
        """Runs `work`, which writes a little. If the disk is full, frees a part of the reserve and runs `work` again.

        Args:
            work: may be called several times, and does everything from the start each time.
            keep: bytes of the reserve that `work` must leave.

        Raises:
            OSError: as `work` does; a full disk only once the reserve is down to `keep`.
        """
        while True:
            try:
                done = work()
            except OSError as error:
                if error.errno not in FULL or not self._release(keep):
                    raise
            else:
                if self.missing:
                    self.fill()
                return done

    def _release(self, keep: int) -> bool:
        """Frees one step of the reserve. Returns False if only `keep` bytes are left."""
        with self._lock:
            try:
                held = os.stat(self._path).st_size
            except FileNotFoundError:
                held = 0
            if held <= keep:
                return False
            left = max(keep, held - STEP)
            if left:
                os.truncate(self._path, left)
            else:
                os.unlink(self._path)  # if the disk has no inode left, this frees one
            self.missing = self.size - left
            return True

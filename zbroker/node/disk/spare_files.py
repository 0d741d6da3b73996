"""The folder `spares`: files whose blocks are allocated already, for a disk that gives the node no new block.

ext4 keeps 5% of a disk for root. Once root has used some of that, the blocks that the node frees are root's too, and
`disk_reserve` does not help. But a file can still be written within its own blocks, and be renamed. So a spare takes
the place of a file that cannot grow, and a small file that is replaced becomes a spare.

A new spare is empty, and its blocks lie beyond its end, so that the metadata log can go on appending. That needs Linux.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from zbroker.base.system.files import allocated_bytes, create_allocated
from zbroker.base.system.flush import flush, flush_folder
from zbroker.core.log import file_names

NAME = "spares"
SMALL = 4 << 10
MEDIUM = 128 << 10
"""Room for the last batches of a segment, together with its unused space."""
LARGE = 1280 << 10
"""Room for a whole segment of the metadata log."""
COUNTS = {SMALL: 16, MEDIUM: 4, LARGE: 2}
"""How many spares there are of each capacity. Each log adds a small one, for the producer snapshot of a restart."""
PRODUCER_BYTES = 256
"""Room for one producer in a snapshot."""
SNAPSHOT_MAX = 1 << 20
FOLDERS = [f"folder-{number}" for number in range(5)]
"""Empty folders, for records that are set aside: a new folder needs a block too."""


class SpareFiles:
    """The spares of one data folder. Thread-safe."""

    def __init__(self, data_folder: Path) -> None:
        self._folder = data_folder / NAME
        self._lock = threading.Lock()
        self._filled_for: Counter[int] = Counter()
        self._lent = 0

    @property
    def are_in_use(self) -> bool:
        """Whether spares have been taken, and have not been replaced yet."""
        return self._lent > 0

    def fill(self, logs: int, producers: Sequence[int] = ()) -> None:
        """Makes the spares that are missing for so many logs, as far as the disk has room.

        Args:
            producers: how many producers each log remembers.
        """
        wanted = _wanted_capacities(logs, producers)
        with self._lock, contextlib.suppress(OSError):
            if wanted <= self._filled_for and not self._lent:
                return
            self._folder.mkdir(exist_ok=True)
            for name in FOLDERS:
                (self._folder / name).mkdir(exist_ok=True)
            missing = wanted.copy()
            for capacity, _ in self._list():
                missing[max((each for each in wanted if each <= capacity), default=SMALL)] -= 1
            for capacity in missing.elements():
                create_allocated(self._new_path(), capacity)
            self._filled_for = wanted
            self._lent = 0

    def write(self, path: Path, position: int, data: bytes, *, may_be_large: bool, will_grow: bool) -> bool:
        """Replaces a file by a spare with the file's content and the new data. Returns False if no spare fits.

        Args:
            may_be_large: the file may take one of the few large spares.
            will_grow: the file gets the largest spare, and not the smallest.
        """
        content = bytearray(path.read_bytes() if path.exists() else b"").ljust(position, b"\0")
        content[position : position + len(data)] = data
        with self._lock:
            spares = [spare for size, spare in self._list() if len(content) <= size and (may_be_large or size < LARGE)]
            if not spares:
                return False
            spare = spares[-1] if will_grow else spares[0]
            self._lent += 1
            _overwrite(spare, content)
            spare.rename(path)
            flush_folder(path.parent)
        return True

    def make_folder(self, path: Path) -> bool:
        """Creates a folder and its parent folders from spares. Returns False if too few are left."""
        with self._lock:
            missing = [folder for folder in (path, *path.parents) if not folder.exists()]
            spares = [self._folder / name for name in FOLDERS if (self._folder / name).exists()]
            if len(spares) < len(missing):
                return False
            self._filled_for = Counter()
            for spare, folder in zip(spares, reversed(missing), strict=False):
                spare.rename(folder)
        return True

    def replace(self, old: Path, new: Path) -> None:
        """Renames a file. If that replaces a small file, the latter becomes a spare."""
        size_max = SNAPSHOT_MAX if new.name.endswith(file_names.PRODUCER_SNAPSHOT) else MEDIUM
        with self._lock:
            with contextlib.suppress(OSError):
                if self._lent > 0 and new.stat().st_size <= size_max:
                    os.link(new, self._new_path())
                    self._lent -= 1
            old.rename(new)
            flush_folder(new.parent)  # else a power cut could give an overwritten spare its old name back

    def _list(self) -> list[tuple[int, Path]]:
        """Returns the spares with their capacities, the smallest first, and removes those that are of no use."""
        spares = []
        for path in self._folder.glob("*"):
            if path.name in FOLDERS:
                continue
            status = path.stat()
            capacity = allocated_bytes(status)
            # A copy of the folder lacks the blocks. After a crash in `replace`, a spare may still be in use.
            if not capacity or status.st_nlink > 1:
                path.unlink()
            else:
                spares.append((capacity, path))
        return sorted(spares)

    def _new_path(self) -> Path:
        return self._folder / os.urandom(6).hex()


def _wanted_capacities(logs: int, producers: Sequence[int]) -> Counter[int]:
    """Returns how many spares there should be of each capacity."""
    wanted = Counter(COUNTS)
    wanted[SMALL] += logs
    sizes = [min(count * PRODUCER_BYTES, SNAPSHOT_MAX) for count in producers if count * PRODUCER_BYTES > SMALL]
    capacities = [1 << (size - 1).bit_length() for size in sizes]  # so a growing log rarely needs a new spare
    wanted.update(capacities)
    if capacities:
        wanted[max(capacities)] += 1  # a snapshot exists twice while it is replaced
    return wanted


def _overwrite(path: Path, content: bytearray) -> None:
    with path.open("r+b") as file:
        file.write(content)
        file.flush()
        if path.stat().st_size > len(content):  # any truncation frees the blocks beyond the end
            file.truncate()
        flush(file.fileno())

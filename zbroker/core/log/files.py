"""The file operations over which storage requests run: real files, simulated files, or a view of either."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from zbroker.protocol.batch import Buffer


class Files(Protocol):
    """Blocking file operations below a data folder. Paths are relative to it, with `/` between their parts.

    All raise the operating system's `OSError`.
    """

    def list(self, folder: str) -> list[str]:
        """The names in a folder, sorted; none if there is no such folder."""
        ...

    def size(self, path: str) -> int:
        """A file's size in bytes, -1 if there is no such file."""
        ...

    def free_space(self) -> int:
        """Returns how many more bytes the disk takes."""
        ...

    def read(self, path: str, position: int, length: int) -> bytes:
        """Up to `length` bytes; fewer only where the file ends."""
        ...

    def write(self, path: str, position: int, buffers: Sequence[Buffer]) -> None:
        """Writes the buffers back to back from a position on. Creates the file if there is none."""
        ...

    def write_back(self, path: str, position: int, data: Buffer) -> None:
        """Writes acknowledged records into their segment again. Unlike new records, they may use reserved space."""
        ...

    def flush(self, path: str) -> None:
        """Returns once the file's bytes and its size are on the disk itself."""
        ...

    def flush_folder(self, folder: str) -> None:
        """Returns once the names in the folder are on the disk itself."""
        ...

    def flush_together(self, paths: Sequence[str]) -> bool:
        """Tries to flush files and folders with one flush. Returns False if the caller has to flush each."""
        ...

    def truncate(self, path: str, length: int) -> None:
        """Sets a file's length: cuts it, or fills it up with zeros."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Renames a file or folder, and atomically replaces a file with the new name."""
        ...

    def remove(self, path: str) -> None:
        """Removes a file."""
        ...

    def make_folder(self, folder: str) -> None:
        """Creates a folder and those above it, if they are not there."""
        ...

    def remove_empty_folder(self, folder: str) -> None:
        """Removes a folder, and fails if anything is in it."""
        ...

    def remove_folder(self, folder: str) -> None:
        """Removes a folder with everything in it."""
        ...

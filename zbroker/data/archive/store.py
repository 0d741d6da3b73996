"""Defines the storage that an archive needs (`Store`), and implements it for a local or mounted folder.

An archive may also lie in S3, so the interface has only what both can do. Its key operation is `set_once`, a write
that only the first of several writers wins. Bridges use it instead of locks to agree on the next file.

Paths are relative to the store, with `/` between their parts. Every method raises `OSError` if the store fails.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import shutil
from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import fs

from zbroker.base.mounts import mount_problem
from zbroker.base.system.file_names import exact_path
from zbroker.base.system.flush import flush, flush_folder
from zbroker.errors import ZBrokerError

_CONTENT = "content"


class ArchiveError(ZBrokerError):
    """An archive cannot be used, and waiting does not help. The message says what to do."""


class Unreadable(OSError):
    """A file exists, and its store does not hand it out, as for an object in cold storage. The message names it."""


class Store(ABC):
    """A tree of files.

    Attributes:
        location: the store as the user has named it.
        filesystem, root: the same for pyarrow.
    """

    location: str
    filesystem: Any
    root: str

    def full_path(self, path: str) -> str:
        """Returns a path as `filesystem` takes it."""
        return f"{self.root}/{path}".rstrip("/")

    def exists(self, path: str) -> bool:
        """Returns whether there is a file or a folder."""
        return bool(self.filesystem.get_file_info(self.full_path(path)).type != fs.FileType.NotFound)

    def is_folder(self, path: str) -> bool:
        """Returns whether there is a folder."""
        return bool(self.filesystem.get_file_info(self.full_path(path)).type == fs.FileType.Directory)

    def open(self, path: str) -> Any:
        """Opens a file for reading."""
        return self.filesystem.open_input_file(self.full_path(path))

    def delete(self, path: str) -> None:
        """Deletes a file if it exists."""
        with contextlib.suppress(FileNotFoundError):
            self.filesystem.delete_file(self.full_path(path))

    @abstractmethod
    def names(self, folder: str) -> list[str]:
        """Returns the names in a folder, which need not exist."""

    @abstractmethod
    def make_folder(self, folder: str) -> None:
        """Creates a folder and its parents. The root is created only if the folder is the root."""

    @abstractmethod
    def writing(self, path: str) -> contextlib.AbstractContextManager[Any]:
        """Opens a new file for writing. It is durable when the block has ended."""

    @abstractmethod
    def move(self, source: str, target: str) -> None:
        """Renames a file durably. The target appears whole or not at all."""

    @abstractmethod
    def set_once(self, path: str, content: bytes) -> bytes:
        """Stores a small value unless the path has a value. Returns the value that the path has from now on."""

    @abstractmethod
    def get(self, path: str) -> bytes | None:
        """Returns the value that `set_once` has stored, or None."""

    def unset(self, path: str) -> None:
        """Removes a value of `set_once` that nobody needs any more, if it exists."""
        self.delete(path)


class FolderStore(Store):
    """A folder. It needs neither hard links nor locks, which network shares often lack."""

    def __init__(self, location: str) -> None:
        self.location = location
        folder = Path(location).expanduser().absolute()
        self._folder = exact_path(folder)  # an older archive may have a folder such as aux.power
        self.filesystem = fs.LocalFileSystem()
        self.root = folder.as_posix()

    def full_path(self, path: str) -> str:
        return str(self._folder / path)

    def names(self, folder: str) -> list[str]:
        try:
            return os.listdir(self._folder / folder)
        except FileNotFoundError:
            return []

    def make_folder(self, folder: str) -> None:
        if not folder:
            if problem := mount_problem(self._folder):
                raise OSError(problem)
            _make_folder(self._folder, 0o700)  # the files keep the umask, so opening this folder opens the archive
        path = self._folder
        for part in Path(folder).parts:
            path /= part
            _make_folder(path)

    @contextlib.contextmanager
    def writing(self, path: str) -> Iterator[Any]:
        with _new_file(self._folder / path) as file:
            yield pa.PythonFile(file, mode="w")

    def move(self, source: str, target: str) -> None:
        os.replace(self._folder / source, self._folder / target)
        _flush_folder((self._folder / target).parent)

    def set_once(self, path: str, content: bytes) -> bytes:
        # No file system lets a folder replace a folder that has a file. So a value is a folder with one file.
        target = self._folder / path
        draft = target.with_name(f".{secrets.token_hex(8)}")
        try:
            draft.mkdir()
            with _new_file(draft / _CONTENT) as file:
                file.write(content)
            draft.rename(target)
        except OSError:
            shutil.rmtree(draft, ignore_errors=True)
            if not target.exists():
                raise
        _flush_folder(target.parent)
        return (target / _CONTENT).read_bytes()

    def get(self, path: str) -> bytes | None:
        try:
            return (self._folder / path / _CONTENT).read_bytes()
        except FileNotFoundError:
            return None

    def unset(self, path: str) -> None:
        shutil.rmtree(self._folder / path, ignore_errors=True)


def _make_folder(path: Path, mode: int = 0o777) -> None:
    if not path.is_dir():
        path.mkdir(mode, exist_ok=True)
        _flush_folder(path.parent)


@contextlib.contextmanager
def _new_file(path: Path) -> Iterator[Any]:
    with path.open("xb") as file:
        yield file
        file.flush()
        flush(file.fileno())
    _flush_folder(path.parent)


def _flush_folder(path: Path) -> None:
    try:
        flush_folder(path)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # some shares flush only files
            raise

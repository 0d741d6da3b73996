"""Gives DuckDB a file system that verifies the checksums of zbroker's Parquet files while DuckDB reads them.

DuckDB ignores checksums, so a damaged file could silently give a wrong answer. Checking whole files beforehand would be
slow, since a query usually needs only a few columns and row groups, and only DuckDB knows which. So each file gets a
`zbroker://` URL, and every range of bytes is checked against the file's seal on its way to DuckDB. An old archived file
without a seal is verified as a whole, before its data is first read.
"""

from __future__ import annotations

import os
import weakref
from datetime import UTC, datetime
from pathlib import Path
from threading import get_ident
from typing import Any, Protocol

import fsspec

from zbroker.data.archive.folders import TopicFiles
from zbroker.data.archive.seal import Damaged, SealedReader
from zbroker.data.archive.store import ArchiveError

_NEVER_CHANGED = datetime.fromtimestamp(0, UTC)


class Source(Protocol):
    """A sealed file."""

    @property
    def size(self) -> int:
        """The file's bytes."""

    def read_at(self, size: int, start: int) -> bytes:
        """Returns bytes without a check."""

    def failure(self, cause: Damaged | OSError) -> Exception:
        """Returns the error for a read that has failed."""

    def check_unsealed(self, *, reads_data: bool) -> None:
        """Raises an error unless a read of the footer, or of the data, can be trusted without a seal."""


def read_file(path: str | Path, size: int, start: int) -> bytes:
    """Returns some bytes of a file. It is opened for each read, because DuckDB does not close all of its handles."""
    with open(path, "rb", buffering=0) as source:
        source.seek(start)
        return source.read(size)


class CheckedFiles(fsspec.AbstractFileSystem):  # type: ignore[misc]
    """Has the files that were added, and the methods that DuckDB calls."""

    protocol = "zbroker"
    cachable = False

    def __init__(self) -> None:
        super().__init__()
        self._files: weakref.WeakValueDictionary[str, Source] = weakref.WeakValueDictionary()
        self._archived: dict[str, _ArchivedFile] = {}

    def add(self, folder: TopicFiles, name: str) -> str:
        """Returns the URL at which DuckDB finds an archive's file."""
        file = _ArchivedFile(folder, name)
        url = self.show(folder.path(name), file)
        self._archived[url] = file
        return url

    def show(self, name: str, source: Source) -> str:
        """Returns the URL at which DuckDB finds a file, for as long as the caller keeps the file."""
        url = f"{self.protocol}://{name}"
        self._files[url] = source
        return url

    def exists(self, path: str) -> bool:
        return path in self._files

    def glob(self, path: str) -> list[str]:
        return [path]

    def size(self, path: str) -> int:
        return self._files[path].size

    def modified(self, _path: str) -> datetime:
        return _NEVER_CHANGED

    def open(self, path: str, *_arguments: Any, **_options: Any) -> _Handle:
        return _Handle(self._files[path])


class _ArchivedFile:
    """A `Source` that is never repaired, since it may be the only copy."""

    def __init__(self, folder: TopicFiles, name: str) -> None:
        self._folder = folder
        self._name = name
        self._path = folder.store.full_path(folder.path(name))
        self._is_verified = False
        self._find_size()  # a missing file fails the query before DuckDB has begun

    @property
    def size(self) -> int:
        """The present size, since a bridge may have removed erased rows."""
        return self._find_size()

    def _find_size(self) -> int:
        try:
            return os.stat(self._path).st_size
        except OSError as error:
            raise self.failure(error) from None

    def read_at(self, size: int, start: int) -> bytes:
        return read_file(self._path, size, start)

    def failure(self, cause: Damaged | OSError) -> ArchiveError:
        if isinstance(cause, Damaged):
            return self._folder.damage_error(self._name, cause)
        path = self._folder.describe(self._name)
        return ArchiveError(f"{path} was deleted, or its storage fails ({cause.strerror}); run the query again")

    def check_unsealed(self, *, reads_data: bool) -> None:
        if reads_data and not self._is_verified:
            self._folder.verify(self._name)
            self._is_verified = True


class _Handle:
    """An open file with a position for each thread, because DuckDB's threads seek and read on it without a lock."""

    def __init__(self, file: Source) -> None:
        self._file = file
        self._size = file.size
        # No `threading.local`: Python may forget a thread of DuckDB between two calls.
        self._positions: dict[int, int] = {}
        self._reader: SealedReader | None = None

    def seek(self, position: int) -> None:
        self._positions[get_ident()] = position

    def tell(self) -> int:
        return self._positions.get(get_ident(), 0)

    def read(self, size: int) -> bytes:
        file = self._file
        start = self.tell()
        try:
            reader = self._reader or SealedReader(file.read_at, self._size)
            self._reader = reader
            data = reader.read(start, size)
            if not reader.is_sealed:
                file.check_unsealed(reads_data=start + len(data) <= reader.data_size)
        except ArchiveError:
            raise
        except (Damaged, OSError) as error:
            raise file.failure(error) from None
        self.seek(start + len(data))
        return data

    def close(self) -> None:
        self._reader = None

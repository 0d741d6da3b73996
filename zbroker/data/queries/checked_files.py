"""A file system through which DuckDB reads an archive's folder. DuckDB itself ignores checksums.

Only DuckDB knows which parts of which files a query needs, so the bytes are checked on their way to DuckDB.
"""

from __future__ import annotations

import os
from datetime import UTC, datetime
from threading import get_ident
from typing import Any

import fsspec

from zbroker.data.archive.folders import TopicFiles
from zbroker.data.archive.seal import Damaged, SealedReader
from zbroker.data.archive.store import ArchiveError

_NEVER_CHANGED = datetime.fromtimestamp(0, UTC)


class CheckedFiles(fsspec.AbstractFileSystem):  # type: ignore[misc]
    """Has the files that were added, and the methods that DuckDB calls."""

    protocol = "zbroker"
    cachable = False

    def __init__(self) -> None:
        super().__init__()
        self._files: dict[str, _File] = {}

    def add(self, folder: TopicFiles, name: str) -> str:
        """Returns the URL at which DuckDB finds a file."""
        url = f"{self.protocol}://{folder.path(name)}"
        self._files[url] = _File(folder, name)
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


class _File:
    """What all handles of a file share."""

    def __init__(self, folder: TopicFiles, name: str) -> None:
        self.folder = folder
        self.name = name
        self._path = folder.store.full_path(folder.path(name))
        self._is_verified = False
        try:
            self.size = os.stat(self._path).st_size
        except OSError as error:
            raise self.read_error(error) from None

    def read_at(self, size: int, start: int) -> bytes:
        with open(self._path, "rb") as source:  # for each read, because DuckDB does not close all of its handles
            source.seek(start)
            return source.read(size)

    def read_error(self, cause: OSError) -> ArchiveError:
        path = self.folder.describe(self.name)
        return ArchiveError(f"{path} was deleted, or its storage fails ({cause.strerror}); run the query again")

    def verify_once(self) -> None:
        if not self._is_verified:
            self.folder.verify(self.name)
            self._is_verified = True


class _Handle:
    """An open file with a position for each thread, because DuckDB's threads seek and read on it without a lock."""

    def __init__(self, file: _File) -> None:
        self._file = file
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
            reader = self._reader or SealedReader(file.read_at, file.size)
            self._reader = reader
            data = reader.read(start, size)
        except Damaged as error:
            raise file.folder.damage_error(file.name, error) from None
        except OSError as error:
            raise file.read_error(error) from None
        end = start + len(data)
        self.seek(end)
        if not reader.is_sealed and end <= reader.data_size:
            file.verify_once()
        return data

    def close(self) -> None:
        self._reader = None

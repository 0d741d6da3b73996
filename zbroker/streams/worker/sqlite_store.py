"""Keeps the local copy of a task's state in an SQLite file, as sorted keys with values.

The file only saves time at a start: the task's commit log can always restore the state. So a damaged file is deleted,
and the last writes may be lost. Each write is all or nothing, and includes how far the commit log is copied.

A process locks its file for as long as it owns the task. If a frozen owner still has the lock, the next owner takes
another file, so that neither waits for the other or sees its writes.

SQLite does not notice a flipped bit in a row. So a value has a CRC, which is checked when it is read. A damaged key
would never be read; each key is stored twice, and the copies are compared when the file is opened.

Each of SQLite's commits writes whole pages. So small writes share a transaction, and after a kill the store is as it
was some writes ago.
"""

from __future__ import annotations

import contextlib
import itertools
import sqlite3
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from zlib import crc32

from zbroker.base.system.file_names import local_name
from zbroker.errors import AppFailed
from zbroker.streams.state_store import LocalStoreDamaged
from zbroker.streams.task.progress import FORMAT, StateFormat

KEYS_A_QUERY = 500
ROWS_A_STATEMENT = (128, 16, 1)
"""A row costs half as much in a long statement. With few lengths, SQLite compiles each statement only once."""
SAVE_AFTER_ROWS = 1000
SAVE_AFTER_SECONDS = 300.0
"""A transaction ends with the write that reaches one of these limits, or when the store is closed."""
_SETUP = f"""
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    PRAGMA wal_autocheckpoint = 4000;
    BEGIN EXCLUSIVE;
    CREATE TABLE IF NOT EXISTS state (key BLOB PRIMARY KEY, copy BLOB, crc INTEGER, value BLOB) WITHOUT ROWID;
    PRAGMA user_version = {FORMAT};
    COMMIT;
"""
_SYSTEM_ERRORS = ("SQLITE_FULL", "SQLITE_IOERR", "SQLITE_CANTOPEN", "SQLITE_PERM", "SQLITE_READONLY_")


@cache
def _upsert(rows: int) -> str:
    """Returns the statement that sets so many rows. It takes `_upsert_arguments`."""
    # Python 3.12.0 to 3.12.3 warn of each numbered placeholder, so a key is bound twice.
    values = ",".join(["(?, ?, ?, ?)"] * rows)
    return (
        f"INSERT INTO state VALUES {values} ON CONFLICT (key) DO UPDATE SET crc = excluded.crc, value = excluded.value"
    )


def _upsert_arguments(keys: list[bytes], values: list[bytes]) -> list[object]:
    """Returns each row's key, key, CRC and value. Slices are faster than a loop."""
    arguments: list[object] = [None] * (4 * len(keys))
    arguments[0::4] = map(bytearray, keys)
    arguments[1::4] = arguments[0::4]
    arguments[2::4] = map(crc32, values)
    arguments[3::4] = map(bytearray, values)
    return arguments


@cache
def _delete(rows: int) -> str:
    return f"DELETE FROM state WHERE key IN ({','.join('?' * rows)})"


def _in_parts(keys: list[bytes]) -> Iterator[list[bytes]]:
    """Yields the keys for each statement."""
    first = 0
    for rows in ROWS_A_STATEMENT:
        while first + rows <= len(keys):
            yield keys[first : first + rows]
            first += rows


class _Locked(Exception):
    """Another process has the file."""


class SqliteStore:
    """A `LocalStore` in a file, or in a temporary one."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._unsaved_rows = 0
        self._saved_at = time.monotonic()
        self._db = sqlite3.connect(path or "", timeout=0, check_same_thread=False)
        try:
            with self._translated():
                (found,) = self._db.execute("PRAGMA user_version").fetchone()
                StateFormat(found).check(f"the local state in {path}")
                self._db.executescript(_SETUP)
                is_whole = self._db.execute("PRAGMA quick_check(1)").fetchall() == [("ok",)]
                if not is_whole or self._db.execute("SELECT 1 FROM state WHERE key IS NOT copy LIMIT 1").fetchall():
                    raise ValueError("its pages or keys are wrong")
        except BaseException:
            self._db.close()
            raise

    @contextlib.contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, ValueError, TypeError) as error:
            name = getattr(error, "sqlite_errorname", "")
            if name.startswith("SQLITE_BUSY"):
                raise _Locked from None
            if name.startswith(_SYSTEM_ERRORS) or self._path is None:
                raise _unusable(self._path or "the temporary folder", error) from error
            self._db.close()
            for suffix in ("-wal", ""):
                Path(f"{self._path}{suffix}").unlink(missing_ok=True)
            raise LocalStoreDamaged(f"{self._path} is damaged ({error})") from error

    def _select(self, condition: str, arguments: Sequence[object]) -> dict[bytes, bytes]:
        with self._translated():
            rows = self._db.execute(f"SELECT key, crc, value FROM state WHERE {condition}", arguments).fetchall()
            found = {key: value for key, crc, value in rows if crc32(value) == crc}
            if len(found) < len(rows):
                raise ValueError("a value does not match its CRC")
            return found

    def get_many(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        found: dict[bytes, bytes] = {}
        for first in range(0, len(keys), KEYS_A_QUERY):
            part = list(map(bytearray, keys[first : first + KEYS_A_QUERY]))
            found |= self._select(f"key IN ({','.join('?' * len(part))})", part)
        return found

    def scan(self, low: bytes, high: bytes, limit: int = -1) -> dict[bytes, bytes]:
        return self._select("key >= ? AND key < ? ORDER BY key LIMIT ?", (low, high, limit))

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        kept = {key: value for key, value in changes.items() if value is not None}
        # SQLite finds keys faster if they are in order. It reads a large row whole to compare its key, and such a row
        # would be next to each key of a range that is deleted from its beginning.
        deleted = sorted([key for key, value in changes.items() if value is None], reverse=True)
        with self._translated():
            try:
                # sqlite3 binds a bytearray directly, and looks for an adapter for each bytes object.
                for keys in _in_parts(deleted):
                    self._db.execute(_delete(len(keys)), list(map(bytearray, keys)))
                for keys in _in_parts(sorted(kept)):
                    values = list(map(kept.__getitem__, keys))
                    self._db.execute(_upsert(len(keys)), _upsert_arguments(keys, values))
                self._save_if_due(len(changes))
            except BaseException:
                self._db.close()  # drops the transaction, of which nothing may be read or saved any more
                raise

    def _save_if_due(self, rows: int) -> None:
        self._unsaved_rows += rows
        if self._unsaved_rows >= SAVE_AFTER_ROWS or time.monotonic() >= self._saved_at + SAVE_AFTER_SECONDS:
            self._db.commit()
            self._unsaved_rows = 0
            self._saved_at = time.monotonic()

    def clear(self) -> None:
        with self._translated(), self._db:
            self._db.execute("DELETE FROM state")

    def scrub(self) -> None:
        with self._translated():
            self._db.commit()
            self._db.execute("VACUUM")
            self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def close(self) -> None:
        with contextlib.suppress(sqlite3.Error):  # the commit log restores what is not saved
            self._db.commit()
        self._db.close()


def open_store(folder: Path, name: str) -> SqliteStore:
    """The first of a task's files that no other process has locked."""
    numbers = itertools.count()
    while True:
        try:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            return SqliteStore(folder / local_name(f"{name}.{next(numbers)}.sqlite"))
        except _Locked:
            continue
        except (OSError, sqlite3.Error) as error:
            raise _unusable(folder, error) from error


def _unusable(place: Path | str, error: Exception) -> AppFailed:
    return AppFailed(
        f"the local state cannot be kept in {place} ({error}); make room there, or choose another folder with "
        "state_dir= or ZBROKER_STATE_DIR"
    )

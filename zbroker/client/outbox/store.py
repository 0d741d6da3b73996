"""Reads and writes an outbox's file, which is an SQLite database, and manages its lock and its room on the disk.

The caller decides what is written. A record is first in `waiting`, unless it can be encoded at once. It moves to
`sending` as part of a batch, and is deleted when the cluster has stored it. If the cluster will never take it, it moves
to `refused`. While the outbox or the disk is full, the oldest refused records are dropped, as far as they take more
than a tenth of the outbox's limit.

======== ==============================================================================================================
table    rows
======== ==============================================================================================================
waiting  chunks. A topic's records are numbered, so two lookups count them
sending  encoded batches
refused  single records. A row's `position` is the bytes of all rows before it, so one lookup finds the newest tenth
identity one `Identity`. An outbox of an older version lacks this table
======== ==============================================================================================================

An upload has to write to the file too, so a full disk could stop the very upload that would free it. Therefore a file
named `…-reserve` occupies room, and is deleted when a write without new records fails. New records are saved only while
this reserve exists, or the database has as much room in its free pages.

"Checkpoint" is SQLite's word here: it copies the write-ahead log (WAL) into the database.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from zbroker.base.system import identity as system
from zbroker.base.system.disk_space import allocate
from zbroker.base.system.forks import after_fork_in_child
from zbroker.client.outbox.contents import Backlog, Batch, Change, Chunk, Refused, SavedRecord
from zbroker.client.outbox.identity import Identity, OutboxLocation
from zbroker.client.outbox.lock import OutboxLock
from zbroker.client.outbox.privacy import create_private, make_private, open_private
from zbroker.errors import InvalidRequest, UnsupportedVersion

FORMAT = 1
APPLICATION_ID = int.from_bytes(b"ZBOX")
PAGE_BYTES = 1024
"""A commit writes whole pages, so small pages spare an SD card."""
CHECKPOINT_PAGES = 512
LOCK_TIMEOUT = 0.5
"""Seconds to wait for the lock, which `zbroker outbox` may hold for a moment."""
RESERVE_BYTES_MAX = 16 << 20
"""Room for a checkpoint, and for a round in the WAL and in the database, even with a record of 4 MiB."""
STEP_BYTES = 4 << 20
"""The least room that is worth waiting for on a full disk, or giving back. Also the most that is copied for that."""
REFUSED_SHARE = 10
_WRITE_VERSION_AT, _WRITE_VERSION_MAX = 18, 2
"""SQLite takes a file for read-only if this byte of its header is higher."""
_DAMAGED_LAYOUT = ("unsupported file format", "no such table", "no such column", "has no column named")
"""SQLite has only its general error code for these."""

_TABLES = f"""
begin;
create table waiting (topic text, number integer, count integer, crc integer, records blob);
create unique index waiting_order on waiting (topic, number);
create table sending (
    id integer primary key, topic text, partition integer, cluster_id text, topic_id text, count integer, chosen blob,
    batch blob
);
create table refused (position integer primary key, size integer, topic text, reason text, record blob);
pragma application_id = {APPLICATION_ID};
pragma user_version = {FORMAT};
commit;
"""

_Row = TypeVar("_Row")

_open_databases: set[sqlite3.Connection] = set()


def _keep_open_in_child() -> None:
    """Keeps a forked child from ever closing its parent's files, even at its exit. That would delete their WALs."""
    while _open_databases:
        import ctypes

        ctypes.pythonapi.Py_IncRef(ctypes.py_object(_open_databases.pop()))


after_fork_in_child(_keep_open_in_child)


class StoreFailed(Exception):
    """The file cannot be read or written at present, as on a full disk."""


class StoreDamaged(StoreFailed):
    """The file is no intact database."""


@contextlib.contextmanager
def _translating_errors() -> Iterator[None]:
    try:
        yield
    except sqlite3.DatabaseError as error:
        raise (StoreDamaged if _is_damage(error) else StoreFailed)(str(error)) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StoreDamaged(f"a row cannot be decoded: {error}") from error
    except OSError as error:
        raise StoreFailed(error.strerror) from error


def _is_damage(error: sqlite3.DatabaseError) -> bool:
    if _code_of(error) == sqlite3.SQLITE_ERROR:
        return any(words in str(error) for words in _DAMAGED_LAYOUT)
    return _code_of(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def _code_of(error: BaseException | None) -> int:
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _checked(row: object, kind: type[_Row]) -> _Row:
    """Returns a row if its values have the right types. SQLite lets any column have any type, so damage can too."""
    return msgspec.convert(row, kind, builtin_types=(bytes,))


class OutboxStore:
    """One file. Only one thread at a time may use it. Its methods raise `StoreFailed`.

    Args:
        limit: the producer's `outbox_bytes`.
    """

    def __init__(self, path: str | os.PathLike[str], limit: int) -> None:
        self.path = Path(os.path.realpath(os.path.expanduser(path)))
        self.limit = limit
        self._is_disk_full = False
        self._reserve = Path(f"{self.path}-reserve")
        self._reserve_bytes = min(RESERVE_BYTES_MAX, STEP_BYTES + 2 * limit)
        self._is_reserved = False
        self._lock = OutboxLock(self.path)
        self._database: sqlite3.Connection

    # Opening and closing ---

    def open(self) -> dict[str, Backlog]:
        """Locks the file, creates it if needed, and returns each topic's backlog.

        Raises:
            InvalidRequest: the file is in use, or is another program's database.
            UnsupportedVersion: a newer version has written it.
        """
        try:
            with _translating_errors(), contextlib.ExitStack() as on_error:
                self._take_lock()
                on_error.callback(self._lock.release)
                create_private(self.path)
                self._database = sqlite3.connect(
                    self.path, timeout=LOCK_TIMEOUT, isolation_level=None, check_same_thread=False
                )
                _open_databases.add(self._database)
                on_error.callback(self.close)
                self._database.text_factory = bytes.decode  # the default's error for bad UTF-8 has no code
                self._prepare()
                make_private(self.path)  # only now: another program's file stays as it is
                backlogs = self._read_backlogs()
                on_error.pop_all()
                return backlogs
        except StoreFailed as error:
            code = _code_of(error.__cause__)
            if code == sqlite3.SQLITE_BUSY:  # another program has the file
                raise self._in_use() from None
            if code == sqlite3.SQLITE_READONLY and self._write_version() > _WRITE_VERSION_MAX:
                raise StoreDamaged("its header has an unknown write version") from error
            raise

    def _write_version(self) -> int:
        with _translating_errors(), self.path.open("rb") as file:
            file.seek(_WRITE_VERSION_AT)
            return int.from_bytes(file.read(1))

    def _take_lock(self) -> None:
        if not self._lock.acquire(LOCK_TIMEOUT):
            raise self._in_use()

    def _in_use(self) -> InvalidRequest:
        return InvalidRequest(
            f"the outbox {self.path} is in use; stop the producer that has it, since only one program can open it"
        )

    def _prepare(self) -> None:
        self._database.executescript("pragma locking_mode = exclusive; pragma synchronous = full")
        is_new = not self._number("select count(*) from sqlite_master")
        if not is_new and self._number("pragma application_id") != APPLICATION_ID:
            raise InvalidRequest(f"{self.path} is another program's database, not an outbox; name another file")
        if not is_new and (found := self._number("pragma user_version")) != FORMAT:
            raise UnsupportedVersion(
                f"the outbox {self.path} has format {found}, and this version knows {FORMAT}; use the newer zbroker "
                "that wrote it"
            )
        self._database.executescript(
            f"pragma page_size = {PAGE_BYTES}; pragma journal_mode = wal; pragma fullfsync = on;"
            f"pragma wal_autocheckpoint = {CHECKPOINT_PAGES}; pragma secure_delete = off; pragma temp_store = memory;"
            "begin exclusive; commit"
        )
        if is_new:
            self._database.executescript(_TABLES)
        self._database.execute("delete from refused where 0")  # only a write shows that the file is read-only
        # A killed process may have left a commit that is not flushed. Its batches must not be sent before it is.
        self._checkpoint()

    def _read_backlogs(self) -> dict[str, Backlog]:
        backlogs: defaultdict[str, Backlog] = defaultdict(Backlog)
        execute = self._database.execute
        topic = ""
        following = "select topic, number from waiting where topic > ? order by topic, number limit 1"
        while row := execute(following, (topic,)).fetchone():
            topic, first = _checked(row, tuple[str, int])
            last = "select number + count from waiting where topic = ? order by number desc limit 1"
            backlogs[topic] = Backlog(first, self._number(last, topic))
        batches = "select id, topic, partition, cluster_id, topic_id, count, chosen, batch from sending order by id"
        for row in execute(batches).fetchall():
            values = _checked(row, tuple[int, str, int, str, str, int, bytes, bytes])
            row_id, topic, partition, cluster_id, topic_id, count, chosen, data = values
            indexes = msgspec.msgpack.decode(chosen, type=list[int])
            backlogs[topic].batches.append(Batch(row_id, partition, cluster_id, topic_id, count, indexes, data))
        return dict(backlogs)

    def close(self) -> None:
        """Closes and unlocks the file. A second call does nothing."""
        self._close_database()
        self._lock.release()

    def _close_database(self) -> None:
        _open_databases.discard(self._database)
        self._database.close()

    def set_aside(self) -> Path:
        """Closes and renames the file with its WAL, and returns the new name."""
        self._close_database()
        names = (Path(f"{self.path}.damaged-{number}") for number in itertools.count(1))
        target = next(name for name in names if not name.exists())
        with _translating_errors(), contextlib.closing(self):
            self._take_lock()
            with contextlib.suppress(FileNotFoundError):
                os.replace(f"{self.path}-wal", f"{target}-wal")  # first, so that no new file ever gets this WAL
            os.replace(self.path, target)
        return target

    # Reading ---

    def _number(self, query: str, *values: object) -> int:
        with _translating_errors():
            rows = self._database.execute(query, values).fetchall()
            return _checked(rows[0], tuple[int])[0] if rows else 0

    def used_bytes(self) -> int:
        """Returns the size of the file without its free pages."""
        return self._number("pragma page_count") * PAGE_BYTES - self._free_bytes()

    def _free_bytes(self) -> int:
        return self._number("pragma freelist_count") * PAGE_BYTES

    def read_waiting(self, topic: str, size: int) -> list[Chunk]:
        """Returns a topic's first chunks, until they have `size` bytes."""
        chunks = []
        query = "select count, crc, records, number from waiting where topic = ? order by number"
        with _translating_errors(), contextlib.closing(self._database.execute(query, (topic,))) as rows:
            for row in rows:
                chunks.append(Chunk(*_checked(row, tuple[int, int, bytes, int])))
                size -= len(chunks[-1].data)
                if size <= 0:
                    break
        return chunks

    def count_refused(self) -> dict[str, tuple[int, str]]:
        """Returns, by topic, the number of refused records and the reason of the newest."""
        query = "select topic, count(*), reason, max(position) from refused group by topic"
        with _translating_errors():
            return {topic: (count, reason) for topic, count, reason, _ in self._database.execute(query)}

    def read_refused(self, topic: str) -> Iterator[Refused]:
        """Yields a topic's refused records, the oldest first."""
        query = "select record, reason from refused where topic = ? order by position"
        with _translating_errors():
            for record, reason in self._database.execute(query, (topic,)):
                yield Refused(msgspec.msgpack.decode(record, type=SavedRecord), reason)

    def read_identity(self) -> Identity | None:
        """Returns the identity that a producer has saved, or None if there is none that can be read."""
        if not self._number("select count(*) from sqlite_master where name = 'identity'"):
            return None
        with _translating_errors(), contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
            for (data,) in self._database.execute("select cast(data as blob) from identity").fetchall():
                return msgspec.msgpack.decode(data or b"", type=Identity)
        return None

    def find_place(self) -> OutboxLocation:
        """Returns where the file is now."""
        with _translating_errors():
            return OutboxLocation(system.file_number(self.path), system.board_ids(), system.adapter_addresses())

    # Writing ---

    def write_identity(self, identity: Identity) -> None:
        """Replaces the saved identity."""

        def statements() -> int:
            self._database.execute("create table if not exists identity (data blob)")
            self._database.execute("delete from identity")
            return self._database.execute(
                "insert into identity values (?)", (msgspec.msgpack.encode(identity),)
            ).rowcount

        self._commit(statements, may_take_reserve=True)

    def write(self, changes: Sequence[Change], *, has_new_records: bool = False) -> int:
        """Commits changes in one flushed transaction. Returns how many old refused records it has dropped."""

        def statements() -> int:
            for change in changes:
                self._write_change(change)
            return self._drop_refused()

        return self._commit(statements, may_take_reserve=not has_new_records)

    def drop(self, topic: str, *, only_refused: bool) -> None:
        """Removes a topic's records."""
        tables = ("refused",) if only_refused else ("waiting", "sending", "refused")

        def statements() -> int:
            return sum(
                self._database.execute(f"delete from {each} where topic = ?", (topic,)).rowcount for each in tables
            )

        self._commit(statements, may_take_reserve=True)

    def _write_change(self, change: Change) -> None:
        database, topic = self._database, change.topic
        database.executemany("delete from sending where id = ?", [(row_id,) for row_id in change.removed])
        database.execute("delete from waiting where topic = ? and number < ?", (topic, change.first))
        for chunk in change.saved:
            values = (topic, chunk.number, chunk.count, chunk.crc, chunk.data)
            database.execute("insert into waiting values (?, ?, ?, ?, ?)", values)
        for batch in change.added:
            place = (topic, batch.partition, batch.cluster_id, batch.topic_id)
            row = (batch.id, *place, batch.count, msgspec.msgpack.encode(batch.chosen), batch.data)
            database.execute("insert into sending values (?, ?, ?, ?, ?, ?, ?, ?)", row)
        position = self._refused_end() if change.refused else 0
        for refused in change.refused:
            record = msgspec.msgpack.encode(refused.record)
            size = len(topic) + len(refused.reason) + len(record)
            database.execute(
                "insert into refused values (?, ?, ?, ?, ?)", (position, size, topic, refused.reason, record)
            )
            position += size

    def _drop_refused(self) -> int:
        """Drops the oldest refused records beyond their share while outbox or disk is full. Returns how many."""
        share_start = self._refused_end() - self.limit // REFUSED_SHARE
        dropped = 0
        while share_start > 0:
            excess = share_start if self._is_disk_full else self.used_bytes() - self.limit
            if excess < 0:
                break
            first = self._number("select position from refused order by position limit 1")
            end = min(share_start, first + excess + PAGE_BYTES)
            if not (count := self._database.execute("delete from refused where position < ?", (end,)).rowcount):
                break
            dropped += count
        return dropped

    def _refused_end(self) -> int:
        return self._number("select position + size from refused order by position desc limit 1")

    def _commit(self, statements: Callable[[], int], *, may_take_reserve: bool) -> int:
        """Runs a transaction. If that fails, makes room and tries once more."""
        try:
            return self._transact(statements)
        except StoreDamaged:
            raise
        except StoreFailed:
            self._is_reserved = False
            if not may_take_reserve:
                raise
        with _translating_errors():
            self._reserve.unlink(missing_ok=True)
            self._checkpoint()
        return self._transact(statements)

    def _transact(self, statements: Callable[[], int]) -> int:
        with _translating_errors(), self._database:
            self._database.execute("begin")
            return statements()

    def _checkpoint(self, mode: str = "passive") -> None:
        """Flushes the WAL, and copies it to the database if there is room, so that its own room is used again."""
        try:
            self._database.execute(f"pragma wal_checkpoint({mode})").fetchall()
        except sqlite3.OperationalError as error:
            if _code_of(error) != sqlite3.SQLITE_FULL:
                raise

    # Room on the disk ---

    def check_room(self) -> None:
        """Makes the reserve if it is missing. Raises unless there is room for new records and for their upload."""
        if self._is_reserved:
            return
        self._is_disk_full = False
        with _translating_errors():
            try:
                self._make_reserve()
            except OSError:
                if self._free_bytes() < self._reserve_bytes:
                    self._is_disk_full = True
                    raise
                self._checkpoint()

    def _make_reserve(self) -> None:
        with open(self._reserve, "ab", opener=open_private) as file:
            kept = min(file.tell(), self._reserve_bytes)
            try:
                allocate(file.fileno(), self._reserve_bytes + STEP_BYTES)
                kept = self._reserve_bytes
            finally:
                file.truncate(kept)
        self._is_reserved = True

    def shrink(self) -> None:
        """Gives free pages back to the file system, if the file is nearly empty. A failure does no harm."""
        with contextlib.suppress(StoreFailed), _translating_errors():
            if self._free_bytes() >= (STEP_BYTES if self._is_reserved else 1) and self.used_bytes() <= STEP_BYTES:
                self._database.execute("vacuum")
                self._checkpoint("truncate")

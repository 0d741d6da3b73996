"""Connects the sink `sql:` to its database, runs transactions with time limits, and classifies their errors.

What the bridge does next depends on the cause of an error, which is read from the codes of PostgreSQL and SQLite:

- It may pass, like a lost connection, a lock or a full disk. That raises `Away`, and the bridge waits and tries again.
- A record has caused it, for example by violating a constraint. That raises `Refused`, and the sink searches for that
  record to set it aside.
- The *setup* is wrong, as with a missing right or column. No record is to blame, and setting them aside would divert
  the whole topic. After `SETUP_ATTEMPTS` such failures in a row, `BridgeError` ends the bridge. A refused login ends it
  at once.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

import sqlalchemy as sa
from sqlalchemy import exc

from zbroker.base.wait_reasons import Reason, reason_in
from zbroker.client.outbox.privacy import create_private
from zbroker.client.records import Record
from zbroker.data.bridge.endpoint import Away, BridgeError, BridgeRun
from zbroker.data.bridge.reasons import place_of
from zbroker.data.bridge.sql.replica_identity import give_identity, identity_advice, lacks_identity

SETUP_ATTEMPTS = 3
"""Failures in a row before the bridge gives up. Somebody else may just have changed the table."""
EXCLUSIVE_WAIT_S = 1.5
"""The longest wait for a lock behind which readers queue. PostgreSQL's autovacuum gives way after 1 s."""
LARGE_VALUE = 4096
"""A transaction with a value of more bytes than this uses no prepared statements; see `_choose_preparing`."""
PREPARE_THRESHOLD = 5
"""psycopg's default: the number of runs after which it prepares a statement."""

_LOGIN_REFUSED = ("authentication failed", "no password supplied", "does not exist", "pg_hba.conf", "no such database")
_DUPLICATE = ("23505", "SQLITE_CONSTRAINT_PRIMARYKEY", "SQLITE_CONSTRAINT_UNIQUE")
_SQLITE_PASSING = ("SQLITE_BUSY", "SQLITE_LOCKED", "SQLITE_FULL")
_SQLITE_OF_A_ROW = ("SQLITE_CONSTRAINT", "SQLITE_TOOBIG", "SQLITE_MISMATCH")
_SQLITE_OF_THE_SETUP = ("no such ", "has no column named", "because it is a view", "to a view", "already exists")

# Beginnings of PostgreSQL's error codes.
_LOCK_TIMEOUT = "55P03"
_PASSING = ("08", "25006", "25P03", "40", "53", "55006", _LOCK_TIMEOUT, "57", "58")
"""The connection, a standby, a conflict, resources, locks, a shutdown, the disk."""
_REASONS = {"53100": "full", "SQLITE_FULL": "full", "25006": "read_only", "SQLITE_LOCKED": "locked"}
_OF_THE_SETUP = ("0A", "2200H", "25", "26", "28", "3D", "3F", "42", "55", "F0", "HV", "XX")
"""Missing features, a sequence at its end, missing rights, tables and columns, and the server's own faults."""
_OF_A_VALUE = ("42804", "42846", "428C9")
"""Among those: a value of the wrong type, or one for a generated column."""
_NAME_TAKEN = ("23505", "42P07", "42710")
_NO_OPERATOR = "42883"
_NO_RIGHT = "42501"
_ROW_CHECKS = ("exec_stmt_raise", "ExecWithCheckOptions")
"""The server's functions for a trigger's RAISE, which may use any code, and for row-level security."""


class Refused(Exception):
    """The database refuses one of a transaction's records, and does not say which."""


class Duplicate(Refused):
    """A record's row has the primary key or the unique value of another row."""


class Unsuitable(Exception):
    """The table can take no record."""


class Locked(Away):
    """Another session holds a lock that the bridge needs."""


class Database:
    """The database of a bridge's sink."""

    def __init__(self, job: BridgeRun) -> None:
        self._job = job
        self._engine = _create_engine(job)
        self._failures = 0
        self._place = place_of(job.settings.sink)
        self.dialect = self._engine.dialect

    def close(self) -> None:
        self._engine.dispose()

    @contextlib.contextmanager
    def transaction(self, records: Sequence[Record] = (), *, changes_table: bool = False) -> Iterator[sa.Connection]:
        """Runs a transaction.

        Args:
            records: those that the transaction writes as rows, and which may be the cause of an error.
            changes_table: whether it creates or alters a table.

        Raises:
            Refused: a record has caused an error.
            Away: the error may pass.
            BridgeError: the error stays.
        """
        is_connected = False
        try:
            with self._engine.begin() as connection:
                is_connected = True
                self._begin(connection, records, changes_table=changes_table)
                yield connection
        except exc.DBAPIError as error:
            raise self._explain(error, is_connected=is_connected, of_records=bool(records)) from None
        except Unsuitable as error:
            raise self._count_failure(f"{self._job.settings.sink}: {error}") from None
        if records:
            self._failures = 0

    def _begin(self, connection: sa.Connection, records: Sequence[Record], *, changes_table: bool) -> None:
        if self.dialect.name == "sqlite" and changes_table:
            connection.exec_driver_sql("BEGIN IMMEDIATE")  # Python's driver begins only before INSERT and the like
        if self.dialect.name != "postgresql":
            return
        if self.dialect.driver == "psycopg":
            _choose_preparing(connection, records)
        timeout = max(self._job.settings.timeout, 1)
        lock_timeout = EXCLUSIVE_WAIT_S if changes_table else timeout
        # These hold for the transaction only, since a pooler gives the session to others afterwards.
        local = {
            # A bridge that froze within a transaction would keep its locks from its successor.
            "idle_in_transaction_session_timeout": _milliseconds(timeout),
            "lock_timeout": _milliseconds(lock_timeout),
            "timezone": "UTC",
        }
        connection.execute(sa.select(*(sa.func.set_config(*pair, True) for pair in local.items())))

    def _explain(self, error: exc.DBAPIError, *, is_connected: bool, of_records: bool) -> Exception:
        message = f"{self._job.settings.sink}: {reason_of(error)}"
        if _state_of(error) == _LOCK_TIMEOUT or _sqlite_name_of(error).startswith("SQLITE_BUSY"):
            return Locked(f"{message}, since another session holds a lock", Reason("locked", self._place))
        if not is_connected:
            reason = reason_in(str(error.orig), self._place, "no_connection")
            return Away(message, reason) if _may_connect_later(error) else BridgeError(message)
        if may_pass(error):
            return Away(message, Reason(_kind_of_passing(error), self._place))
        if lacks_identity(error):
            return self._count_failure(f"{message}; {identity_advice(error, self._job.settings.table or '')}")
        if of_records and _is_caused_by_a_record(error):
            is_duplicate = (_state_of(error) or _sqlite_name_of(error)) in _DUPLICATE
            return Duplicate(reason_of(error)) if is_duplicate else Refused(reason_of(error))
        return self._count_failure(message)

    def _count_failure(self, message: str) -> Exception:
        self._failures += 1
        if self._failures < SETUP_ATTEMPTS:
            return Away(message, Reason("failed", self._place))
        return BridgeError(message)


def _choose_preparing(connection: sa.Connection, records: Sequence[Record]) -> None:
    """Lets psycopg prepare statements where that is safe. It saves the server two thirds of its work."""
    driver: Any = connection.connection.driver_connection
    if "is_pooled" not in connection.info:
        # A pooler makes up the process id that it tells its clients. It gives each transaction another session, which
        # lacks the statements that were prepared in the last one.
        process_id = connection.scalar(sa.select(sa.func.pg_backend_pid()))
        connection.info["is_pooled"] = process_id != driver.info.backend_pid
    # The server counts a transaction as idle until a whole message has arrived. A prepared statement begins with its
    # values, which take long on a slow link. Any other statement begins with its short text.
    has_large_value = any(len(record.value or b"") > LARGE_VALUE for record in records)
    driver.prepare_threshold = None if connection.info["is_pooled"] or has_large_value else PREPARE_THRESHOLD


def may_pass(error: exc.DBAPIError) -> bool:
    """Returns whether the statement that has failed may succeed later, with nothing changed."""
    if name := _sqlite_name_of(error):
        return name.startswith(_SQLITE_PASSING)
    if error.connection_invalidated:
        return True
    if state := _state_of(error):
        return state.startswith(_PASSING)
    return isinstance(error, exc.OperationalError)


def _kind_of_passing(error: exc.DBAPIError) -> str:
    """Returns the kind of `Reason` for an error that may pass. Its code decides, since its text may quote a record."""
    code = _state_of(error) or _sqlite_name_of(error)
    return _REASONS.get(code, "closed" if error.connection_invalidated else "failed")


def create_if_missing(table: sa.Table, connection: sa.Connection) -> None:
    """Creates a table that all bridges of a database share. Another bridge may create the table at the same time."""
    if not sa.inspect(connection).has_table(table.name):
        try:
            with connection.begin_nested():
                table.create(connection)
        except exc.DBAPIError as error:
            if _state_of(error) not in _NAME_TAKEN:
                raise
    if not table.primary_key.columns:
        give_identity(connection, table.name)


def lacks_right(error: exc.DBAPIError) -> bool:
    return _state_of(error) == _NO_RIGHT


def reason_of(error: exc.DBAPIError) -> str:
    """Returns the database's own words, without the statement and its values."""
    return " ".join(str(error.orig).strip().partition("\n")[0].split())[:400]


def _may_connect_later(error: exc.DBAPIError) -> bool:
    if _sqlite_name_of(error):
        return may_pass(error)
    is_refused = any(part in str(error.orig) for part in _LOGIN_REFUSED)
    return isinstance(error, exc.OperationalError) and not is_refused


def _is_caused_by_a_record(error: exc.DBAPIError) -> bool:
    """Triggers and checks can fail in any way. So the record is the cause unless the error is known as the setup's."""
    name = _sqlite_name_of(error)
    if name == "SQLITE_ERROR":
        return not any(part in str(error.orig) for part in _SQLITE_OF_THE_SETUP)
    if name:
        return name.startswith(_SQLITE_OF_A_ROW)
    state = _state_of(error)
    details = getattr(error.orig, "diag", None)
    if not state or details is None:
        return isinstance(error, exc.DataError | exc.IntegrityError)
    if state == _NO_OPERATOR:
        # A key of the wrong type causes this. But so do a faulty trigger, which has a context, and a key's column that
        # cannot be compared even with text, whose type is "unknown".
        return details.context is None and "= unknown" not in str(error.orig)
    return state in _OF_A_VALUE or details.source_function in _ROW_CHECKS or not state.startswith(_OF_THE_SETUP)


def _state_of(error: exc.DBAPIError) -> str:
    return getattr(error.orig, "sqlstate", None) or getattr(error.orig, "pgcode", None) or ""


def _sqlite_name_of(error: exc.DBAPIError) -> str:
    return getattr(error.orig, "sqlite_errorname", None) or ""


def _milliseconds(seconds: float) -> str:
    return str(int(min(seconds * 1000, 2**31 - 1)))


def _create_engine(job: BridgeRun) -> sa.Engine:
    sink = job.settings.sink
    logging.getLogger("psycopg").setLevel(logging.ERROR)  # its warnings repeat the errors that the bridge reports
    try:
        url = sa.make_url(sink.address.replace("postgres://", "postgresql://", 1))
        if url.get_backend_name() == "sqlite" and url.database in (None, "", ":memory:"):
            raise ValueError
        if "@" in (url.host or ""):  # the driver's error would show that part of the password
            raise BridgeError(f"found {sink} with a @ in its password; write it as %40")
        engine = sa.create_engine(url, connect_args=_connect_options(url, job.settings.timeout))
    except ImportError as error:
        raise BridgeError(f"{sink} needs the driver {error.name}; install it with pip") from None
    except (exc.ArgumentError, ValueError):
        raise BridgeError(
            f"found {sink}, expected a URL such as sql:sqlite:///plant.db or sql:postgresql://USER@HOST/DATABASE"
        ) from None
    sa.event.listen(engine, "do_executemany", _run_copy)
    if engine.dialect.name == "sqlite":
        sa.event.listen(engine, "do_connect", _create_file)
    return engine


def _create_file(_dialect: object, _record: object, arguments: Sequence[str], options: dict[str, Any]) -> None:
    """Creates a missing SQLite file for this account only, before SQLite would create it for all."""
    path = arguments[0]
    if options.get("uri") and path.startswith("file:"):
        parts = urlsplit(path)
        if parse_qs(parts.query).get("mode", ["rwc"]) != ["rwc"]:
            return
        path = unquote(parts.path)
    with contextlib.suppress(OSError):  # SQLite says why it cannot open the file
        create_private(Path(os.path.realpath(path)))


def _run_copy(cursor: Any, statement: str, rows: Sequence[Sequence[Any]], _context: object) -> bool:
    """Runs a statement with several rows if it is a COPY, and returns whether it is.

    SQLAlchemy has no COPY. In this hook, it still wraps the driver's errors and notices a lost connection.
    """
    if not statement.startswith("COPY "):
        return False
    with cursor.copy(statement.replace("%%", "%")) as copy:  # without parameters, psycopg leaves `%%` as it is
        for row in rows:
            copy.write_row(row)
    return True


def _connect_options(url: sa.URL, timeout: float) -> dict[str, Any]:
    driver = url.get_driver_name()
    defaults: dict[str, Any] = {}
    if driver == "pysqlite":
        defaults = {"timeout": EXCLUSIVE_WAIT_S}  # without WAL, new readers queue behind each commit
    if driver.startswith("psycopg"):
        # A server that has lost its power answers nothing, and the system's own limits are hours.
        defaults = {"connect_timeout": max(2, int(timeout)), "keepalives_idle": 10, "tcp_user_timeout": 30_000}
    options = {name: value for name, value in defaults.items() if name not in url.query}
    if driver.startswith("psycopg"):
        # The server converts to its own encoding, and names what that lacks. In SQL_ASCII, it stores the UTF-8.
        options["client_encoding"] = "UTF8"
    return options

"""Answers the messages of a client who has logged in, in the order of PostgreSQL's manual, chapter "Message Flow".

It serves both the simple protocol (Query) and the extended one (Parse, Bind, Describe, Execute, Sync). A *portal* is
PostgreSQL's word for a statement with its parameters, ready to run. A *command*, such as `begin` or `set`, is carried
out here or by the session. Any other statement goes to the user's database as a question.

A prepared statement is only its text, and is bound anew for each run. A portal keeps its result until that is fetched.
A cursor is a portal that statements of SQL make and fetch.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import AnyStr, TypeVar

from zbroker.gateways.sql import wire
from zbroker.gateways.sql.channel import Question
from zbroker.gateways.sql.commands import Command, parse_command
from zbroker.gateways.sql.copy_statement import CopyFormat, parse_copy
from zbroker.gateways.sql.pg_types import TEXT, Column
from zbroker.gateways.sql.results import CHUNK_BYTES, Result
from zbroker.gateways.sql.session import Session
from zbroker.gateways.sql.sql_error import SqlError, State
from zbroker.gateways.sql.sql_text import count_parameters, split_statements

PARAMETERS_MAX = 65_535
PREPARED_BYTES_MAX = 4 << 20
"""Of a connection's prepared statements together. Drivers keep up to 512 statements."""
STATEMENT_BYTES = 1024
"""What a statement counts as, beside its text."""
PORTALS_MAX = 8
SHORT_BYTES = 2048
"""A longer message is taken apart in a thread, since it could hold up all connections for a second."""

_COPY = re.compile(r"copy\b", re.IGNORECASE)

Read = TypeVar("Read")


@dataclass
class _Statement:
    """A prepared statement, or one statement of a simple query.

    Attributes:
        sql: of a `copy`, only its query.
        columns: those that the client was sent last.
        is_described: whether the client was sent them for the statement itself, and not for one of its portals.
    """

    sql: str
    command: Command | None = None
    copy: CopyFormat | None = None
    parameter_oids: list[int] = field(default_factory=list)
    columns: list[Column] | None = None
    is_described: bool = False
    size: int = 0


def _read_statement(sql: str) -> _Statement:
    if _COPY.match(sql):
        query, form = parse_copy(sql)
        return _Statement(query, copy=form)
    return _Statement(sql, parse_command(sql))


@dataclass
class _Portal:
    statement: _Statement
    parameters: list[wire.Parameter] = field(default_factory=list)
    binary: list[bool] = field(default_factory=list)
    result: Result | None = None
    savepoint_count: int = 0
    """The session's count when the portal was opened."""


class Conversation:
    """One connection.

    Args:
        users_lock: shared by a user's connections, and held while a thread reads one of their long messages.
    """

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, session: Session, users_lock: asyncio.Lock
    ) -> None:
        self._users_lock = users_lock
        self._reader = reader
        self._writer = writer
        self._session = session
        self._output = bytearray()
        self._statements: dict[str, _Statement] = {}
        self._portals: dict[str, _Portal] = {}
        self._asking: asyncio.Task[Result] | None = None
        self._has_failed = False
        """Whether there was an error since the client was last asked for a query."""

    async def run(self) -> None:
        """Answers until the client leaves.

        Raises:
            SqlError: the connection cannot go on.
            OSError, EOFError: the connection is lost.
        """
        try:
            await self._send_ready()
            while (kind := await self._reader.readexactly(1)) != wire.TERMINATE:
                body = await self._read_body(kind)
                # After an error, the rest of a batch of the extended protocol is ignored.
                if kind == wire.SYNC or not self._has_failed:
                    await self._answer(kind, body)
                await self._let_others_run()
        finally:
            self._close_portals()

    def cancel(self) -> None:
        """Ends the statement that is running, if there is one."""
        if self._asking is not None:
            self._asking.cancel()

    async def _read_body(self, kind: bytes) -> bytes:
        if kind not in wire.KINDS:
            raise wire.violation(f"a message has the type {kind[0]}")
        size = wire.body_size(await self._reader.readexactly(4), wire.MESSAGE_BYTES_MAX)
        return await self._reader.readexactly(size)

    async def _answer(self, kind: bytes, body: bytes) -> None:
        try:
            await self._handle(await self._take_apart(partial(wire.parse_request, kind), body))
        except SqlError as error:
            if error.is_fatal:
                await self._flush()
                raise
            self._output += wire.error(error)
            self._has_failed = True
        if kind in (wire.QUERY, wire.SYNC, wire.FUNCTION_CALL):
            await self._send_ready()
        elif self._has_failed or kind == wire.FLUSH:
            await self._flush()

    async def _take_apart(self, read: Callable[[AnyStr], Read], data: AnyStr) -> Read:
        if len(data) <= SHORT_BYTES:
            return read(data)
        async with self._users_lock:
            return await asyncio.to_thread(read, data)

    async def _handle(self, request: wire.Request | None) -> None:
        match request:
            case wire.Query():
                await self._query(request.text)
            case wire.Parse():
                await self._parse(request)
            case wire.Bind():
                self._bind(request)
            case wire.Describe(is_portal=True):
                portal = self._portal(request.name)
                self._output += wire.row_description(await self._columns_of(portal), portal.binary)
            case wire.Describe():
                await self._describe_statement(self._statement(request.name))
            case wire.Execute():
                await self._execute(self._portal(request.portal), request.rows_max)
            case wire.Close(is_portal=True):
                self._close_portal(request.name)
                self._output += wire.CLOSE_COMPLETE
            case wire.Close():
                self._statements.pop(request.name, None)
                self._output += wire.CLOSE_COMPLETE

    async def _query(self, text: str) -> None:
        self._statements.pop("", None)
        statements = await self._take_apart(split_statements, text) or [""]
        for sql in statements:
            self._close_portal("")
            portal = _Portal(await self._take_apart(_read_statement, sql))
            self._portals[""] = portal
            if columns := await self._columns_of(portal):
                self._output += wire.row_description(columns)
            await self._execute(portal, 0, is_alone=len(statements) == 1)
            await self._let_others_run()
        self._close_portal("")

    async def _parse(self, request: wire.Parse) -> None:
        if not request.name:
            self._statements.pop("", None)
        if request.name in self._statements:
            raise SqlError(State.DUPLICATE_STATEMENT, f"the prepared statement {request.name!r} exists already")
        sql, *others = await self._take_apart(split_statements, request.text) or [""]
        if others:
            raise SqlError(State.INVALID_QUERY, "a prepared statement has only one command; send the others separately")
        count = await self._take_apart(count_parameters, sql)
        if count > PARAMETERS_MAX:
            raise SqlError(State.TOO_LARGE, f"a statement has at most {PARAMETERS_MAX:,} parameters")
        statement = await self._take_apart(_read_statement, sql)
        statement.parameter_oids = request.parameter_oids + [0] * (count - len(request.parameter_oids))
        statement.size = STATEMENT_BYTES + len(request.name) + len(sql) + 8 * len(statement.parameter_oids)
        if statement.size + sum(other.size for other in self._statements.values()) > PREPARED_BYTES_MAX:
            raise SqlError(State.TOO_LARGE, "the connection has too many prepared statements; close some of them")
        self._statements[request.name] = statement
        self._output += wire.PARSE_COMPLETE

    def _bind(self, request: wire.Bind) -> None:
        statement = self._statement(request.statement)
        found, expected = len(request.parameters), len(statement.parameter_oids)
        if found != expected:
            raise SqlError(State.INVALID_VALUE, f"found {found} parameters, but the statement has {expected}")
        if not request.portal:
            self._close_portal("")
        self._open_portal(request.portal, _Portal(statement, request.parameters, request.binary))
        self._output += wire.BIND_COMPLETE

    def _open_portal(self, name: str, portal: _Portal) -> None:
        if name in self._portals:
            raise SqlError(State.DUPLICATE_PORTAL, f"the portal {name!r} exists already")
        if len(self._portals) >= PORTALS_MAX and name:
            raise SqlError(State.TOO_LARGE, f"a connection has at most {PORTALS_MAX} open results; close one of them")
        portal.savepoint_count = self._session.savepoint_count
        self._portals[name] = portal

    async def _describe_statement(self, statement: _Statement) -> None:
        if statement.command is not None or statement.copy is not None:
            statement.parameter_oids = [oid or TEXT.oid for oid in statement.parameter_oids]
            statement.columns = await self._columns_of(_Portal(statement))
        elif not statement.is_described:
            result = await self._ask(Question("describe", statement.sql, parameter_oids=statement.parameter_oids))
            result.close()
            statement.parameter_oids = result.answer.parameter_oids
            statement.columns = result.answer.columns
            statement.is_described = True
        self._output += wire.parameter_description(statement.parameter_oids)
        self._output += wire.row_description(statement.columns or [])

    async def _columns_of(self, portal: _Portal) -> list[Column]:
        """Returns the columns that the client is sent for a portal. A `copy` has none."""
        statement = portal.statement
        if statement.copy is not None:
            return []
        if (command := statement.command) is not None:
            return await self._columns_of(self._cursor(command)) if command.word == "fetch" else command.columns
        # The types depend on the records, so only the result itself can tell them.
        result = await self._result_of(portal, statement.columns if statement.is_described else None)
        statement.columns = result.answer.columns
        return statement.columns

    async def _execute(self, portal: _Portal, rows_max: int, *, is_alone: bool = True) -> None:
        command = portal.statement.command
        if (form := portal.statement.copy) is not None:
            await self._copy(portal, form)
        elif command is None or command.columns:
            count = await self._send_rows(await self._result_of(portal, portal.statement.columns), rows_max)
            tag = command.tag if command else f"SELECT {count}"
            self._output += wire.PORTAL_SUSPENDED if count == rows_max > 0 else wire.completion(tag)
        elif command.word == "fetch":
            await self._fetch(command, portal.binary)
        else:
            tag = self._session.tag_of(command)
            await self._run_command(command, portal)
            if command.is_local and is_alone and not self._session.is_in_transaction:
                self._output += wire.notice("`set local` ends with its transaction; send `begin` first, or use `set`")
            self._output += wire.completion(tag)

    async def _send_rows(self, result: Result, rows_max: int) -> int:
        """Sends all rows that are left, unless `rows_max` is positive, and returns their number."""
        count = min(rows_max, result.rows_left) if rows_max > 0 else result.rows_left
        for rows in result.take(count):
            self._output += rows
            if len(self._output) > CHUNK_BYTES:
                await self._let_others_run()
        return count

    async def _copy(self, portal: _Portal, form: CopyFormat) -> None:
        result = await self._result_of(portal, None)
        self._output += wire.copy_start(len(result.answer.columns), is_binary=form.kind == "binary")
        count = await self._send_rows(result, 0)
        self._output += wire.COPY_DONE + wire.completion(f"COPY {count}")

    async def _fetch(self, command: Command, binary: list[bool]) -> None:
        cursor = self._cursor(command)
        result = await self._result_of(cursor, None)
        width = len(result.answer.columns)
        if wire.each_format(binary, width) != wire.each_format(cursor.binary, width):
            raise SqlError(State.NOT_SUPPORTED, "a cursor keeps the format, text or binary, that its `declare` had")
        rows_max = int(command.rest) if command.rest.isdigit() else 0 if command.is_for_all else 1
        count = await self._send_rows(result, rows_max)
        self._output += wire.completion(f"{command.tag} {count}")

    async def _run_command(self, command: Command, portal: _Portal) -> None:
        await self._session.run(command)
        if command.word == "declare":
            query = _Statement(command.rest, parameter_oids=portal.statement.parameter_oids)
            await self._declare(command.name, _Portal(query, portal.parameters, portal.binary))
        elif command.word == "create":
            result = await self._ask(Question("view", command.rest))
            result.close()
            self._session.add_view(command.name, result.answer.columns)
        elif command.word in ("deallocate", "discard") and command.is_for_all:
            self._statements = {key: one for key, one in self._statements.items() if not key}
        elif command.word == "deallocate":
            self._statements.pop(command.name, None)
        if command.ends_transaction or (command.word in ("close", "discard") and command.is_for_all):
            self._close_portals()
        elif command.word == "rollback":
            self._close_portals(since=self._session.roll_back_to(command.name))
        elif command.word == "close":
            self._close_portal(command.name)

    async def _declare(self, name: str, cursor: _Portal) -> None:
        self._open_portal(name, cursor)
        try:
            await self._result_of(cursor, None)
        except SqlError:
            self._close_portal(name)
            raise

    async def _result_of(self, portal: _Portal, described: list[Column] | None) -> Result:
        statement = portal.statement
        if portal.result is None and statement.command is not None:
            portal.result = await self._session.show(statement.command)
        if portal.result is None:
            question = Question(
                "run",
                statement.sql,
                parameter_oids=statement.parameter_oids,
                parameters=portal.parameters,
                binary=portal.binary,
                described=described,
                copy=statement.copy,
            )
            portal.result = await self._ask(question)
            self._output += b"".join(map(wire.notice, portal.result.answer.notes))
        return portal.result

    async def _ask(self, question: Question) -> Result:
        asking = asyncio.create_task(self._session.ask(question))
        self._asking = asking
        try:
            await asyncio.wait([asking])
        finally:
            self._asking = None
            asking.cancel()
        if asking.cancelled():
            raise SqlError(State.CANCELLED, "the query was cancelled")
        return asking.result()

    def _statement(self, name: str) -> _Statement:
        if name not in self._statements:
            raise SqlError(State.UNKNOWN_STATEMENT, f"there is no prepared statement {name!r}")
        return self._statements[name]

    def _portal(self, name: str) -> _Portal:
        if name not in self._portals:
            raise SqlError(State.UNKNOWN_PORTAL, f"there is no portal {name!r}; a portal ends with its transaction")
        return self._portals[name]

    def _cursor(self, command: Command) -> _Portal:
        cursor = self._portal(command.name)
        if cursor.statement.command is not None or cursor.statement.copy is not None:
            raise SqlError(State.UNKNOWN_PORTAL, f"the portal {command.name!r} has no query, and so is no cursor")
        return cursor

    def _close_portal(self, name: str) -> None:
        portal = self._portals.pop(name, None)
        if portal is not None and portal.result is not None:
            portal.result.close()

    def _close_portals(self, since: int = 0) -> None:
        """Closes all portals, or those that were opened after the savepoint with a number."""
        for name in [name for name, portal in self._portals.items() if portal.savepoint_count >= since]:
            self._close_portal(name)

    async def _send_ready(self) -> None:
        self._session.end_batch(has_failed=self._has_failed)
        self._has_failed = False
        if not self._session.is_in_transaction:
            self._close_portals()
        for name, value in self._session.take_unreported().items():
            self._output += wire.setting(name, value)
        self._output += wire.ready(is_in_transaction=self._session.is_in_transaction)
        await self._flush()

    async def _flush(self) -> None:
        self._writer.write(bytes(self._output))
        self._output.clear()
        await self._writer.drain()

    async def _let_others_run(self) -> None:
        """Bounds the output, and lets the other connections work. A fast client never makes this one wait."""
        if len(self._output) > CHUNK_BYTES:
            await self._flush()
        await asyncio.sleep(0)

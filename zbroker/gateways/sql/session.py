"""A connection's transaction, settings and temporary views, and the commands that change them.

A transaction affects only the settings: each query sees the newest records.

The port only reads, but drivers expect `begin`, `rollback` and savepoints to work. A temporary view has only a name and
columns. It lets a tool look up a query's columns in the catalog, and cannot be queried.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping

import msgspec

from zbroker.gateways.sql import settings, wire
from zbroker.gateways.sql.channel import Answer, Question
from zbroker.gateways.sql.commands import Command
from zbroker.gateways.sql.pg_types import Column
from zbroker.gateways.sql.results import Result
from zbroker.gateways.sql.sql_error import SqlError, State

VIEWS_MAX = 8

_POSIX_OFFSET = re.compile(r"(?:gmt|utc)([-+])(\d\d?(?::\d\d)?)", re.IGNORECASE)
_OPTION = re.compile(r"(?:-c ?|--)([\w-]+)=(\S+)")

Ask = Callable[[Question], Awaitable[Result]]


class Session:
    """One connection's state.

    Args:
        ask: asks the user's database.
        options: from the client's first message.
        zones: DuckDB's name for each time zone that any session has had.

    Attributes:
        is_in_transaction: whether the client has begun one. Otherwise, each message or batch is a transaction.
    """

    def __init__(self, ask: Ask, options: Mapping[str, str], zones: dict[str, str]) -> None:
        self.is_in_transaction = False
        self._has_failed = False
        """Whether the transaction has had an error that no rollback to a savepoint has taken back."""
        self._ask = ask
        self._options = options
        self._zones = zones
        self._user = options["user"]
        self._database = options.get("database") or self._user
        self._settings = settings.Settings({})
        self._reported: dict[str, str] = {}
        self._views: dict[str, list[Column]] = {}

    async def start(self, zone: str) -> None:
        """Takes the settings that the client has asked for, or else the port's time zone. Raises `SqlError`."""
        pairs = [*_OPTION.findall(self._options.get("options", "")), *self._options.items()]
        asked = {name.lower().replace("-", "_"): value for name, value in pairs}
        first = {name: await self._checked(name, asked[name]) for name in settings.VARIABLE if name in asked}
        if "timezone" not in first:
            first["timezone"] = await self._find_zone(zone)
        usual = {"session_authorization": self._user, "statement_timeout": "0"}
        self._settings = settings.Settings(settings.FIXED | usual | first)

    def take_unreported(self) -> dict[str, str]:
        """Returns the settings of which the client has yet to be told."""
        before = self._reported
        own = {"session_authorization": self._user, "TimeZone": self._settings.current["timezone"]}
        self._reported = settings.REPORTED | own
        return {name: value for name, value in self._reported.items() if before.get(name) != value}

    async def ask(self, question: Question) -> Result:
        """Returns the database's result for a statement, with this session's settings. Raises `SqlError`."""
        values = self._settings.current
        question = msgspec.structs.replace(question, database=self._database, settings=values, views=self._views)
        timeout = values["statement_timeout"]
        try:
            async with asyncio.timeout(settings.parse_timeout_ms(timeout) / 1000 or None):
                return await self._ask(question)
        except TimeoutError:  # tools look for PostgreSQL's words
            raise SqlError(State.CANCELLED, f"canceling statement due to statement timeout ({timeout})") from None

    async def show(self, command: Command) -> Result:
        """Returns the result of `show` or `set_config`. Raises `SqlError`."""
        value = ""
        if command.word == "set_config":
            value = await self._set(command)
        result = Result()
        result.add(wire.data_rows([[wire.cell(self._settings.current.get(command.name, value).encode())]], 1))
        return result.finish(Answer(columns=command.columns, row_count=1))

    @property
    def savepoint_count(self) -> int:
        """How many savepoints the connection has ever made."""
        return self._settings.savepoint_count

    def roll_back_to(self, savepoint: str) -> int:
        """Returns to a savepoint, and returns the `savepoint_count` that it has set. Raises `SqlError`."""
        count = self._settings.roll_back_to(savepoint)
        self._has_failed = False
        return count

    def tag_of(self, command: Command) -> str:
        """Returns what the client is told for the next command. A `commit` that has to take a `set` back says so."""
        is_undone = command.tag == "COMMIT" and self._has_failed and self._settings.is_changed
        return "ROLLBACK" if is_undone else command.tag

    async def run(self, command: Command) -> None:
        """Changes the settings or the state of the transaction, as far as a command does. Raises `SqlError`."""
        if command.word in ("begin", "start"):
            self.is_in_transaction = True
        elif command.ends_transaction:
            self.is_in_transaction = command.rest.lower().endswith("and chain")
            self._settings.end_transaction(commits=command.tag == "COMMIT" and not self._has_failed)
            self._has_failed = False
        elif command.word == "savepoint":
            self._settings.save(command.name)
        elif command.word == "release":
            self._settings.release(command.name)
        elif command.word == "set":
            await self._set(command)
        elif command.word in ("reset", "discard"):
            for name in settings.VARIABLE:
                if command.name in (name, "all"):
                    self._settings.set(name, self._settings.first[name])
            if command.word == "discard" and command.name in ("all", "temp", "temporary"):
                self._views = {}
        elif command.word == "drop":
            if command.name not in self._views:
                raise SqlError(State.READ_ONLY, f"the port only reads, and {command.name!r} is no temporary view")
            self._views = {name: columns for name, columns in self._views.items() if name != command.name}

    def add_view(self, name: str, columns: list[Column]) -> None:
        """Has the catalog list a query's columns under a name. Raises `SqlError`."""
        if name in self._views:
            raise SqlError(State.DUPLICATE_TABLE, f"the temporary view {name!r} exists already")
        if len(self._views) >= VIEWS_MAX:
            raise SqlError(State.TOO_LARGE, f"a connection has at most {VIEWS_MAX} temporary views; drop one of them")
        self._views = self._views | {name: columns}

    def end_batch(self, *, has_failed: bool) -> None:
        """Ends the transaction of a message or a batch, unless the client has begun a longer one."""
        if self.is_in_transaction:
            self._has_failed |= has_failed
        else:
            self._settings.end_transaction(commits=not has_failed)

    async def _set(self, command: Command) -> str:
        """Does what `set` says, and returns the value as it was written."""
        name, value = settings.parse_set(command.rest)
        if name not in settings.VARIABLE:
            settings.check_has_no_effect(name, value, self._user)
        elif value.lower() == "default" or (name, value.lower()) == ("timezone", "local"):
            self._settings.set(name, self._settings.first[name], is_local=command.is_local)
        else:
            self._settings.set(name, await self._checked(name, value), is_local=command.is_local)
        return value

    async def _checked(self, name: str, value: str) -> str:
        """Returns a client's value for a setting as `show` gives it."""
        if name == "statement_timeout":
            return settings.format_timeout(settings.parse_timeout_ms(value))
        if value[:1].isalpha():  # PostgreSQL reads +1 and +01:00 with opposite signs
            offset = _POSIX_OFFSET.fullmatch(value)  # for PostgreSQL, UTC+1 lies west of Greenwich
            try:
                return await self._find_zone(("-" if offset[1] == "+" else "+") + offset[2] if offset else value)
            except SqlError as error:
                if error.state != State.INVALID_QUERY:  # that error's advice has offsets, as `--time-zone` takes them
                    raise
        raise SqlError(State.INVALID_VALUE, f"found the time zone {value!r}, expected a name such as Europe/Berlin")

    async def _find_zone(self, name: str) -> str:
        if name.lower() not in self._zones:
            result = await self._ask(Question("zone", name))
            result.close()
            self._zones[name.lower()] = result.answer.zone
        return self._zones[name.lower()]

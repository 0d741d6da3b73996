"""A connection's settings, and the statements that drivers send around their queries.

Transactions are accepted and have no effect: each query sees the newest records.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

import msgspec

from zbroker.gateways.sql import wire
from zbroker.gateways.sql.channel import Answer, Question
from zbroker.gateways.sql.database_process import Result
from zbroker.gateways.sql.pg_types import TEXT, Column
from zbroker.gateways.sql.sql_error import SqlError, State

REPORTED = {
    "server_version": "15.0",
    "server_encoding": "UTF8",
    "client_encoding": "UTF8",
    "DateStyle": "ISO, MDY",
    "IntervalStyle": "postgres",
    "integer_datetimes": "on",
    "standard_conforming_strings": "on",
    "is_superuser": "off",
}
"""The fixed settings that a client is told at the start. Tools choose their catalog queries by the version."""

_FIXED = {name.lower(): value for name, value in REPORTED.items()} | {
    "server_version_num": "150000",
    "search_path": "public",
    "transaction_isolation": "read committed",
    "default_transaction_isolation": "read committed",
    "transaction_read_only": "on",
    "max_identifier_length": "255",
    "max_index_keys": "32",
    "jit": "off",
}
_HARMLESS = ("application_name", "extra_float_digits", "client_min_messages", "transaction", "characteristics")
"""What drivers set by themselves. No result depends on it."""
_SPELLINGS = {"client_encoding": r"utf-?8|unicode", "datestyle": r"iso\b.*", "search_path": r".*\bpublic\b.*"}
"""Other ways to ask for a fixed setting's value."""
_ALIASES = {"time zone": "timezone", "transaction isolation level": "transaction_isolation"}

_TAGS = {
    "": "",
    "begin": "BEGIN",
    "start": "START TRANSACTION",
    "commit": "COMMIT",
    "end": "COMMIT",
    "rollback": "ROLLBACK",
    "abort": "ROLLBACK",
    "savepoint": "SAVEPOINT",
    "release": "RELEASE",
    "set": "SET",
    "reset": "RESET",
    "discard": "DISCARD ALL",
    "deallocate": "DEALLOCATE",
    "close": "CLOSE CURSOR",
    "unlisten": "UNLISTEN",
}
_SET = re.compile(r"(?:session |local )?(time zone|\w+) ?(?:=|to )? ?(.*)", re.IGNORECASE)
_POSIX_OFFSET = re.compile(r"(?:gmt|utc)([-+])(\d\d?(?::\d\d)?)", re.IGNORECASE)
_ZONE_OPTION = re.compile(r"(?:-c ?|--)timezone=(\S+)", re.IGNORECASE)

Ask = Callable[[Question], Awaitable[Result]]


class Command(NamedTuple):
    """A statement that needs no database.

    Attributes:
        word: its first word, in lower case.
        rest: the other words.
    """

    word: str
    rest: str

    @property
    def tag(self) -> str:
        """What the client is told when the command is done."""
        return "SHOW" if self.word == "show" else _TAGS[self.word]

    @property
    def setting(self) -> str:
        """The setting that `show` or `reset` names."""
        name = self.rest.lower().strip('"')
        return _ALIASES.get(name, name)

    @property
    def columns(self) -> list[Column]:
        """The columns of its result."""
        return [Column(self.setting, TEXT.oid)] if self.word == "show" else []

    @property
    def ends_transaction(self) -> bool:
        """Whether it is `commit` or `rollback`, and not a rollback to a savepoint."""
        return self.tag in ("COMMIT", "ROLLBACK") and "to" not in self.rest.lower().split()


def parse_command(sql: str) -> Command | None:
    """Returns the command in a statement; None for a statement that the database has to see."""
    word, *rest = sql.split() or [""]
    command = Command(word.lower(), " ".join(rest))
    is_setting = command.word == "show" and command.setting in (*_FIXED, "timezone")
    return command if is_setting or command.word in _TAGS else None


class Session:
    """One connection's state.

    Args:
        ask: asks the user's database.
        options: from the client's first message.
        zones: DuckDB's name for each time zone that any session has had.
    """

    def __init__(self, ask: Ask, options: Mapping[str, str], zones: dict[str, str]) -> None:
        self.is_in_transaction = False
        self._ask = ask
        self._zones = zones
        user = options["user"]
        self._database = options.get("database") or user
        self._settings = _FIXED | {"session_authorization": user}
        self._unreported = REPORTED | {"session_authorization": user}
        named = [value for name, value in options.items() if name.lower() == "timezone"]
        self._first_zone = [*named, *_ZONE_OPTION.findall(options.get("options", "")), "local"][0]
        self._committed_zone = self._zone_after_commit = ""

    async def start(self) -> None:
        """Sets the time zone that the client has asked for. Raises `SqlError`."""
        await self._set_zone(self._first_zone)

    def take_unreported(self) -> dict[str, str]:
        """Returns the settings of which the client has yet to be told."""
        unreported = self._unreported
        self._unreported = {}
        return unreported

    async def ask(self, question: Question) -> Result:
        """Returns the database's result for a statement, with this session's settings. Raises `SqlError`."""
        return await self._ask(msgspec.structs.replace(question, database=self._database, settings=self._settings))

    def show(self, command: Command) -> Result:
        """Returns the result of `show`."""
        result = Result()
        result.add(wire.data_rows([[wire.cell(self._settings[command.setting].encode())]], 1))
        return result.finish(Answer(columns=command.columns, row_count=1))

    async def run(self, command: Command) -> None:
        """Changes the settings or the state of the transaction, as far as a command does. Raises `SqlError`."""
        if command.word in ("begin", "start"):
            self.is_in_transaction = True
        elif command.ends_transaction:
            self.is_in_transaction = command.rest.lower().endswith("and chain")
            self._use_zone(self._zone_after_commit if command.tag == "COMMIT" else self._committed_zone)
            self._committed_zone = self._zone_after_commit = self._settings["timezone"]
        elif command.word == "set":
            await self._set(command.rest)
        elif command.word in ("reset", "discard") and command.setting in ("all", "timezone"):
            await self._set_zone(self._first_zone)

    async def _set(self, words: str) -> None:
        found = _SET.fullmatch(words)
        name = found[1].lower() if found else words
        name = _ALIASES.get(name, name)
        value = found[2].strip("'\"") if found else ""
        if name == "timezone":
            is_default = value.lower() in ("default", "local")
            await self._set_zone(self._first_zone if is_default else value, is_local=words.lower().startswith("local "))
        elif name in _FIXED:
            if not re.fullmatch(f"{_SPELLINGS.get(name, _FIXED[name])}|default", value, re.IGNORECASE):
                raise SqlError(State.NOT_SUPPORTED, f"{name} is always {_FIXED[name]!r} at this port")
        elif name not in _HARMLESS:
            raise SqlError(State.UNKNOWN_SETTING, f"the port has no setting {name!r}; only TimeZone can be set")

    async def _set_zone(self, name: str, *, is_local: bool = False) -> None:
        """Sets the zone. As in PostgreSQL, a rollback takes that back, and so does a commit after `set local`."""
        if offset := _POSIX_OFFSET.fullmatch(name):  # for PostgreSQL, UTC+1 lies west of Greenwich
            name = ("-" if offset[1] == "+" else "+") + offset[2]
        elif not name[:1].isalpha():  # PostgreSQL reads +1 and +01:00 with opposite signs
            raise SqlError(State.INVALID_VALUE, f"found the time zone {name!r}, expected a name such as Europe/Berlin")
        if name.lower() not in self._zones:
            result = await self._ask(Question("zone", name))
            result.close()
            self._zones[name.lower()] = result.answer.zone
        zone = self._zones[name.lower()]
        if not is_local:
            self._zone_after_commit = zone
        if not self.is_in_transaction:
            self._committed_zone = zone = self._zone_after_commit
        self._use_zone(zone)

    def _use_zone(self, zone: str) -> None:
        if zone != self._settings.get("timezone"):
            self._settings = self._settings | {"timezone": zone}
            self._unreported["TimeZone"] = zone

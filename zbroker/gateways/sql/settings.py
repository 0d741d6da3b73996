"""The settings that a client can show and set, and what a transaction does to them. Pure."""

from __future__ import annotations

import re
from collections import deque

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
"""The fixed settings that a client is sent at the start. Tools choose their catalog queries by the version."""

FIXED = {name.lower(): value for name, value in REPORTED.items()} | {
    "server_version_num": "150000",
    "search_path": "public",
    "transaction_isolation": "read committed",
    "default_transaction_isolation": "read committed",
    "transaction_read_only": "on",
    "default_transaction_read_only": "on",
    "bytea_output": "hex",
    "max_identifier_length": "255",
    "max_index_keys": "32",
    "jit": "off",
}
VARIABLE = ("timezone", "statement_timeout")
SHOWN = frozenset((*FIXED, *VARIABLE, "session_authorization"))
TIMEOUT_MAX_MS = 2**31 - 1
SAVEPOINTS_MAX = 1000
"""Older savepoints are forgotten. Some drivers set one before each statement, and release none."""

_HARMLESS = (
    "application_name", "extra_float_digits", "client_min_messages", "transaction", "characteristics", "lock_timeout",
    "idle_in_transaction_session_timeout",
)  # fmt: skip
"""What drivers set by themselves. No result depends on it."""
_SPELLINGS = {"client_encoding": r"utf-?8|unicode", "datestyle": r"iso\b.*", "search_path": r".*\bpublic\b.*"}
"""Other ways to ask for a fixed setting's value."""
_ALIASES = {
    "time zone": "timezone",
    "transaction isolation level": "transaction_isolation",
    "session authorization": "session_authorization",
    "authorization": "session_authorization",
    "names": "client_encoding",
    "schema": "search_path",
}
_SET = re.compile(r'(?:session |local )?"?(time zone|[\w.]+)"? ?(?:=|to )? ?(.*)', re.IGNORECASE)
_DURATION = re.compile(r"([0-9]{1,12}(?:\.[0-9]*)?) ?(d|h|min|s|ms|)")
_UNITS_MS = {"d": 86_400_000, "h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1}

Values = dict[str, str]
"""By the settings' names in lower case. Nobody changes such a dictionary."""


def setting_named(words: str) -> str:
    """Returns the name by which the port knows a setting."""
    name = words.lower().strip('"')
    return _ALIASES.get(name, name)


def parse_set(words: str) -> tuple[str, str]:
    """Returns the setting and the value in the words behind `set`."""
    found = _SET.fullmatch(words)
    return (setting_named(found[1]), found[2].strip("'\"")) if found else (words, "")


def check_has_no_effect(name: str, value: str, user: str) -> None:
    """Raises `SqlError` unless all results are the same with and without a setting."""
    if name in ("role", "session_authorization"):
        if value != user and value.lower() not in ("none", "default"):
            raise SqlError(State.FORBIDDEN, f"a connection keeps the rights of its login; log in as {value!r}")
    elif name in FIXED:
        usual = {"on": "on|true", "off": "off|false"}.get(FIXED[name], FIXED[name])
        if not re.fullmatch(f"{_SPELLINGS.get(name, usual)}|default", value, re.IGNORECASE):
            raise SqlError(State.NOT_SUPPORTED, f"{name} is always {FIXED[name]!r} at this port")
    elif name not in _HARMLESS:
        problem = f"the port has no setting {name!r}; only TimeZone and statement_timeout can be set"
        raise SqlError(State.UNKNOWN_SETTING, problem)


def parse_timeout_ms(text: str) -> int:
    """Returns the value of `statement_timeout`, where 0 means none. Raises `SqlError`."""
    found = _DURATION.fullmatch(text.strip())
    if not found:
        raise SqlError(
            State.INVALID_VALUE, f"found the timeout {text!r}, expected milliseconds, or a time such as '5s'"
        )
    return min(round(float(found[1]) * _UNITS_MS[found[2] or "ms"]), TIMEOUT_MAX_MS)


def format_timeout(timeout_ms: int) -> str:
    """Returns a timeout as `show` gives it.

    >>> format_timeout(120_000), format_timeout(1500), format_timeout(0)
    ('2min', '1500ms', '0')
    """
    unit = next(unit for unit, size in _UNITS_MS.items() if timeout_ms % size == 0)
    return f"{timeout_ms // _UNITS_MS[unit]}{unit}" if timeout_ms else "0"


class Settings:
    """A connection's values. A rollback takes a change back, and so does a commit after `set local`.

    Attributes:
        first: those with which the connection has begun.
        current: those that hold now.
        savepoint_count: how many savepoints the connection has ever made.
    """

    def __init__(self, first: Values) -> None:
        self.first = self.current = self._committed = self._after_commit = first
        self.savepoint_count = 0
        self._savepoints: deque[tuple[str, int, Values, Values]] = deque(maxlen=SAVEPOINTS_MAX)

    @property
    def is_changed(self) -> bool:
        """Whether a commit would leave other values than a rollback."""
        return self._after_commit != self._committed

    def set(self, name: str, value: str, *, is_local: bool = False) -> None:
        """Changes a value."""
        self.current = self.current | {name: value}
        if not is_local:
            self._after_commit = self._after_commit | {name: value}

    def end_transaction(self, *, commits: bool) -> None:
        """Leaves the values that outlast the transaction."""
        self.current = self._committed = self._after_commit = self._after_commit if commits else self._committed
        self._savepoints.clear()

    def save(self, savepoint: str) -> None:
        """Notes the values for `roll_back_to`."""
        self.savepoint_count += 1
        self._savepoints.append((savepoint, self.savepoint_count, self.current, self._after_commit))

    def roll_back_to(self, savepoint: str) -> int:
        """Restores the values of a savepoint, and returns the `savepoint_count` that it has set. Raises `SqlError`."""
        self._forget_after(savepoint)
        _, count, self.current, self._after_commit = self._savepoints[-1]
        return count

    def release(self, savepoint: str) -> None:
        """Forgets a savepoint. Raises `SqlError`."""
        self._forget_after(savepoint)
        self._savepoints.pop()

    def _forget_after(self, savepoint: str) -> None:
        if all(name != savepoint for name, *_ in self._savepoints):
            raise SqlError(State.UNKNOWN_SAVEPOINT, f"the transaction has no savepoint {savepoint!r}")
        while self._savepoints[-1][0] != savepoint:
            self._savepoints.pop()

"""An error as PostgreSQL's clients get it. Pure."""

from __future__ import annotations

from enum import StrEnum

from zbroker.errors import Forbidden, InvalidRequest, KeyRefused, UnknownTopic, ZBrokerError


class State(StrEnum):
    """The codes from the appendix "PostgreSQL Error Codes" that the port uses."""

    PROTOCOL_VIOLATION = "08P01"
    NOT_SUPPORTED = "0A000"
    INVALID_ENCODING = "22021"
    INVALID_VALUE = "22023"
    READ_ONLY = "25006"
    UNKNOWN_STATEMENT = "26000"
    LOGIN_REFUSED = "28000"
    WRONG_PASSWORD = "28P01"
    UNKNOWN_PORTAL = "34000"
    UNKNOWN_SAVEPOINT = "3B001"
    INVALID_QUERY = "42000"
    FORBIDDEN = "42501"
    UNKNOWN_SETTING = "42704"
    UNKNOWN_TABLE = "42P01"
    DUPLICATE_PORTAL = "42P03"
    DUPLICATE_STATEMENT = "42P05"
    DUPLICATE_TABLE = "42P07"
    OUT_OF_RESOURCES = "53000"
    TOO_MANY_CONNECTIONS = "53300"
    TOO_LARGE = "54000"
    NOT_READY = "55000"
    CANCELLED = "57014"
    SYSTEM_ERROR = "58000"
    INTERNAL_ERROR = "XX000"


_ENDS_CONNECTION = (State.PROTOCOL_VIOLATION, State.LOGIN_REFUSED, State.WRONG_PASSWORD)
_STATES = {
    KeyRefused: State.WRONG_PASSWORD,
    Forbidden: State.FORBIDDEN,
    UnknownTopic: State.UNKNOWN_TABLE,
    InvalidRequest: State.INVALID_QUERY,
}

CHANGED_TYPES = "cached plan must not change result type"
"""PostgreSQL's words for a prepared statement whose table has changed. Some drivers look for them."""


class SqlError(Exception):
    """A statement or a connection has failed."""

    def __init__(self, state: State, message: str) -> None:
        super().__init__(message)
        self.state = state

    @property
    def is_fatal(self) -> bool:
        """Whether the connection cannot go on."""
        return self.state in _ENDS_CONNECTION


def from_zbroker(error: ZBrokerError) -> SqlError:
    """Returns one of zbroker's errors with the nearest code."""
    state = next((state for kind, state in _STATES.items() if isinstance(error, kind)), State.SYSTEM_ERROR)
    return SqlError(state, str(error))

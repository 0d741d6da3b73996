"""How records become the rows of a table: which column a field has, and which values a column takes. Pure.

A value is never rounded or cut to make it fit. What does not fit raises `Misfit`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal

import msgspec

if TYPE_CHECKING:
    from zbroker import Record

Kind = Literal["boolean", "integer", "number", "float", "text", "json", "time", "other"]
"""What a column holds. `number` keeps whole numbers exact and takes fractions, since 20 may be followed by 20.5."""

OWN_COLUMNS: dict[str, Kind] = {"_key": "text", "_timestamp": "time", "_partition": "integer", "_offset": "integer"}
TOPIC_COLUMN = "_topic"
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
INT64 = range(-(2**63), 2**63)

_KINDS: dict[type, Kind] = {bool: "boolean", int: "number", float: "float"}
_HOLDS = {"boolean": "true and false", "integer": "whole numbers of 64 bits", "time": "times"}


class Misfit(Exception):
    """A record makes no row of the table. The sentence says why."""


class Columns:
    """The columns of a table, with those that its next rows need.

    Args:
        known: the columns that the table has.
        with_topic: whether rows name their topic.
        name_max: the longest name that the database keeps whole, in bytes.
        ignores_case: whether `Temp` and `temp` are one column.

    Attributes:
        added: the columns that the table lacks.
    """

    def __init__(self, known: Mapping[str, Kind], *, with_topic: bool, name_max: int, ignores_case: bool) -> None:
        self._own = OWN_COLUMNS.copy()
        if with_topic:
            self._own[TOPIC_COLUMN] = "text"
        self._name_max = name_max
        self._ignores_case = ignores_case
        self.added: dict[str, Kind] = {name: kind for name, kind in self._own.items() if name not in known}
        self.kinds: dict[str, Kind] = {**known, **self.added}

    def row(self, record: Record) -> dict[str, Any]:
        """A record's values by column. Only a record that fits adds columns."""
        row: dict[str, Any] = {"_key": key_text(record.key), "_partition": record.partition, "_offset": record.offset}
        row["_timestamp"] = _cell("_timestamp", record.timestamp, self.kinds["_timestamp"])
        if TOPIC_COLUMN in self._own:
            row[TOPIC_COLUMN] = record.topic
        new: dict[str, Kind] = {}
        for field, value in ({} if record.value is None else parse_object(record.value)).items():
            if value is None:
                continue
            name = field if field in self.kinds else self._column_of(field, new)
            if name in row:
                raise Misfit(f"the field {field!r} would share the column {name!r} with another value")
            kind = self.kinds.get(name) or new.setdefault(name, _KINDS.get(type(value), "text"))
            row[name] = _cell(field, value, kind)
        if new:
            self.kinds |= new
            self.added |= new
        return row

    def _column_of(self, field: str, new: Mapping[str, Kind]) -> str:
        if not field or "\0" in field or len(field.encode()) > self._name_max:
            raise Misfit(f"the field {field[:80]!r} needs a name of 1 to {self._name_max} bytes, without NUL")
        if self._ignores_case:  # of ASCII letters only, as in SQLite
            wanted = field.encode().lower()
            return next((name for name in (*self.kinds, *new) if name.encode().lower() == wanted), field)
        return field


def key_text(key: bytes | None) -> str | None:
    r"""A key as text, with `\xNN` for the bytes that are none."""
    return None if key is None else key.decode(errors="backslashreplace").replace("\0", r"\x00")


def parse_object(value: bytes) -> dict[str, Any]:
    try:
        try:
            found = msgspec.json.decode(value)
        except msgspec.DecodeError:
            found = json.loads(value)  # slower, and takes a BOM, and the NaN that Python programs write
            json.dumps(found, ensure_ascii=False).encode()  # half a surrogate pair is no text
    except (ValueError, RecursionError):
        found = None
    if not isinstance(found, dict):
        raise Misfit(f"its value is no JSON object: {value[:60]!r}")
    return found


def _cell(field: str, value: Any, kind: Kind) -> Any:
    found = type(value)
    if kind in ("text", "json", "other"):
        if (found is str and kind != "json") or (kind == "other" and found in _KINDS):
            return value
        return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    if found is float and (kind in ("float", "number") or (kind == "integer" and value.is_integer())):
        if kind != "integer":
            return value
        value, found = int(value), int
    if (
        found is int
        and value in INT64
        and (kind in ("integer", "number") or (kind == "float" and float(value) == value))
    ):
        return value
    if found is bool and kind == "boolean":
        return value
    if kind == "time" and (time := _time(value)) is not None:
        return time
    holds = "numbers, and not that many digits" if found is int and kind != "boolean" else "numbers"
    raise Misfit(f"the field {field!r} is {json.dumps(value)[:60]}, and its column holds {_HOLDS.get(kind, holds)}")


def _time(value: Any) -> datetime | None:
    """Milliseconds since the epoch, or ISO 8601 with a zone."""
    try:
        if type(value) is int:
            return EPOCH + timedelta(milliseconds=value)
        time = datetime.fromisoformat(value)
        return None if time.tzinfo is None else time.astimezone(UTC)
    except (TypeError, ValueError, OverflowError):
        return None

"""Decides which Parquet columns a topic's JSON fields get: their names, their types, and which values fit them. Pure.

Records need no schema, but Parquet files do, and other programs read all files of a topic as one table. So a topic has
one layout for all its files. Columns are only ever added, and every file has the same type for the same name.

A field's type comes from the topic's schema, or else from the field's first values. A later value that does not fit is
a misfit. For example, the values 10, 11 and "n/a" give a column of doubles. In the third row that column is null, and
"n/a" is kept in `_misfits`.
"""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Literal

import msgspec
import pyarrow as pa

from zbroker.base.text import escape_text
from zbroker.formats.message_parts import own_column
from zbroker.formats.record_json import VALUE, rename_reserved
from zbroker.formats.record_table import EXACT_IN_FLOAT, OWN_COLUMNS, kind_of, schema_types, text_of
from zbroker.protocol.messages import TopicSchema
from zbroker.shared.schemas.fields import protobuf_types

ColumnType = Literal["double", "integer", "boolean", "text", "json", "unsigned", "time"]

COLUMNS_MAX = 1000
"""The most fields that get columns. Further fields are data rather than names, and are kept as misfits."""
NAME_MAX = 200
"""A column's name takes at most so many characters of its field's name."""

ARROW_TYPES: dict[ColumnType, pa.DataType] = {
    "double": pa.float64(),
    "integer": pa.int64(),
    "boolean": pa.bool_(),
    "text": pa.string(),
    "json": pa.string(),
    "unsigned": pa.uint64(),
    "time": pa.timestamp("us", "UTC"),  # nanoseconds would cover only the years 1678 to 2261
}
FIRST_COLUMNS = {
    "_key": pa.string(),
    "_timestamp": pa.timestamp("ms", "UTC"),
    "_partition": pa.int32(),
    "_offset": pa.int64(),
}
LAST_COLUMNS = {
    "_headers": pa.list_(pa.struct([("name", pa.string()), ("value", pa.binary())])),
    "_misfits": pa.string(),
    "_tombstone": pa.bool_(),
    "_generation": pa.int32(),
}
RAW_COLUMNS = {"_raw_key": pa.binary(), "_raw": pa.binary()}
ARRIVAL = "_arrival"

_ADDED_BY_PYARROW = ("__filename", "__fragment_index", "__batch_index", "__last_in_fragment")
_RESERVED = frozenset((*OWN_COLUMNS, *LAST_COLUMNS, *RAW_COLUMNS, *_ADDED_BY_PYARROW, VALUE, ""))
_TYPE_OF_KIND: dict[str, ColumnType] = {
    "float": "double",
    "integer": "double",
    "long": "double",
    "boolean": "boolean",
    "text": "text",
    "json": "json",
}
_TYPE_IN_SCHEMA: dict[str, ColumnType] = {
    "float": "double",
    "integer": "integer",
    "boolean": "boolean",
    "text": "text",
    "time": "text",
    "date": "text",
    "json": "json",
}
_TYPE_IN_PROTOBUF: dict[str, ColumnType] = {"unsigned": "unsigned", "timestamp": "time"}
_UNSIGNED_DIGITS = 20
"""The digits of the largest 64-bit number. Python refuses to parse very long numbers."""
_TIME = re.compile(rb'"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,9})?(Z|[-+]\d\d:\d\d)"')


class Column(msgspec.Struct, frozen=True):
    """The column of a value's field. Its name is the field's, unless readers would confuse that with another name."""

    field: str
    name: str
    type: ColumnType


class Layout(msgspec.Struct, frozen=True):
    """The columns of a topic.

    Attributes:
        version: grows by one with each change.
        raw: whether any file has the records' exact bytes.
        arrival: the name of the column for the records' arrival. Empty if no file has that column.
        has_rows: whether any file has a window's result, which a later record may replace.
    """

    topic: str
    version: int = 0
    columns: tuple[Column, ...] = ()
    raw: bool = False
    arrival: str = ""
    has_rows: bool = False

    def extended(
        self, types: Mapping[str, ColumnType], *, raw: bool = False, arrival: bool = False, has_rows: bool = False
    ) -> Layout:
        """Returns the next version, with columns for the new fields; or this layout if nothing changes."""
        columns = {column.field: column for column in self.columns}
        taken = {column.name.casefold() for column in self.columns} | {self.arrival}
        for field, kind in types.items():
            if field not in columns and len(columns) < COLUMNS_MAX:
                columns[field] = Column(field, _free_name(field, taken), kind)
                taken.add(columns[field].name.casefold())
        arrival_name = self.arrival or (own_column(ARRIVAL, taken) if arrival else "")
        changed = Layout(
            self.topic, self.version, tuple(columns.values()), self.raw or raw, arrival_name, self.has_rows or has_rows
        )
        return self if changed == self else msgspec.structs.replace(changed, version=self.version + 1)

    def including(self, types: Mapping[str, ColumnType]) -> Layout:
        """Returns a layout for one query, with columns for some fields however many columns there are."""
        known = {column.field for column in self.columns}
        taken = {column.name.casefold() for column in self.columns} | {self.arrival}
        added = []
        for field, kind in types.items():
            if field not in known:
                added.append(Column(field, _free_name(field, taken), kind))
                taken.add(added[-1].name.casefold())
        return msgspec.structs.replace(self, columns=(*self.columns, *added))

    def schema(self, *, raw: bool) -> pa.Schema:
        """Returns all columns, in their order."""
        types = FIRST_COLUMNS | {column.name: ARROW_TYPES[column.type] for column in self.columns} | LAST_COLUMNS
        if raw:
            types |= RAW_COLUMNS
        if self.arrival:
            types[self.arrival] = FIRST_COLUMNS["_timestamp"]
        return pa.schema(types)

    @property
    def format(self) -> int:
        """The archive's format that a reader has to know for these columns."""
        return 2 if any(column.type in ("unsigned", "time") for column in self.columns) else 1

    def star_names(self) -> list[str]:
        """Returns the columns of a query's `select *`."""
        return [name for name in self.schema(raw=True).names if name != self.arrival]


def _free_name(field: str, taken: set[str]) -> str:
    """Returns a name that differs from all others in more than letter case, which DuckDB and Spark ignore."""
    base = escape_text(field)[:NAME_MAX]
    if base.casefold() in _RESERVED and field != VALUE:
        base = f"value.{base}"
    name = base
    number = 1
    while name.casefold() in taken:
        number += 1
        name = f"{base}_{number}"
    return name


def declared_types(schema: TopicSchema | None) -> dict[str, ColumnType]:
    """Returns the column types for the fields of a topic's schema."""
    types = {field: _TYPE_IN_SCHEMA[kind] for field, kind in schema_types(schema, flatten=False).items()}
    outermost = {name: kind for name, kind in protobuf_types(schema).items() if name in types or "." not in name}
    exact = rename_reserved(outermost, frozenset(OWN_COLUMNS))
    return types | {field: _TYPE_IN_PROTOBUF[kind] for field, kind in exact.items() if field != VALUE}


def choose_type(values: Collection[bytes], declared: ColumnType | None = None) -> ColumnType:
    """Returns the type of a new column: the declared type, or else the type that most of its first values have.

    Numbers are doubles, since a later value may have a fraction, unless a double would round them.

    Args:
        values: the field's JSON in the first records that have it, without nulls.
        declared: the schema's type. `json` leaves the choice to the values, since it also stands for several types.

    >>> choose_type([b'"n/a"', b"10", b"11"]), choose_type([b"1775217600000000001"]), choose_type([b"1"], "integer")
    ('double', 'integer', 'integer')
    """
    if declared is not None and declared != "json":
        return declared
    kinds = Counter(map(_kind_of, values))
    votes: Counter[ColumnType] = Counter(dict.fromkeys(_TYPE_OF_KIND.values(), 0))  # a tie goes to the first
    for kind, count in kinds.items():
        votes[_TYPE_OF_KIND[kind]] += count
    chosen = max(votes, key=votes.__getitem__)
    if chosen == "double" and kinds["long"] and not kinds["float"]:
        chosen = "integer"
    is_split = chosen in ("integer", "text") and 0 < kinds["text"] < len(values)  # as ids on both sides of 2⁶³ are
    if is_split and all(convert(raw, "unsigned") is not None for raw in values):
        return "unsigned"
    return chosen


def _kind_of(raw: bytes) -> str:
    return "json" if raw[:1] in b"{[" else kind_of(raw)


def convert(raw: bytes, column_type: ColumnType) -> float | int | bool | str | datetime | None:
    """Returns JSON other than null as a value of a column, or None if it does not fit without a change.

    >>> convert(b"10", "double"), convert(b"10.5", "integer"), convert(b'"n/a"', "double"), convert(b"7", "text")
    (10.0, None, None, None)
    """
    kind = _kind_of(raw)
    match column_type, kind:
        case "double", "float" | "integer":
            return float(raw)
        case "double", "long" if float(raw) == int(raw):
            return float(raw)
        case "integer", "integer" | "long":
            return int(raw)
        case "integer", "float" if float(raw).is_integer() and abs(float(raw)) < EXACT_IN_FLOAT:
            return int(float(raw))
        case "boolean", "boolean":
            return raw == b"true"
        case ("text", "text") | ("json", "json"):
            return text_of(raw)
        case "unsigned", _ if raw.isdigit() and len(raw) <= _UNSIGNED_DIGITS and int(raw) < 2**64:
            return int(raw)
        case "time", "text" if _TIME.fullmatch(raw):
            with contextlib.suppress(ValueError):
                return datetime.fromisoformat(text_of(raw))
    return None

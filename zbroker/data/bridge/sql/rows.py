"""Converts records to the rows of an SQL table: finds each field's column, and checks that its value fits. Pure.

The bridge never rounds or cuts a value to make it fit, and what the database will round gets a warning. In a table that
a bridge has created, a value that does not fit goes to the column `_misfits`. In any other table, it raises `Misfit`.

For example, the column `celsius` holds numbers, and a record is `{"celsius": "n/a", "door": true}`. In the bridge's own
table, the row has no `celsius`, has `{"celsius":"n/a"}` in `_misfits`, and asks for a new boolean column `door`
(`Row.new_columns`). In a table that its owner has designed, the whole record is refused, and goes to the topic for
errors.

A field without a column gets one whose type comes from the topic's schema, or else from its first value. The bridge's
*own columns*, such as `_key` and `_offset`, say from which record a row has come.
"""

from __future__ import annotations

import contextlib
import json
import math
import re
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from decimal import MAX_PREC, Context, Decimal
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import msgspec

from zbroker.formats.datetimes import parse_datetime
from zbroker.formats.decimals import decimal_fields, decimal_in
from zbroker.formats.record_json import NAME_MAX, VALUE, fields_of, flatten, rename_reserved
from zbroker.formats.record_table import SchemaOf, no_schema
from zbroker.formats.row_versions import is_withdrawal, row_in, shown_key
from zbroker.formats.values import why_no_message
from zbroker.shared.schemas.foreign_values import format_of

if TYPE_CHECKING:
    from zbroker.client.records import Record
    from zbroker.shared.schemas.fields import ColumnType

Kind = Literal["boolean", "integer", "number", "float", "text", "json", "time", "date", "other"]
"""What a column holds. `number` keeps whole numbers exact and takes fractions, since 20 may be followed by 20.5."""

KEY = "_key"
TIMESTAMP = "_timestamp"
PARTITION = "_partition"
OFFSET = "_offset"
TOPIC = "_topic"
ROW = "zbroker_row"
"""The id of a window's result, in a table that keeps only the newest version of such a result."""
MISFITS = "_misfits"
"""A JSON object with the fields that no column holds, as in an archive. It is added at the first such field."""
OWN_COLUMNS: dict[str, Kind] = {KEY: "text", TIMESTAMP: "time", PARTITION: "integer", OFFSET: "integer"}
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MS_IN_1970 = range(365 * 86_400_000)
INT64 = range(-(2**63), 2**63)
ONLY_UNSIGNED = range(2**63, 2**64)
DIMENSIONS_MAX = 6
"""PostgreSQL's limit for an array."""

_EXACT = Context(prec=MAX_PREC)
_MILLISECOND = timedelta(milliseconds=1)
_KINDS: dict[type, Kind] = {bool: "boolean", int: "number", float: "float"}
_SCHEMA_KINDS: dict[ColumnType, Kind] = {"boolean": "boolean", "integer": "integer", "float": "float", "time": "time"}
"""The others are text."""
_AGE_KINDS = {TIMESTAMP: ("time", "integer", "number"), PARTITION: ("integer", "number"), TOPIC: ("text",)}
_NUMBER_KINDS = ("integer", "number", "float")
_HOLDS = {"boolean": "true and false", "integer": "whole numbers of 64 bits"}
_WORD = re.compile(rb"(\s*[-+]?[a-z]+\s*)\0*")
_ESCAPE = re.compile(rb"\\x([89a-f][0-9a-f]|00)")
_FRACTION = re.compile(r"[.,]([0-9]+)")


class Misfit(Exception):
    """A record makes no row of the table. The message says why."""


@dataclass(frozen=True, slots=True)
class Column:
    """What a column does with a value.

    Attributes:
        decimals: the digits that it keeps after the point of a number or of the seconds; None for all.
        is_single: whether it holds floats of 32 bits.
        has_zone: whether its times are instants. If not, it also takes a time without a zone.
        is_array: whether it holds lists. The kind, digits and zone are then those of the elements.
        parses_text: whether the database gets text as it is, whatever the kind. Arrays and domains do.
        is_writable: False for a computed column of a view, and without the right to write it.
    """

    kind: Kind
    decimals: int | None = None
    is_single: bool = False
    has_zone: bool = True
    is_array: bool = False
    parses_text: bool = False
    is_writable: bool = True


@dataclass(frozen=True)
class Rules:
    """How a database treats columns.

    Attributes:
        name_max: the longest name that it keeps whole, in bytes.
        width_max: the most columns of a table.
        ignores_case: whether `Temp` and `temp` are always one column.
        system_columns: names that no column can have.
        has_nan: whether it can store NaN.
        has_long_numbers: whether a column of the kind `number` holds decimals, and whole numbers of more than 64 bits.
        has_blob_numbers: whether such a column also takes text and BLOBs, and sorts them behind all numbers.
        has_nul: whether text may contain the character NUL.
    """

    name_max: int
    width_max: int
    ignores_case: bool
    system_columns: frozenset[str] = frozenset()
    has_nan: bool = True
    has_long_numbers: bool = False
    has_blob_numbers: bool = False
    has_nul: bool = True


class Row(NamedTuple):
    """A record as a row of the table.

    Attributes:
        values: by column.
        new_columns: the columns that the table needs first. One that exists already has to become text, because a value
            of `--upsert` does not fit it.
        null_columns: the existing columns whose fields are null in the record. It is filled only for a row that may
            update another: with `--upsert`, or with a row id.
        misfit: why a view's row does not fit. This row is then the withdrawal that is written in its place.
        set_aside: why the first of its fields in `MISFITS` is there.
    """

    record: Record
    values: dict[str, Any]
    new_columns: dict[str, Column]
    null_columns: Sequence[str] = ()
    misfit: str = ""
    set_aside: str = ""


def fold(name: str) -> str:
    """Returns a name in lower case. Databases fold only ASCII letters."""
    return name.encode().lower().decode()


class Columns:
    """The columns of a table, which turn records into rows.

    Args:
        known: the columns that the table has.
        warn: called with a record, a column's name, and what happens to the record's value there.
        is_own: whether a bridge has created the table, or will. Nobody has chosen its types then.
        with_topic: whether rows name their topic.
        flattens: whether the fields of nested objects get columns of their own.
        key: the fields that identify a row, for `--upsert`.
        with_row: whether a window's result gets its id, in the column `ROW`.
        primary_key: the columns of the table's primary key, if the source has rows.
        types_of: returns the types that a topic's schema has for its fields. It is asked only for a new column.
        schema_of: returns a topic's schema, which says how its values are encoded.

    Attributes:
        missing: the bridge's own columns that the table lacks.
    """

    def __init__(
        self,
        known: Mapping[str, Column],
        rules: Rules,
        warn: Callable[[Record, str, str], None],
        *,
        is_own: bool = False,
        with_topic: bool = False,
        flattens: bool = False,
        key: Sequence[str] = (),
        with_row: bool = False,
        primary_key: Sequence[str] = (),
        types_of: Callable[[str], Mapping[str, ColumnType]] = lambda _topic: {},
        schema_of: SchemaOf = no_schema,
    ) -> None:
        self._rules = rules
        self._warn = warn
        self._flattens = flattens
        self._key = key
        self._types_of = types_of
        self._schema_of = schema_of
        self._columns = dict(known)
        self._by_folded_name = {fold(name): name for name in known if rules.ignores_case or name == fold(name)}
        own = OWN_COLUMNS.copy()
        if with_topic:
            own[TOPIC] = "text"
        self._with_topic = with_topic
        self._with_row = with_row
        self._needs_key = KEY in map(fold, (*key, *primary_key))
        self.missing = {name: Column(kind) for name, kind in own.items() if name not in self._by_folded_name}
        self._columns |= self.missing
        self._by_folded_name |= {name: name for name in self.missing}
        self._own_names = [self._by_folded_name[name] for name in own]
        self._reserved = frozenset((*own, *self._own_names, *rules.system_columns))
        if with_row:
            self._reserved |= {ROW, self.name_of(ROW)}
        self._misfits_name = self.name_of(MISFITS)
        self._width_max = rules.width_max
        self._keeps_misfits = is_own and known.get(self._misfits_name, Column("text")).kind == "text"
        if self._keeps_misfits:
            self._reserved |= {MISFITS, self._misfits_name}
            self._width_max -= self._misfits_name not in known
        self._sets_nul_aside = self._keeps_misfits and not rules.has_nul

    def name_of(self, field: str) -> str:
        """Returns the column that has the field's name, or else that name as the database folds it."""
        if field in self._rules.system_columns:
            field = f"value.{field}"
        if field in self._columns:
            return field
        return self._by_folded_name.get(fold(field), field)

    def names_of(self, fields: Sequence[str]) -> list[str]:
        return [self.name_of(field) for field in fields]

    def age_columns(self) -> list[str]:
        """Returns the columns of a row's timestamp, partition and any topic; none if their types cannot be compared."""
        names = [name for name in self._own_names if fold(name) in _AGE_KINDS]
        return names if all(self._columns[name].kind in _AGE_KINDS[fold(name)] for name in names) else []

    def shows_places(self, *, with_time: bool) -> bool:
        """Returns whether stored rows show their records' keys, partitions and offsets, and any exact timestamps."""
        key, time, _, offset, *_ = (self._columns[name] for name in self._own_names)
        if self.missing or (with_time and time.kind == "time" and time.decimals in range(3)):
            return False
        return bool(self.age_columns()) and key.kind == "text" and offset.kind in ("integer", "number")

    def place(self, record: Record) -> Row:
        """Returns the values by which the row of a record is found. Its key and time let the database use an index."""
        row = self._own_values(record)
        key_name, time_name = self._own_names[:2]
        time = self._columns[time_name]
        if time.kind != "time" or time.decimals in range(3):  # the stored time may be rounded
            del row.values[time_name]
        if row.values[key_name] is None:
            del row.values[key_name]
        for name in self._own_names[2:]:
            row.values[name] = self._cell(record, name, row.values[name], self._columns[name])
        return row

    def _own_values(self, record: Record) -> Row:
        names = self._own_names
        values = {
            names[0]: key_text(record.key if self._needs_key else shown_key(record.key)),
            names[1]: self._cell(record, TIMESTAMP, record.timestamp, self._columns[names[1]]),
            names[2]: record.partition,
            names[3]: record.offset,
        }
        if self._with_topic:
            values[names[4]] = record.topic
        return Row(record, values, {})

    def row(self, record: Record, denied: Mapping[str, str] | None = None) -> Row:
        """Converts a record. Raises `Misfit`.

        Args:
            denied: the columns that may not be added, each with the reason.
        """
        if record.headers and is_withdrawal(record.headers):
            record = msgspec.structs.replace(record, value=None)  # its value is never written, so it need not fit
        row = self._own_values(record)
        row_id = row_in(record.headers) if self._with_row else None
        if row_id is not None:
            row.values[self.name_of(ROW)] = key_text(row_id)
            if ROW not in self._by_folded_name:
                row.new_columns[ROW] = Column("text")
        fields = self._fields_of(record)
        folded_names: set[str] = set()
        misfits: dict[str, Any] = {}
        for field, value in fields.items():
            if value is None:
                continue
            name = field
            column = self._columns.get(field)
            try:
                if column is None or field in row.values:
                    name, column = self._place(field, fields, row, folded_names)
                if not column.is_writable:
                    raise Misfit(f"the bridge may not write the column of the field {field!r}")
                if denied and name in denied:
                    raise Misfit(denied[name])
                row.values[name] = self._cell(record, field, value, column)
            except Misfit as misfit:
                if not self._takes(record, field):
                    raise
                if self.name_of(field) in self.names_of(self._key) and self.name_of(field) not in row.values:
                    self._put_key(row, field, value, misfit)
                else:
                    misfits[field] = value
                    row = row._replace(set_aside=row.set_aside or str(misfit))
            else:
                if name not in self._columns:
                    row.new_columns[name] = column
                    folded_names.add(fold(name))
        if misfits:
            row.values[self._misfits_name] = _as_json(next(iter(misfits)), misfits)
            if self._misfits_name not in self._columns:
                row.new_columns[MISFITS] = Column("text")
        if self._key:
            self._check_key(row)
        elif not (record.headers and row_in(record.headers)):
            return row
        if None not in fields.values():
            return row
        nulls = self.names_of([field for field, value in fields.items() if value is None])
        return row._replace(null_columns=[name for name in nulls if name in self._columns])

    def _takes(self, record: Record, field: str) -> bool:
        """Returns whether a record makes a row although a field does not fit.

        That needs a table in which the bridge may use `MISFITS`. A value that cannot be decoded, such as Protobuf
        without its schema, makes no row even then. It goes to the topic for errors, from which it can be retried once
        it can be decoded.
        """
        if not self._keeps_misfits or field != VALUE:
            return self._keeps_misfits
        schema = self._schema_of(record.topic)
        return not (why_no_message(record.value or b"", schema) or format_of([record.value], schema))

    def _put_key(self, row: Row, field: str, value: Any, misfit: Misfit) -> None:
        """Puts a value of `--upsert` that does not fit into its column as text, since it identifies the row."""
        name = self.name_of(field)
        column = self._columns.get(name)
        # As text, a stored float or time would differ from the same value in a later record.
        if column is None or not column.is_writable or column.kind not in ("boolean", "integer", "number"):
            raise misfit
        row.values[name] = text = self._cell(row.record, field, value, Column("text"))
        if not self._rules.has_blob_numbers:
            row.new_columns[name] = Column("text")
            return
        with contextlib.suppress(ValueError):
            float(text)
            row.values[name] = text.encode()  # SQLite would round such text to a double

    def _fields_of(self, record: Record) -> dict[str, Any]:
        fields = rename_reserved(fields_of(record.value, self._schema_of(record.topic)), self._reserved)
        if self._flattens:
            return dict(flatten(fields, name_max=min(self._rules.name_max, NAME_MAX)))
        return fields

    def _place(self, field: str, fields: Mapping[str, Any], row: Row, folded_names: set[str]) -> tuple[str, Column]:
        """Returns the column of a field that has none of its exact name. `folded_names` are the row's new columns."""
        rules = self._rules
        if not field or "\0" in field or len(field.encode()) > rules.name_max:
            raise Misfit(f"the field {field[:80]!r} needs a name of 1 to {rules.name_max} bytes, without NUL")
        name = self.name_of(field)
        if rules.ignores_case:
            if name in row.values or fold(name) in folded_names:
                raise Misfit(f"the field {field!r} would share a column with another value, since case is ignored")
        elif name in row.values or name in fields:
            name = field
        if name in self._columns:
            return name, self._columns[name]
        if len(self._columns) + len(row.new_columns) >= self._width_max:
            raise Misfit(f"the field {field!r} needs a new column, and a table has at most {rules.width_max}")
        if field == VALUE and (cause := why_no_message(row.record.value or b"", self._schema_of(row.record.topic))):
            raise Misfit(cause)
        kind = _KINDS.get(type(fields[field]), "text")
        is_number = kind == "float" or decimal_in(fields[field]) is not None
        if is_number and rules.has_long_numbers and field in decimal_fields(row.record.headers):
            kind = "number"
        elif declared := self._types_of(row.record.topic).get(field):
            kind = _SCHEMA_KINDS.get(declared, "text")
        elif kind == "text" and fields.keys() == {VALUE}:
            # One "online" among readings would make text of all later numbers.
            raise Misfit(
                f"its value is not a JSON object or number, and there is no text column {VALUE}: "
                f"{_shown(fields[field])}"
            )
        return name, Column(kind)

    def _check_key(self, row: Row) -> None:
        is_tombstone = row.record.value is None
        if row.record.key is None and (is_tombstone or KEY in self._key):
            raise Misfit("it has no key, which --upsert needs")
        if is_tombstone:
            return
        for field in self._key:
            if row.values.get(self.name_of(field)) is None:
                raise Misfit(f"it has no field {field!r}, which --upsert needs")

    def _cell(self, record: Record, field: str, value: Any, column: Column) -> Any:
        """Returns what the database gets for a value."""
        kind = column.kind
        found = type(value)
        if found is str and kind == "text":
            if self._sets_nul_aside and "\0" in value:
                raise Misfit(f"the field {field!r} has the character NUL, which this database cannot store")
            return value
        if column.is_array:
            return self._array_cell(record, field, value, column)
        if kind == "time":
            return self._time_cell(record, field, value, column)
        if kind == "date" and found is str:
            return self._date_cell(record, field, value)
        if found is str and kind in _NUMBER_KINDS and not column.parses_text:
            value = self._number_in(field, value, kind)
            found = type(value)
        cell = value
        is_exact = found in (int, Decimal) and kind == "number" and (self._rules.has_long_numbers or value in INT64)
        if not is_exact and not (found is str and column.parses_text):
            if found is int and kind == "number" and self._rules.has_blob_numbers and value in ONLY_UNSIGNED:
                return b"%20d" % value  # SQLite would round text to a double. With one width, BLOBs sort by value.
            cell = _convert(field, value, kind)
            if kind == "text" and field == VALUE and (word := _WORD.fullmatch(record.value)) and found is float:
                cell = word[1].decode()  # a text column keeps the difference between `ovf` and `nan`
        if column.decimals is not None and not _has_at_most(column.decimals, cell):
            self._warn(record, field, f"is {cell}, which its column rounds to {column.decimals} decimals")
        elif column.is_single and not _survives_as_single(cell):
            self._warn(record, field, f"is {cell}, which its column rounds to about 7 digits")
        elif cell != cell and not self._rules.has_nan:
            self._warn(record, field, "is NaN, which this database stores as NULL")
        return cell

    def _number_in(self, field: str, text: str, kind: Kind) -> Decimal | int | float | str:
        """Returns a decimal's text as a number with the same value for a column of numbers. Other text stays text."""
        number = decimal_in(text)
        if number is None:
            return text
        if kind == "number" and self._rules.has_long_numbers:
            return number
        if INT64.start <= number < INT64.stop and number == int(number):
            return int(number)
        if Decimal(repr(float(number))) != number:
            raise _too_many_digits(field, text)
        return float(number)

    def _date_cell(self, record: Record, field: str, text: str) -> str:
        """Returns a date in ISO 8601, since PostgreSQL takes 3.4.2026 for March. The database judges other text."""
        try:
            time = parse_datetime(text)
        except ValueError:
            return text
        if time.time() != datetime.min.time():
            self._warn(record, field, f"is {_shown(text)}, which its column rounds down to the day")
        return time.date().isoformat()

    def _array_cell(self, record: Record, field: str, value: Any, column: Column) -> str:
        """Returns a list in PostgreSQL's notation for arrays. Text is taken to be in that notation."""
        if type(value) is str:
            return value
        if type(value) is not list:
            raise Misfit(f"the field {field!r} is {_shown(value)}, and its column holds lists")
        element = replace(column, is_array=False, parses_text=False)

        def written(item: Any, depth: int) -> str:
            if item is None:
                return "NULL"
            if type(item) is not list or (depth > 0 and column.kind == "json"):
                text = str(self._cell(record, field, item, element))
                return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
            if depth == DIMENSIONS_MAX:
                raise Misfit(f"the field {field!r} is nested too deeply")
            return "{" + ",".join(written(one, depth + 1) for one in item) + "}"

        return written(value, 0)

    def _time_cell(self, record: Record, field: str, value: Any, column: Column) -> datetime:
        time = _time(value)
        if time is None:
            raise Misfit(
                f"the field {field!r} is {_shown(value)}, and its column holds times: "
                "whole milliseconds since the epoch, or ISO 8601"
            )
        if time.tzinfo is None and column.has_zone:
            raise Misfit(f"the field {field!r} is {_shown(value)}, without the time zone that its column needs")
        if type(value) is str:
            if not _has_at_most(6, value):
                self._warn(record, field, f"is {_shown(value)}, which is rounded down to microseconds")
        elif field != TIMESTAMP and value in MS_IN_1970:
            self._warn(
                record, field, f"is {value}, which is read as milliseconds and so as {time:%Y-%m-%d}; is it in seconds?"
            )
        if column.decimals is not None and time.microsecond % 10 ** (6 - column.decimals):
            self._warn(record, field, f"is {time.isoformat()}, which its column rounds to {column.decimals} decimals")
        return time


def key_text(key: bytes | None) -> str | None:
    r"""Returns a key as text, with `\xNN` for the bytes that are not text."""
    return None if key is None else key.decode(errors="backslashreplace").replace("\0", r"\x00")


def keys_of_text(text: str) -> set[bytes]:
    """Returns the keys for which `key_text` may have returned a text."""
    return {text.encode(), _ESCAPE.sub(lambda found: bytes.fromhex(found[1].decode()), text.encode())}


def _convert(field: str, value: Any, kind: Kind) -> Any:
    found = type(value)
    if found is float and kind in ("float", "number"):
        return value
    if kind == "text" or kind == "json":
        return _as_json(field, value)
    if kind == "other" or kind == "date":  # the database judges
        if found is list or found is dict:
            return _as_json(field, value)
        if found is not int or value in INT64:
            return value
    if found is float and kind == "integer" and value.is_integer():
        value = int(value)
        found = int
    if found is int and kind != "boolean":
        if value in INT64 and (kind != "float" or float(value) == value):
            return value
        raise _too_many_digits(field, value)
    if found is bool and kind == "boolean":
        return value
    raise Misfit(f"the field {field!r} is {_shown(value)}, and its column holds {_HOLDS.get(kind, 'numbers')}")


def _too_many_digits(field: str, value: Any) -> Misfit:
    return Misfit(f"the field {field!r} is {_shown(value)}, and its column does not hold that many digits")


def _as_json(field: str, value: Any) -> str:
    try:
        return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    except RecursionError:
        raise Misfit(f"the field {field!r} is nested too deeply") from None


def _shown(value: Any) -> str:
    if type(value) is list:
        return "a list"
    if type(value) is dict:
        return "an object"
    return json.dumps(value)[:60]


def _time(value: Any) -> datetime | None:
    """Reads milliseconds since the epoch, or a time in text. A time with a zone is converted to UTC."""
    try:
        if type(value) is int:
            return EPOCH + value * _MILLISECOND
        if not isinstance(value, str):
            return None
        time = parse_datetime(value)
        return time if time.tzinfo is None else time.astimezone(UTC)
    except (TypeError, ValueError, OverflowError):
        return None


def _has_at_most(decimals: int, value: Any) -> bool:
    """Returns whether a number, or a number or a time in text, needs at most that many digits after the point."""
    if type(value) is str:
        fraction = _FRACTION.search(value)
        return fraction is None or len(fraction[1].rstrip("0")) <= decimals
    if type(value) not in (int, float, Decimal) or value == 0:
        return True
    exponent = Decimal(str(value)).normalize(_EXACT).as_tuple().exponent
    return not isinstance(exponent, int) or -exponent <= decimals  # NaN and infinity have a letter there


def _survives_as_single(number: Any) -> bool:
    """Returns whether a float of 32 bits has this value, or is shown with these digits, as 21.1 is."""
    if type(number) not in (int, float) or not math.isfinite(number):
        return True
    try:
        (single,) = struct.unpack("<f", struct.pack("<f", number))
    except OverflowError:
        return True  # the database refuses it
    return single == number or any(float(f"{single:.{digits}g}") == number for digits in range(6, 10))

"""Turns records into Arrow tables with a topic's columns, for an archive's files and for queries. Pure.

Each field of a record's JSON value gets a column, and new fields get new columns as they appear. A value that does not
fit its column goes to `_misfits`, so nothing is dropped. The record's key, timestamp, offset and headers have columns
of their own.

Conversion is the main cost of reading a log, so there are two paths. A value is first given to a msgspec decoder that
is compiled for the known columns. That decoder refuses a value that has a new field or a misfit, or that is no JSON
object. Such a value takes the slow path, on which `record_table` takes it apart field by field. The decoder is compiled
again after a new field.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Annotated, Any

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from zbroker.base.text import format_count
from zbroker.client.records import Record
from zbroker.data.archive.columns import (
    ARROW_TYPES,
    COLUMNS_MAX,
    FIRST_COLUMNS,
    LAST_COLUMNS,
    Column,
    ColumnType,
    Layout,
    choose_type,
    convert,
)
from zbroker.formats.message_parts import FRAME_HEADER, further_parts
from zbroker.formats.record_json import VALUE
from zbroker.formats.record_table import EXACT_IN_FLOAT, OWN_COLUMNS, as_text, fields_of
from zbroker.formats.row_versions import ROW_HEADER, UPDATE_HEADER, has_removable_rows, has_rows, has_table_rows
from zbroker.formats.values import UNREADABLE, as_json, is_protobuf, plain_text
from zbroker.protocol.messages import TopicSchema
from zbroker.shared.schemas.foreign_values import ForeignFormat, format_of

CELLS_MAX = 500_000
"""The most cells of a table, so that memory does not grow with the number of columns."""
SAMPLE_RECORDS = 1000
"""A topic without columns gets its first columns from so many records, so that the others can take the fast path."""
NO_COLUMN = ""
"""The name under which the misfits of fields without a column are counted."""

_NULL = b"null"
_FAST_TYPES: dict[ColumnType, Any] = {
    "double": Annotated[float, msgspec.Meta(gt=-EXACT_IN_FLOAT, lt=EXACT_IN_FLOAT)] | None,
    "integer": Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)] | None,
    "boolean": bool | None,
    "text": str | None,
    "json": msgspec.Raw,
    "unsigned": Annotated[int, msgspec.Meta(ge=0)] | None,  # msgspec takes no limit above 63 bits
    "time": msgspec.Raw,  # msgspec would round nanoseconds, even into the next day, whereas DuckDB cuts them off
}
_REFUSED_BY_MSGSPEC = re.compile(r'["\\\x00-\x1f]')
_LIKE_AN_ESCAPE = r"\\x[89a-f][0-9a-f]"
"""A key with such a text has the same `_key` as a binary key."""
_FOUR_DIGITS = re.compile(r"(\D*\d){4}")
_NUMBER_STARTS = frozenset(bytes([first]) for first in b"-0123456789")

Fields = dict[str, bytes]
"""The JSON of a value's fields, without nulls."""


class Converter:
    """Converts the records of one topic.

    Args:
        add_columns: fixes the types of new fields, and returns the layout. Another bridge may have chosen other types.
        declared: the types that the topic's schema gives to fields.
        raw: whether tables get the records' exact bytes.
        schema: the topic's schema, which says how values are encoded.
        rare_max: once there would be more columns than this, a field whose name looks like a time or an id gets no
            column, unless it is declared or several records of one call have it.

    Attributes:
        misfits: by column, how many values did not fit.
        has_ambiguous_keys: whether a table has `_raw_key` without `raw`, since `_key` does not identify a key.
        part_bytes: the largest size of a record's further parts. None if no record has had such parts.
        has_rows: whether a record was a window's result.
        has_removable_rows: whether a record was a row that a later record may remove.
        is_table, has_updates: whether a record was from `.to_table()`, and whether a record was an update from `.to()`.
        foreign_format: the format that the first values seem to have, if readers do not take it apart.
        null_fields: the fields that were null before they had a column. A field gets its column with its first value.
    """

    def __init__(
        self,
        layout: Layout,
        add_columns: Callable[[Mapping[str, ColumnType]], Layout],
        declared: Mapping[str, ColumnType],
        *,
        raw: bool,
        schema: TopicSchema | None = None,
        rare_max: int | None = None,
    ) -> None:
        self.layout = layout
        self.misfits: Counter[str] = Counter()
        self.has_ambiguous_keys = False
        self.part_bytes: int | None = None
        self.has_rows = False
        self.has_removable_rows = False
        self.is_table = False
        self.has_updates = False
        self.foreign_format: ForeignFormat | None = None
        self.null_fields: set[str] = set()
        self._has_sample = False
        self._add_columns = add_columns
        self._declared = declared
        self._raw = raw
        self._rare_max = rare_max
        self._protobuf = schema if is_protobuf(schema) else None
        self._schema = None if self._protobuf else schema
        """What still applies to the values that `_decode` passes on."""
        self._compile()

    def tables(self, records: Sequence[Record], generation: int) -> Iterator[pa.Table]:
        """Yields records of one partition as tables. A table may lack columns in which it has no value."""
        if not self._has_sample and any(record.value for record in records):
            self._has_sample = True
            self.foreign_format = format_of((record.value for record in records), self._schema)
        if not self.layout.columns and len(records) > SAMPLE_RECORDS:  # or all records would take the slow path
            self._learn_fields(self._decode(records[:SAMPLE_RECORDS])[1])
        rows, slow = self._decode(records)
        decoded_with = self._attributes
        self._learn_fields(slow)
        step = max(1, CELLS_MAX // (len(self.layout.columns) + len(FIRST_COLUMNS)))
        for first in range(0, len(records), step):
            part = slice(first, first + step)
            slow_part = {index - first: fields for index, fields in slow.items() if first <= index < part.stop}
            columns = self._field_columns(rows[part], decoded_with, slow_part)
            yield pa.table(columns | self._own_columns(records[part], generation))

    def _compile(self) -> None:
        types = {column.field: _FAST_TYPES[column.type] for column in self.layout.columns}
        types = dict.fromkeys(sorted(self.null_fields)) | types
        plain = [name for name in types if name not in (*OWN_COLUMNS, VALUE) and not _REFUSED_BY_MSGSPEC.search(name)]
        self._attributes = {field: f"f{number}" for number, field in enumerate(plain)}
        row_type = msgspec.defstruct(
            "Row",
            [(attribute, types[field], None) for field, attribute in self._attributes.items()],
            rename={attribute: field for field, attribute in self._attributes.items()},
            forbid_unknown_fields=True,
            gc=False,
        )
        self._decode_row = msgspec.json.Decoder(row_type).decode
        self._empty_row = row_type()

    def _decode(self, records: Sequence[Record]) -> tuple[list[Any], dict[int, Fields]]:
        """Returns a row for each record, and by their index the fields of those records whose row is left empty."""
        if self._protobuf:  # in no other topic does `as_json` return an object that was not stored
            records = [self._as_json(record) for record in records]
        decode_row = self._decode_row
        try:
            return [decode_row(record.value) for record in records], {}
        except UNREADABLE:
            pass
        rows = [self._empty_row] * len(records)
        slow = {}
        for index, record in enumerate(records):
            try:
                rows[index] = decode_row(record.value)
            except UNREADABLE:
                slow[index] = self._fields_of(record)
        return rows, slow

    def _as_json(self, record: Record) -> Record:
        if record.value is None:
            return record
        return msgspec.structs.replace(record, value=as_json(record.value, self._protobuf))

    def _fields_of(self, record: Record) -> Fields:
        if record.value and record.value[:1] in _NUMBER_STARTS:  # it is no object, which is slow to find out
            return {VALUE: msgspec.json.encode(plain_text(record.value, self._schema))}
        fields = {}
        for field, raw in fields_of(record, self._schema, flatten=False).items():
            if (text := bytes(raw)) != _NULL:
                fields[field] = text
            elif len(self.null_fields) < COLUMNS_MAX:
                self.null_fields.add(field)
        return fields

    def _learn_fields(self, slow: Mapping[int, Fields]) -> None:
        known = {column.field for column in self.layout.columns}
        samples: defaultdict[str, list[bytes]] = defaultdict(list)
        for fields in slow.values():
            for field, raw in fields.items():
                if field not in known:
                    samples[field].append(raw)
        chosen = list(samples)
        if self._rare_max is not None and len(known) + len(chosen) > self._rare_max:
            rare = {field for field in chosen if len(samples[field]) == 1 and may_be_data(field)}
            chosen = [field for field in chosen if field not in rare or field in self._declared]
        if len(known) + len(chosen) > COLUMNS_MAX:  # names that are really data, such as times, are the rarest
            chosen.sort(key=lambda field: (field not in self._declared, -len(samples[field])))
            del chosen[max(0, COLUMNS_MAX - len(known)) :]
        # The arrival gets its column together with the first fields, since a field may have its usual name.
        if chosen or not self.layout.arrival:
            self.layout = self._add_columns(
                {field: choose_type(samples[field], self._declared.get(field)) for field in chosen}
            )
        if chosen or not self.null_fields <= self._attributes.keys():
            self._compile()

    def _field_columns(
        self, rows: Sequence[Any], attributes: Mapping[str, str], slow: Mapping[int, Fields]
    ) -> dict[str, pa.Array]:
        columns = {column.field: column for column in self.layout.columns}
        cells: defaultdict[str, list[Any]] = defaultdict(lambda: [None] * len(rows))
        misfits: defaultdict[int, dict[str, msgspec.Raw]] = defaultdict(dict)

        def place(index: int, field: str, raw: bytes) -> None:
            column = columns.get(field)
            value = None if column is None else convert(raw, column.type)
            if value is None:
                self._add_misfit(misfits[index], field, column, raw)
            else:
                cells[field][index] = value

        for field in filter(columns.__contains__, attributes):
            values = list(map(attrgetter(attributes[field]), rows))
            if columns[field].type == "unsigned" and max(filter(None, values), default=0) >= 2**64:
                values = list(map(msgspec.json.encode, values))
            elif _FAST_TYPES[columns[field].type] is not msgspec.Raw:
                cells[field] = values
                continue
            for index, value in enumerate(values):
                if value is not None and (raw := bytes(value)) != _NULL:
                    place(index, field, raw)
        for index, fields in slow.items():
            for field, raw in fields.items():
                place(index, field, raw)
        arrays = {columns[field].name: pa.array(cells[field], ARROW_TYPES[columns[field].type]) for field in cells}
        if misfits:
            texts: list[str | None] = [None] * len(rows)
            for index, found in misfits.items():
                texts[index] = msgspec.json.encode(found).decode(errors="replace")
            arrays["_misfits"] = pa.array(texts, pa.string())
        return arrays

    def _add_misfit(self, found: dict[str, msgspec.Raw], field: str, column: Column | None, raw: bytes) -> None:
        found[field] = msgspec.Raw(raw)
        self.misfits[NO_COLUMN if column is None else column.name] += 1

    def _own_columns(self, records: Sequence[Record], generation: int) -> dict[str, pa.Array]:
        keys = pa.array([record.key for record in records], pa.binary())
        values = pa.array([record.value for record in records], pa.binary())
        try:
            key_texts = keys.cast(pa.string())
        except pa.ArrowInvalid:
            key_texts = pa.array([as_text(record.key) for record in records], pa.string())
        times = pa.array([record.timestamp for record in records], pa.int64())  # a cast is faster than a conversion
        columns = {
            "_key": key_texts,
            "_timestamp": times.cast(FIRST_COLUMNS["_timestamp"]),
            "_partition": pa.repeat(pa.scalar(records[0].partition, pa.int32()), len(records)),
            "_offset": pa.array([record.offset for record in records], pa.int64()),
            "_tombstone": values.is_null(),
            "_generation": pa.repeat(pa.scalar(generation, pa.int32()), len(records)),
        }
        if self.layout.arrival:
            arrivals = pa.array([record.arrival for record in records], pa.int64())
            columns[self.layout.arrival] = arrivals.cast(FIRST_COLUMNS["_timestamp"])
        if any(map(attrgetter("headers"), records)):
            columns["_headers"] = self._headers_column(records)
        if self._raw:
            columns |= {"_raw_key": keys, "_raw": values}
        elif pc.any(pc.match_substring_regex(keys, _LIKE_AN_ESCAPE)).as_py():
            self.has_ambiguous_keys = True
            columns["_raw_key"] = keys
        return columns

    def _headers_column(self, records: Sequence[Record]) -> pa.Array:
        """Returns the records' headers, and sets the flags that they imply. Arrow is slow to take nested tuples."""
        each = [record.headers for record in records]
        pairs = list(itertools.chain.from_iterable(each))
        names = [name for name, _ in pairs]
        found = set(names)
        if ROW_HEADER in found:
            self.has_rows = self.has_rows or has_rows(records)
        self.has_removable_rows = self.has_removable_rows or (self.has_rows and has_removable_rows(records))
        self.is_table = self.is_table or (self.has_removable_rows and has_table_rows(records))
        self.has_updates = self.has_updates or UPDATE_HEADER in found
        for headers in each if FRAME_HEADER in found else ():
            if parts := further_parts(headers):
                self.part_bytes = max(self.part_bytes or 0, sum(map(len, parts)))
        kind = LAST_COLUMNS["_headers"]
        arrays = [pa.array(names, pa.string()), pa.array([value for _, value in pairs], pa.binary())]
        ends = pa.array(itertools.accumulate(map(len, each), initial=0), pa.int32())
        structs = pa.StructArray.from_arrays(arrays, fields=list(kind.value_type))
        return pa.ListArray.from_arrays(ends, structs, kind, mask=pa.array([not one for one in each], pa.bool_()))


def may_be_data(field: str) -> bool:
    """Returns whether a name is like a time or an id. Its values may lie in `_misfits` until it gets a column."""
    return _FOUR_DIGITS.match(field) is not None


def describe_misfits(layout: Layout, name: str, count: int) -> str:
    """Returns a warning about the misfits of a column."""
    values = format_count(count, "value")
    if name == NO_COLUMN:
        return f"{layout.topic} has too many fields; those without a column ({values}) are in _misfits"
    column_type = next(column.type for column in layout.columns if column.name == name)
    return (
        f"the column {name!r} of {layout.topic} has the type {column_type}, and is null in place of {values} of "
        "another type, kept in _misfits; if the column's type is wrong, `zbroker schema set` corrects it for queries"
    )

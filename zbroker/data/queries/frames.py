"""Implements `zbroker.to_pandas`, which turns a consumer's records into a pandas DataFrame without SQL.

The frame has the columns that a query would show, so that users can change between the two. pandas is optional and slow
to import, so it is loaded only when the function is called.
"""

from __future__ import annotations

import dataclasses
import importlib
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from zbroker.client.consumer.consumer import BaseConsumer, Consumer, has_end, schema_lookup
from zbroker.client.python_values import from_model, is_model
from zbroker.client.records import Record
from zbroker.errors import InvalidRequest
from zbroker.formats.message_parts import frames_column, parts_column
from zbroker.formats.record_json import VALUE, rename_reserved
from zbroker.formats.record_table import EXACT_IN_FLOAT, OWN_COLUMNS, SchemaOf, as_text, no_schema
from zbroker.formats.row_versions import NULL_KEY, newest_versions
from zbroker.formats.table_columns import field_names, map_distinct
from zbroker.formats.values import MESSAGEPACK_MAPS, decode, decode_leniently, decode_objects, escaped_text, is_protobuf
from zbroker.protocol.messages import TopicSchema

_RESERVED = frozenset(OWN_COLUMNS)
_DTYPES = {bool: "bool", int: "int64", float: "float64"}
"""What pandas would choose for a column with only this type."""
_CONTROL = re.compile(rb"[\x00-\x01\x04-\x08\x0e-\x1a]")
"""Control characters, except those with which instruments frame and format their text."""


def to_pandas(records: Iterable[Record]) -> Any:
    """Returns records as a pandas DataFrame, with a row for each record. Requires pandas.

        with Consumer("localhost:5550", "ovens", start="earliest", until_end=True) as consumer:
            frame = zbroker.to_pandas(consumer)

    The columns are `_key`, `_timestamp` (in UTC), `_partition`, `_offset`, and one for each field of the values. A
    value without fields is in `_value`. If the records come from several topics, `_topic` comes first. Values that no
    deserializer has decoded are read as JSON or MessagePack, or else as text. Binary values stay bytes. A topic's
    Protobuf schema applies if `records` is the consumer itself. If records have the further parts of a ZeroMQ message,
    the last column is `_frames`, with a list of bytes or None. Of a window's result or a table's row, only the newest
    version is included.

    Args:
        records: a `Consumer` with `until_end` or `until`, or records such as the result of `poll`.

    Raises:
        InvalidRequest: pandas is not installed, or the consumer has no end or is an `AsyncConsumer`.
    """
    try:
        pandas = importlib.import_module("pandas")
    except ImportError:
        raise InvalidRequest("to_pandas needs pandas; install it with `pip install pandas`") from None
    schema_of: SchemaOf = no_schema
    if isinstance(records, BaseConsumer):
        _check_consumer(records)
        schema_of = schema_lookup(records)
    listed = newest_versions(list(records))
    own = _own_columns(pandas, listed)
    rows = _rows(listed, schema_of)
    names = field_names(rows)
    if VALUE in names or not _RESERVED.isdisjoint(names):
        rows = [rename_reserved(row, _RESERVED) for row in rows]
        _keep_binary_topics(listed, rows)
        names = field_names(rows)
    columns = {name: _column(pandas, [row.get(name) for row in rows]) for name in names}
    parts = parts_column(listed)
    if any(parts):
        columns[frames_column(names)] = pandas.Series(parts, dtype=object)
    return pandas.concat([own, pandas.DataFrame(columns, index=own.index)], axis="columns")


def _check_consumer(consumer: BaseConsumer) -> None:
    if not has_end(consumer):
        raise InvalidRequest("this consumer never ends; give it until_end=True, or pass the records of a poll()")
    if not isinstance(consumer, Consumer):
        raise InvalidRequest("to_pandas cannot wait for an AsyncConsumer; pass [record async for record in consumer]")


def _own_columns(pandas: Any, records: list[Record]) -> Any:
    keys = [record.key for record in records]
    are_stored = set(map(type, keys)) <= {bytes, type(None)}  # a deserializer's keys may be lists, or 1 and True
    times = _array([record.timestamp for record in records], "int64")
    columns = {
        "_key": map_distinct(_key_cell, keys) if are_stored else list(map(_key_cell, keys)),
        "_timestamp": pandas.Series(times, dtype="datetime64[ms, UTC]"),
        "_partition": _array([record.partition for record in records], "int32"),
        "_offset": _array([record.offset for record in records], "int64"),
    }
    topics = [record.topic for record in records]
    return pandas.DataFrame({"_topic": topics, **columns} if len(set(topics)) > 1 else columns)


def _array(cells: list[Any], dtype: str) -> Any:
    """Returns cells as a numpy array, which spares pandas a slow look at each cell."""
    return importlib.import_module("numpy").fromiter(cells, dtype, len(cells))


def _key_cell(key: Any) -> Any:
    cell = as_text(key) if isinstance(key, bytes) else key
    return None if cell == NULL_KEY.decode() else cell


def _rows(records: list[Record], schema_of: SchemaOf) -> list[dict[str, Any]]:
    """Returns the fields of each record."""
    values = [record.value for record in records]
    schemas = {topic: schema_of(topic) for topic in {record.topic for record in records}}
    if set(map(type, values)) == {bytes} and (rows := decode_objects(values, schemas.values())):
        return rows
    return [
        _stored_fields(value, schemas[record.topic]) if isinstance(value, bytes) else _deserialized_fields(value)
        for record, value in zip(records, values, strict=True)
    ]


def _deserialized_fields(value: Any) -> dict[str, Any]:
    """Returns the fields of what a deserializer has made of a value. A tombstone has none."""
    if value is None:
        return {}
    if is_model(type(value)):
        value = from_model(value, "python")
    elif isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = dataclasses.asdict(value)
    return dict(value) if isinstance(value, Mapping) else {VALUE: value}


def _stored_fields(value: bytes, schema: TopicSchema | None) -> dict[str, Any]:
    """Returns the fields of a value's bytes. A binary value, and a binary field of MessagePack, stay bytes."""
    try:
        found = decode(value, schema)
    except ValueError:
        return {VALUE: value if _is_binary(value) else escaped_text(value)}
    if type(found) is not dict:
        return {VALUE: found}
    if value[:1] in MESSAGEPACK_MAPS and not is_protobuf(schema):
        packed = decode_leniently(value, schema=schema)
        found |= {name: packed[name] for name in found if isinstance(packed.get(name), bytes)}
    return found


def _is_binary(value: bytes) -> bool:
    """Returns whether a value is no text. A text may end with a NUL, as in C."""
    try:
        value.decode()
    except UnicodeDecodeError:
        return True
    return _CONTROL.search(value.removesuffix(b"\0")) is not None


def _keep_binary_topics(records: list[Record], rows: list[dict[str, Any]]) -> None:
    """Puts all values of a mostly binary topic into `_value` as bytes, since some pictures happen to read as text."""
    stored = [(record, row) for record, row in zip(records, rows, strict=True) if isinstance(record.value, bytes)]
    binary = Counter(record.topic for record, row in stored if row.get(VALUE) is record.value)
    if not binary:
        return
    totals = Counter(record.topic for record, _ in stored)
    for record, row in stored:
        if 2 * binary[record.topic] > totals[record.topic]:
            row[VALUE] = record.value


def _column(pandas: Any, cells: list[Any]) -> Any:
    """Returns a column. Beside a missing value, pandas would make floats of integers, and so round large ones."""
    if (dtype := _DTYPES.get(type(cells[0]))) and len(set(map(type, cells))) == 1:
        with suppress(OverflowError):
            return pandas.Series(_array(cells, dtype))
    is_large = any(abs(cell) > EXACT_IN_FLOAT for cell in cells if type(cell) is int)
    return pandas.Series(cells, dtype=object if is_large and set(map(type, cells)) != {int} else None)

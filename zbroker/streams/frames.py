"""Converts a batch of values into a Polars data frame or an Arrow table, with the types that their class declares.

Both libraries guess a column's type from its values. If a field declared as `float | None` is None in a whole batch,
its column would get no numeric type, and the function under `@app.batches` could fail for just that batch. So a row
with an example of each declared type goes in front, and is cut off again. A fixed schema would do that too, but it
could truncate a value that does not fit its declared type, such as 1.5 in a field declared as `int`.
"""

from __future__ import annotations

import contextlib
import dataclasses
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache, partial
from typing import Any

import msgspec
from msgspec import inspect

from zbroker.streams.pydantic_types import is_model
from zbroker.streams.values import to_plain

_COLUMN_TYPES = (bytes, datetime, date, time, timedelta, Decimal)
_EXAMPLES: dict[type, Any] = {
    inspect.BoolType: False,
    inspect.IntType: 0,
    inspect.FloatType: 0.0,
    inspect.StrType: "",
    inspect.UUIDType: "",
    inspect.BytesType: b"",
    inspect.DateTimeType: datetime(2000, 1, 1, tzinfo=UTC),
    inspect.DateType: date(2000, 1, 1),
    inspect.TimeType: time(),
    inspect.TimeDeltaType: timedelta(),
    inspect.DecimalType: Decimal(0),
}
_RECORDS = (inspect.StructType, inspect.DataclassType, inspect.TypedDictType)
DEPTH_MAX = 8
"""Where the example of a class that contains itself ends."""

_to_builtins = partial(msgspec.to_builtins, builtin_types=_COLUMN_TYPES, enc_hook=partial(to_plain, mode="python"))


def to_frame(library: Any, values: list[Any]) -> Any:
    """A frame with a row for each value."""
    rows = _to_builtins(values)
    kind: Any = type(values[0])
    declared = _declared(kind) if len(set(map(type, values))) == 1 else None
    example = declared and _example(declared, rows, 0)
    if example:
        rows.insert(0, example)
    if library.__name__ == "polars":
        frame = library.from_dicts(rows, infer_schema_length=None)
    else:
        frame = library.Table.from_struct_array(library.array(rows))
    return frame.slice(1) if example else frame


@lru_cache(maxsize=256)
def _declared(kind: Any) -> inspect.Type | None:
    """The fields of a Struct, a dataclass or a pydantic model. None if their types cannot be known."""
    with contextlib.suppress(TypeError, NameError):
        if is_model(kind):
            fields = [
                (field.serialization_alias or name, field.annotation)
                for name, field in kind.model_fields.items()
                if not field.exclude
            ]
            return inspect.TypedDictType(
                kind, tuple(inspect.Field(name, name, inspect.type_info(field)) for name, field in fields)
            )
        if issubclass(kind, msgspec.Struct) or dataclasses.is_dataclass(kind):
            return inspect.type_info(kind)
    return None


def _fill_in_defaults(declared: inspect.StructType, rows: list[dict[str, Any]]) -> None:
    for field in declared.fields:
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        if default is not msgspec.NODEFAULT and default is not msgspec.UNSET:
            for row in rows:
                row.setdefault(field.encode_name, _to_builtins(default))


def _example(declared: inspect.Type | None, found: list[Any], depth: int) -> Any:
    """A value with all of a type that the values which were found may not show. None if there is nothing to add."""
    found = [value for value in found if value is not None]
    if depth > DEPTH_MAX:
        return None
    if isinstance(declared, inspect.Metadata):
        return _example(declared.type, found, depth)
    if isinstance(declared, inspect.UnionType):
        options = [option for option in declared.types if not isinstance(option, inspect.NoneType)]
        if set(map(type, options)) == {inspect.IntType, inspect.FloatType}:
            options = [inspect.FloatType()]
        return _example(options[0], found, depth) if len(options) == 1 else None
    if isinstance(declared, inspect.CustomType) and is_model(declared.cls):
        return _example(_declared(declared.cls), found, depth)
    if isinstance(declared, _RECORDS) and all(type(value) is dict for value in found):
        if isinstance(declared, inspect.StructType) and declared.cls.__struct_config__.omit_defaults:
            _fill_in_defaults(declared, found)
        return {
            field.encode_name: _example(field.type, [row.get(field.encode_name) for row in found], depth + 1)
            for field in declared.fields
        }
    if isinstance(declared, inspect.CollectionType) and all(isinstance(value, list | tuple) for value in found):
        return [_example(declared.item_type, [item for items in found for item in items], depth + 1)]
    if found:
        return 0.0 if isinstance(declared, inspect.FloatType) and type(found[0]) is int else found[0]
    if isinstance(declared, inspect.EnumType):
        return next(iter(declared.cls)).value
    if isinstance(declared, inspect.LiteralType):
        return declared.values[-1]
    return _EXAMPLES.get(type(declared))

"""Python values as bytes and back, with their types: for state, and for values on their way between stages.

The format is MessagePack. A type that MessagePack lacks is an extension `[name, content]`. Unlike pickle, decoding
imports nothing and calls no function that the data name: it only builds data classes that the program has defined.

>>> unpack(pack({"seen": {(1, "a")}, "sum": Decimal("1.10")}))
{'seen': {(1, 'a')}, 'sum': Decimal('1.10')}
"""

from __future__ import annotations

import copy
import dataclasses
import numbers
from collections import Counter, deque
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Any
from uuid import UUID

import msgpack
import msgspec

from zbroker.errors import SerializationError

_STANDARD, _PROGRAM = 1, 2
"""Extension codes: a type of the standard library, and a class of the program."""

_CONVERSIONS: dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    tuple: (list, tuple),
    set: (list, set),
    frozenset: (list, frozenset),
    Counter: (dict, Counter),
    deque: (lambda value: [list(value), value.maxlen], lambda content: deque(*content)),
    int: (hex, partial(int, base=16)),  # only beyond 64 bits
    **{
        kind: (msgspec.to_builtins, partial(msgspec.convert, type=kind))
        for kind in (datetime, date, time, timedelta, Decimal, UUID)
    },
}
_BUILDERS = {kind.__name__: build for kind, (_, build) in _CONVERSIONS.items()}
_IMMUTABLE = frozenset((type(None), bool, int, float, str, bytes))
_classes: dict[str, type] = {}


def new_packer() -> Callable[[Any], bytes]:
    """A `pack` for many values, to be used by one thread."""
    return msgpack.Packer(default=_to_extension, strict_types=True).pack  # type: ignore[no-any-return]


def pack(value: Any) -> bytes:
    """Encodes a value. Raises `SerializationError` for a type that cannot be restored."""
    return new_packer()(value)


def snapshot(value: Any) -> Any:
    """A copy that later changes of the value do not reach."""
    if type(value) in _IMMUTABLE:
        return value
    if type(value) is dict and _IMMUTABLE.issuperset(map(type, value.values())):
        return value.copy()
    return copy.deepcopy(value)


def _to_extension(value: Any) -> Any:
    kind = type(value)
    if kind in _CONVERSIONS:
        return msgpack.ExtType(_STANDARD, pack([kind.__name__, _CONVERSIONS[kind][0](value)]))
    if isinstance(value, Enum):
        content = value.value
    elif (fields := _fields_of(kind)) is not None:
        content = {field: getattr(value, field) for field in fields}
    elif isinstance(value, numbers.Integral):  # NumPy's numbers
        return int(value)
    elif isinstance(value, float):
        return float(value)
    else:
        raise SerializationError(
            f"a {kind.__name__} cannot be stored or sent to another task; use numbers, text, bytes, times, lists, "
            "tuples, sets, dicts, enums, Structs or dataclasses"
        )
    name = f"{kind.__module__}:{kind.__qualname__}"
    _classes[name] = kind
    return msgpack.ExtType(_PROGRAM, pack([name, content]))


def _fields_of(kind: type) -> tuple[str, ...] | None:
    if issubclass(kind, msgspec.Struct):
        return kind.__struct_fields__
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    return getattr(kind, "_fields", None) if issubclass(kind, tuple) else None


def _from_extension(code: int, data: bytes) -> Any:
    name, content = unpack(data)
    if code == _STANDARD:
        return _BUILDERS[name](content)
    kind = _classes.get(name) or _find_class(name)
    if issubclass(kind, Enum):
        return kind(content)
    try:
        return _build(kind, content)
    except TypeError as error:
        raise SerializationError(
            f"a stored {kind.__name__} does not fit the class any more ({error}); give new fields a default"
        ) from None


def _build(kind: type, content: dict[str, Any]) -> Any:
    """An instance with the stored fields. Fields that the class has lost are dropped."""
    stored = {field: content[field] for field in _fields_of(kind) or () if field in content}
    if not dataclasses.is_dataclass(kind):
        value = kind(**stored)
        assign = msgspec.structs.force_setattr
    else:
        value = kind(
            **{one.name: stored[one.name] for one in dataclasses.fields(kind) if one.init and one.name in stored}
        )
        assign = object.__setattr__
    if hasattr(kind, "__post_init__") or dataclasses.is_dataclass(kind):  # a conversion there must not apply twice
        for field, item in stored.items():
            assign(value, field, item)
    return value


def _find_class(name: str) -> type:
    """A data class of this program. Its module may be `__main__` in one worker, and `shop` in another."""
    module, _, qualified = name.partition(":")
    known: dict[int, type] = {}
    pending: list[type] = [object]
    while pending:
        subclasses: list[type] = type.__subclasses__(pending.pop())
        new = {id(kind): kind for kind in subclasses if id(kind) not in known}
        known |= new
        pending += new.values()
    named = [
        kind
        for kind in known.values()
        if kind.__qualname__ == qualified and (issubclass(kind, Enum) or _fields_of(kind) is not None)
    ]
    for wanted in (module, "__main__"):
        named = [kind for kind in named if kind.__module__ == wanted][-1:] or named
    named = [kind for kind in named if not kind.__module__.startswith("zbroker.")] or named
    if len(named) != 1:
        raise SerializationError(
            f"a stored value is a {qualified} of module {module}, and this program has {len(named)} classes of that "
            "name; define the class in that module again"
        )
    _classes[name] = named[0]
    return named[0]


unpack: Callable[[bytes], Any] = partial(msgpack.unpackb, ext_hook=_from_extension, strict_map_key=False)
"""Decodes the bytes of `pack`."""

"""Python values as bytes and back, with their types: for state, and for values on their way between stages.

The format is MessagePack. A type that MessagePack lacks is an extension `[name, content]`. Unlike pickle, decoding
imports nothing and calls no function that the data name: it only builds data classes that the program has defined.

>>> unpack(pack({"seen": {(1, "a")}, "sum": Decimal("1.10")}))
{'seen': {(1, 'a')}, 'sum': Decimal('1.10')}
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import numbers
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import msgspec

from zbroker.errors import SerializationError

_STANDARD, _PROGRAM = 1, 2
"""Extension codes: a type of the standard library, and a class of the program."""

DEPTH_MAX = 32
"""The most extensions within each other. Each level takes much of the C stack."""
_FACTORIES = (None, int, float, str, list, set, dict, Counter, deque)


def _from_defaultdict(value: defaultdict[Any, Any]) -> list[Any]:
    if value.default_factory not in _FACTORIES:
        raise SerializationError("a defaultdict can be stored only if its factory is a type such as int or list")
    return [_FACTORIES.index(value.default_factory), dict(value)]


def _to_datetime(content: list[Any]) -> datetime:
    text, zone, fold = content
    value = datetime.fromisoformat(text)
    return value.replace(tzinfo=ZoneInfo(zone) if zone else value.tzinfo, fold=fold)


_CONVERSIONS: dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    tuple: (list, tuple),
    set: (list, set),
    frozenset: (list, frozenset),
    Counter: (dict, Counter),
    OrderedDict: (dict, OrderedDict),
    defaultdict: (_from_defaultdict, lambda content: defaultdict(_FACTORIES[content[0]], content[1])),
    datetime: (lambda value: [value.isoformat(), getattr(value.tzinfo, "key", None), value.fold], _to_datetime),
    deque: (lambda value: [list(value), value.maxlen], lambda content: deque(*content)),
    int: (hex, partial(int, base=16)),  # only beyond 64 bits
    **{
        kind: (msgspec.to_builtins, partial(msgspec.convert, type=kind))
        for kind in (date, time, timedelta, Decimal, UUID)
    },
}
_BUILDERS = {kind.__name__: build for kind, (_, build) in _CONVERSIONS.items()}
IMMUTABLE = frozenset((type(None), bool, int, float, str, bytes))
_classes: dict[str, type] = {}


def new_packer(depth: int = 0) -> Callable[[Any], bytes]:
    """A `pack` for many values, to be used by one thread."""
    return msgpack.Packer(default=partial(_to_extension, depth), strict_types=True, buf_size=1024).pack  # type: ignore[no-any-return]


def pack(value: Any) -> bytes:
    """Encodes a value. Raises `SerializationError` for a type that cannot be restored."""
    return new_packer()(value)


def snapshot(value: Any) -> Any:
    """A copy that later changes of the value do not reach."""
    if type(value) in IMMUTABLE:
        return value
    if type(value) is dict and IMMUTABLE.issuperset(map(type, value.values())):
        return value.copy()
    return copy.deepcopy(value)


def _deeper(depth: int) -> int:
    if depth >= DEPTH_MAX:
        raise SerializationError(f"the value has more than {DEPTH_MAX} levels of tuples, sets and classes")
    return depth + 1


def _to_extension(depth: int, value: Any) -> Any:
    kind, pack = type(value), new_packer(_deeper(depth))
    if kind in _CONVERSIONS:
        return msgpack.ExtType(_STANDARD, pack([kind.__name__, _CONVERSIONS[kind][0](value)]))
    if isinstance(value, Enum):
        content = value.value
    elif (fields := _fields_of(kind)) is not None:
        content = {field: getattr(value, field) for field in fields} | getattr(value, "__dict__", {})
        if isinstance(value, msgspec.Struct) and hasattr(kind, "__post_init__"):
            _build(kind, copy.deepcopy(content))  # fails now, and not once the value is committed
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


def _from_extension(depth: int, code: int, data: bytes) -> Any:
    name, content = _unpacker(_deeper(depth))(data)
    if code == _STANDARD:
        return _BUILDERS[name](content)
    kind = _classes.get(name) or _find_class(name)
    return _build(kind, content)


def _build(kind: type, content: Any) -> Any:
    """An instance with the stored fields. Fields that the class has lost are dropped."""
    try:
        if issubclass(kind, Enum):
            return kind(content)
        if dataclasses.is_dataclass(kind):
            return _build_dataclass(kind, content)
        stored = {field: content[field] for field in _fields_of(kind) or () if field in content}
        if not hasattr(kind, "__post_init__"):
            return kind(**stored)
        value: Any = kind(**copy.deepcopy(stored))
        for field, item in stored.items():  # a Struct always runs `__post_init__`, which must not convert twice
            msgspec.structs.force_setattr(value, field, item)
        return value
    except Exception as error:
        raise SerializationError(
            f"a {kind.__name__} cannot be made from its stored fields ({error}); new fields need a default, and a "
            "Struct's __post_init__ must accept its own results"
        ) from error


def _build_dataclass(kind: Any, content: dict[str, Any]) -> Any:
    value = object.__new__(kind)
    for field in dataclasses.fields(kind):
        if field.name not in content and field.default_factory is not dataclasses.MISSING:
            content[field.name] = field.default_factory()
        elif content.setdefault(field.name, field.default) is dataclasses.MISSING:
            raise TypeError(f"{field.name} is missing")
    for name, item in content.items():
        with contextlib.suppress(AttributeError):  # a slot that the class has lost
            object.__setattr__(value, name, item)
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


@cache
def _unpacker(depth: int) -> Callable[[bytes], Any]:
    return partial(msgpack.unpackb, ext_hook=partial(_from_extension, depth), strict_map_key=False)


unpack = _unpacker(0)
"""Decodes the bytes of `pack`."""

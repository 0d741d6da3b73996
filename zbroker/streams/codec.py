"""Encodes Python values as bytes and decodes them with their types, for state and for values between stages.

The format is MessagePack. A type that MessagePack lacks is an extension `[name, content]`. Unlike pickle, decoding
imports and calls nothing that the data name: it only builds data classes and field types that the program has.

>>> unpack(pack({"seen": {(1, "a")}, "sum": Decimal("1.10")}))
{'seen': {(1, 'a')}, 'sum': Decimal('1.10')}
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import hashlib
import importlib
import numbers
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import msgspec

from zbroker.errors import SerializationError
from zbroker.streams.pydantic_types import adapter, is_field_type, is_model, is_secret
from zbroker.streams.values import TEXT_TYPES, from_numpy, is_numpy

_STANDARD, _PROGRAM, _PARTIAL = 1, 2, 3
"""Extension codes: a type of the standard library or of NumPy, a class of the program, and a `Partial`."""

DEPTH_MAX = 32
"""The most extensions within each other. Each level takes much of the C stack."""
_FACTORIES = (None, int, float, str, list, set, dict, Counter, deque)


class Partial(msgspec.Struct, gc=False):
    """The accumulators of several records with one key and the same windows, on their way to the key's task."""

    records: int
    accumulators: list[Any]


def _from_defaultdict(value: defaultdict[Any, Any]) -> list[Any]:
    if value.default_factory not in _FACTORIES:
        raise SerializationError("a defaultdict can be stored only if its factory is a type such as int or list")
    return [_FACTORIES.index(value.default_factory), dict(value)]


def _to_datetime(content: list[Any]) -> datetime:
    text, zone, fold = content
    value = datetime.fromisoformat(text)
    return value.replace(tzinfo=ZoneInfo(zone) if zone else value.tzinfo, fold=fold)


def _from_array(value: Any) -> list[Any]:
    numpy = sys.modules["numpy"]
    is_scalar = isinstance(value, numpy.generic)
    if value.dtype.hasobject or value.dtype.names or not (is_scalar or type(value) is numpy.ndarray):
        raise SerializationError(
            f"a {type(value).__name__} of {value.dtype} cannot be stored; use a plain array of numbers, times or text"
        )
    return [value.dtype.str, None if is_scalar else list(value.shape), value.tobytes()]


def _to_array(content: list[Any]) -> Any:
    dtype, shape, data = content
    array = importlib.import_module("numpy").frombuffer(bytearray(data), dtype)
    return array[0] if shape is None else array.reshape(shape)


_CONVERSIONS: dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    tuple: (list, tuple),
    set: (list, set),
    frozenset: (list, frozenset),
    Counter: (dict, Counter),
    OrderedDict: (dict, OrderedDict),
    defaultdict: (_from_defaultdict, lambda content: defaultdict(_FACTORIES[content[0]], content[1])),
    datetime: (lambda value: [value.isoformat(), getattr(value.tzinfo, "key", None), value.fold], _to_datetime),
    deque: (lambda value: [list(value), value.maxlen], lambda content: deque(*content)),
    re.Pattern: (lambda value: [value.pattern, value.flags], lambda content: re.compile(*content)),
    int: (hex, partial(int, base=16)),  # only beyond 64 bits
    **{
        kind: (msgspec.to_builtins, partial(msgspec.convert, type=kind))
        for kind in (date, time, timedelta, Decimal, UUID)
    },
}
_BUILDERS = {kind.__name__: build for kind, (_, build) in _CONVERSIONS.items()} | {"ndarray": _to_array}
IMMUTABLE = frozenset((type(None), bool, int, float, str, bytes))
_classes: dict[str, type] = {}


def new_packer(depth: int = 0) -> Callable[[Any], bytes]:
    """A `pack` for many values, to be used by one thread."""
    return msgpack.Packer(default=partial(_to_extension, depth), strict_types=True, buf_size=1024).pack  # type: ignore[no-any-return]


def pack(value: Any) -> bytes:
    """Encodes a value. Raises `SerializationError` for a type that cannot be restored."""
    return new_packer()(value)


def as_partials(rows: Iterable[tuple[Any, ...]]) -> list[Any]:
    """Values that are unpacked as `Partial`s, from the number of records and the accumulators of each."""
    pack, new, kind = new_packer(), tuple.__new__, msgpack.ExtType  # its own `__new__` only checks the arguments
    # A version without partial aggregates looks for a class of this name, and so stops at the value.
    return [new(kind, (_PARTIAL, pack(["format 2:Partial", [*row]]))) for row in rows]


def identity(value: Any) -> bytes:
    """Returns at most 33 bytes that are equal for values which are equal in a set, as 1 and 1.0 are.

    Large sets of `distinct` store these bytes in place of their values. A longer value is replaced by its hash.
    """
    packed = b"\xc1" + value.encode() if type(value) is str else pack(_canonical(value))
    return packed if len(packed) <= 32 else b"\xc0" + hashlib.blake2b(packed, digest_size=32).digest()


def _canonical(value: Any) -> Any:
    kind = type(value)
    if isinstance(value, Enum):
        is_plain = isinstance(value, int | float | str)
        return _canonical(value.value) if is_plain else {kind.__qualname__: value.name}
    if isinstance(value, int | float | Decimal) and value == value:
        if abs(value) != float("inf") and value == int(value):
            return int(value)
        return float(value) if float(value) == value else {"Decimal": list(value.as_integer_ratio())}
    if isinstance(value, datetime) and value.tzinfo is not None:
        return value.astimezone(UTC)
    if isinstance(value, tuple):
        return list(map(identity, value))
    if isinstance(value, frozenset):
        return {"frozenset": sorted(map(identity, value))}
    if dataclasses.is_dataclass(kind):
        return {
            kind.__qualname__: [identity(getattr(value, one.name)) for one in dataclasses.fields(kind) if one.compare]
        }
    if (fields := _fields_of(kind)) is not None:
        return {kind.__qualname__: [identity(getattr(value, field)) for field in fields]}
    return value


def forget_classes(*, only_replaced: bool = False) -> None:
    """Has stored values come back as the classes that the program has now. A notebook defines them again and again."""
    for name, kind in list(_classes.items()):
        if not only_replaced or _in_module(kind) not in (kind, None):
            _classes.pop(name, None)


def _in_module(kind: type) -> Any:
    """What a class's module has under the class's name."""
    found: Any = sys.modules.get(kind.__module__)
    for name in kind.__qualname__.split("."):
        found = getattr(found, name, None)
    return found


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
    kind: Any = type(value)
    pack = new_packer(_deeper(depth))
    if kind in _CONVERSIONS:
        return msgpack.ExtType(_STANDARD, pack([kind.__name__, _CONVERSIONS[kind][0](value)]))
    if isinstance(value, Enum):
        content = value.value
    elif is_numpy(kind):
        if value.shape == () and value.dtype.kind in "biufSU" and not isinstance(value, sys.modules["numpy"].ndarray):
            return from_numpy(value)
        return msgpack.ExtType(_STANDARD, pack(["ndarray", _from_array(value)]))
    elif is_model(kind):
        fields_given = {name: item for name, item in value.__dict__.items() if name in kind.model_fields}
        content = [fields_given | (value.model_extra or {}), sorted(value.model_fields_set), value.__pydantic_private__]
    elif isinstance(value, TEXT_TYPES) or is_field_type(kind):
        content = _from_field(value)
    elif (fields := _fields_of(kind)) is not None:
        content = {field: getattr(value, field) for field in fields} | getattr(value, "__dict__", {})
        if isinstance(value, msgspec.Struct) and hasattr(kind, "__post_init__"):
            _build(kind, copy.deepcopy(content))  # fails now, and not once the value is committed
    elif isinstance(value, numbers.Integral):
        return int(value)
    elif isinstance(value, float):
        return float(value)
    else:
        raise SerializationError(
            f"a {kind.__name__} cannot be stored or sent to another task; use numbers, text, bytes, times, lists, "
            "tuples, sets, dicts, enums, paths, IP addresses, Structs, dataclasses, pydantic models or NumPy's arrays; "
            "the fields of a class must have such types too"
        )
    name = f"{kind.__module__}:{kind.__qualname__}"
    _classes[name] = kind
    return msgpack.ExtType(_PROGRAM, pack([name, content]))


def _from_field(value: Any) -> Any:
    """Returns the content of a value such as an address, a path or a URL."""
    kind = type(value)
    if isinstance(value, TEXT_TYPES):
        content = str(value)
    elif is_secret(kind):
        content = value.get_secret_value()
    else:
        content = adapter(kind).dump_python(value, mode="json")
    _build(kind, content)  # fails now, and not once the value is committed
    return content


def _fields_of(kind: type) -> tuple[str, ...] | None:
    if issubclass(kind, msgspec.Struct):
        return kind.__struct_fields__
    if is_model(kind):
        return tuple(kind.model_fields)  # type: ignore[attr-defined]
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    return getattr(kind, "_fields", None) if issubclass(kind, tuple) else None


def _from_extension(depth: int, code: int, data: bytes) -> Any:
    if code == _PARTIAL and not depth:
        content = _unpacker(1)(data)[1]
        return Partial(content[0], content[1:])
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
        if is_model(kind):
            return _build_model(kind, content)
        if issubclass(kind, TEXT_TYPES) or is_field_type(kind):
            return _build_field(kind, content)
        if isinstance(content, list):  # the class was a pydantic model
            content = content[0]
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


def _build_field(kind: Any, content: Any) -> Any:
    if is_field_type(kind) and not is_secret(kind):
        return adapter(kind).validate_python(content)
    return kind(content)


def _build_model(kind: Any, content: Any) -> Any:
    """Runs no validator: the fields have passed them once. A dict is from when the class was no model."""
    fields, given, private = (content, content, None) if isinstance(content, dict) else content
    for name, field in kind.model_fields.items():
        if name not in fields and field.is_required():
            raise TypeError(f"{name} is missing")
    if kind.__pydantic_root_model__:
        value = kind.model_construct(fields["root"], set(given))
    else:
        value = kind.model_construct(set(given), **fields)
    value.__dict__.update({name: item for name, item in fields.items() if name in kind.model_fields})
    if private and value.__pydantic_private__ is not None:
        value.__pydantic_private__.update(private)
    return value


def _build_dataclass(kind: Any, content: dict[str, Any]) -> Any:
    value = object.__new__(kind)
    for name, declared in getattr(kind, "__pydantic_fields__", {}).items():  # its defaults may be `Field(…)`
        if name not in content:
            if declared.is_required():
                raise TypeError(f"{name} is missing")
            content[name] = declared.get_default(call_default_factory=True)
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
        if kind.__qualname__ == qualified
        and (issubclass(kind, (Enum, *TEXT_TYPES)) or is_field_type(kind) or _fields_of(kind) is not None)
    ]
    if module.startswith("zbroker."):
        # Releases have moved zbroker's own modules between packages. A class of the program never stands for theirs.
        named = [kind for kind in named if kind.__module__.startswith("zbroker.")]
        named = [kind for kind in named if kind.__module__.split(".")[-1] == module.split(".")[-1]] or named
    for wanted in (module, "__main__"):
        there = [kind for kind in named if kind.__module__ == wanted]
        named = [kind for kind in there if _in_module(kind) is kind] or there[-1:] or named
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

"""Recognises pydantic's types, and the declared types that only pydantic can check.

An app normally decodes values with msgspec. But msgspec would silently ignore a rule such as `Field(ge=0)` in a
dataclass, and refuses some of pydantic's types. `needs_pydantic` finds these cases, so that `values` uses pydantic.

zbroker does not need pydantic. Its types are known by their modules, if the program has imported those.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import sys
from collections.abc import Callable, Iterator
from functools import lru_cache
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints, is_typeddict

import msgspec

from zbroker.client.python_values import is_model as is_model

_PACKAGES = ("pydantic", "pydantic_core", "pydantic_extra_types")


def is_field_type(kind: Any) -> bool:
    """Returns whether a type is one of pydantic's classes for fields, such as `HttpUrl`, or is derived from one."""
    if not isinstance(kind, type) or is_model(kind):
        return False
    is_checked = hasattr(kind, "__get_pydantic_core_schema__")
    return is_checked and any(base.__module__.partition(".")[0] in _PACKAGES for base in kind.__mro__)


def is_secret(kind: type) -> bool:
    """Returns whether a type is one such as `SecretStr`, which pydantic writes as asterisks."""
    return hasattr(kind, "get_secret_value")


def _new_adapter(kind: Any) -> Any:
    return importlib.import_module("pydantic").TypeAdapter(kind)


adapter: Callable[[Any], Any] = lru_cache(maxsize=256)(_new_adapter)
"""Returns pydantic's `TypeAdapter` for a class."""


def needs_pydantic(declared: Any) -> bool:
    """Returns whether a type has a part that msgspec would refuse, or would read without pydantic's checks."""
    return "pydantic" in sys.modules and any(map(_has_pydantic_rules, _parts(declared, set())))


def _parts(declared: Any, seen: set[int]) -> Iterator[Any]:
    """Yields a type and the types within it. A model checks its own fields, so these are left out."""
    yield declared
    inner = [get_origin(declared), *get_args(declared)]
    if id(declared) not in seen:
        if type(declared).__name__ == "TypeAliasType":
            seen.add(id(declared))
            inner.append(declared.__value__)
        elif _is_record(declared):
            seen.add(id(declared))
            with contextlib.suppress(NameError, TypeError):  # msgspec says which name is missing
                inner += get_type_hints(declared, include_extras=True).values()
    for part in inner:
        if part is not None:
            yield from _parts(part, seen)


def _is_record(kind: Any) -> bool:
    if not isinstance(kind, type):
        return False
    return dataclasses.is_dataclass(kind) or is_typeddict(kind) or issubclass(kind, (msgspec.Struct, tuple))


def _has_pydantic_rules(part: Any) -> bool:
    if get_origin(part) is Annotated:
        return any(map(_is_rule, part.__metadata__))
    if get_origin(part) in (Union, UnionType):
        options = [option for option in get_args(part) if option is not NoneType]
        return len(options) > 1 and any(is_model(option) or is_field_type(option) for option in options)
    if isinstance(part, type) and dataclasses.is_dataclass(part):
        has_rules = any(_is_rule(field.default) for field in dataclasses.fields(part))
        return has_rules or hasattr(part, "__pydantic_validator__")
    return _stands_for_another(part)


def _stands_for_another(kind: Any) -> bool:
    """Whether a type is one such as `AwareDatetime`, which has no instances. msgspec would refuse each value."""
    return is_field_type(kind) and kind.__bases__ == (object,) and "__init__" not in vars(kind)


def _is_rule(annotation: Any) -> bool:
    """Whether an object is one such as `Field(ge=0)`, `AfterValidator(f)` or the `Gt(0)` of `PositiveInt`."""
    return type(annotation).__module__.partition(".")[0] in (*_PACKAGES, "annotated_types")

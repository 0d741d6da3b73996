"""Fits the floats of a decoded value to its declared type. Pure.

pandas turns a column of integers with an empty cell into floats, and has NaN for an empty cell of any column. So where
a type takes no float, `1.0` becomes `1`, and NaN becomes None if the type allows None. msgspec's lax mode is no
substitute, because it also takes text for numbers.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any

import msgspec
from msgspec import inspect

from zbroker.client.python_json import is_nan, whole_number

_TAKE_FLOATS = (inspect.FloatType, inspect.DecimalType, inspect.AnyType, inspect.RawType)
_TAKE_INTEGERS = (inspect.IntType, inspect.EnumType, inspect.LiteralType)
_RECORDS = (inspect.StructType, inspect.DataclassType, inspect.TypedDictType, inspect.NamedTupleType)


class NumberFitter:
    """Fits values to one declared type. Fitters of inner types are made on demand, since a type may be recursive."""

    def __init__(self, declared: inspect.Type) -> None:
        self._options = _options_of(declared)
        self._takes_floats = any(isinstance(option, _TAKE_FLOATS) for option in self._options)
        self._takes_integers = any(isinstance(option, _TAKE_INTEGERS) for option in self._options)
        self._takes_none = any(isinstance(option, inspect.NoneType) for option in self._options)

    def fit(self, value: Any) -> Any:
        """Returns a value with fitted numbers. Its floats may be `Raw`. Lists and dicts are changed in place."""
        if type(value) is msgspec.Raw or type(value) is float:
            return value if self._takes_floats else self._fit_float(value)
        if type(value) is dict or type(value) is list:
            for container in self._containers:
                container.fit(value)
        return value

    def _fit_float(self, number: msgspec.Raw | float) -> Any:
        if self._takes_none and is_nan(number):
            return None
        if not self._takes_integers:
            return number
        if isinstance(number, float):
            return int(number) if number.is_integer() else number
        whole = whole_number(bytes(number))
        return number if whole is None else whole

    @cached_property
    def _containers(self) -> list[_Container]:
        kinds = (*_RECORDS, inspect.CollectionType, inspect.TupleType, inspect.DictType)
        return [_Container(option) for option in self._options if isinstance(option, kinds)]


class _Container:
    """Fits the items of the lists or dicts that belong to one member of a union."""

    def __init__(self, declared: inspect.Type) -> None:
        self._kind: type[Any] = list
        self._every: NumberFitter | None = None
        self._places: dict[str | int, NumberFitter] = {}
        self._tag = getattr(declared, "tag", None)
        self._tag_place: str | int | None = 0
        if isinstance(declared, inspect.CollectionType):
            self._every = NumberFitter(declared.item_type)
        elif isinstance(declared, inspect.DictType):
            self._kind = dict
            self._every = NumberFitter(declared.value_type)
        elif isinstance(declared, inspect.TupleType):
            self._set_positions(declared.item_types)
        elif isinstance(declared, _RECORDS):
            if isinstance(declared, inspect.NamedTupleType) or getattr(declared, "array_like", False):
                self._set_positions([field.type for field in declared.fields])
            else:
                self._kind = dict
                self._tag_place = getattr(declared, "tag_field", None)
                self._places = {field.encode_name: NumberFitter(field.type) for field in declared.fields}

    def _set_positions(self, types: Sequence[inspect.Type]) -> None:
        first = 0 if self._tag is None else 1
        self._places = {at: NumberFitter(one) for at, one in enumerate(types, first)}

    def fit(self, value: Any) -> None:
        if type(value) is not self._kind:
            return
        items = value if self._kind is dict else dict(enumerate(value))
        if self._tag is not None and items.get(self._tag_place, self._tag) != self._tag:
            return
        for place, item in items.items():
            if fitter := self._places.get(place, self._every):
                value[place] = fitter.fit(item)


def _options_of(declared: inspect.Type) -> list[inspect.Type]:
    """Returns the members of a union, or else the type itself, without annotations."""
    if isinstance(declared, inspect.Metadata):
        return _options_of(declared.type)
    if isinstance(declared, inspect.UnionType):
        return [option for member in declared.types for option in _options_of(member)]
    return [declared]

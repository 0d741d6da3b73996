"""Describes a program's functions in a form that is the same in each process, so that an edit can be noticed."""

from __future__ import annotations

import contextlib
import dis
import inspect
from collections.abc import Callable, Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from functools import partial
from types import CodeType, FunctionType
from typing import Any

_SCALARS = (str, bytes, int, float, Decimal, date, time, timedelta)
_CONTAINERS = (dict, list, set)
ITEMS_MAX = 1000
"""A larger collection is data, and no setting."""
DEPTH_MAX = 4


def code_of(function: Callable[..., Any] | None) -> object:
    """Returns what stands for a function's own code, whichever line it is in. zbroker's functions do not count."""
    while isinstance(function, partial):
        function = function.func
    if function is None or str(getattr(function, "__module__", "")).startswith("zbroker."):
        return None
    function = inspect.unwrap(function)
    code = getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)
    return _constant(code) if isinstance(code, CodeType) else None


def _constant(value: object) -> object:
    """Returns a constant of compiled code in a form whose `repr` is the same in each process."""
    if isinstance(value, CodeType):
        return value.co_code, value.co_names, _constant(value.co_consts)
    if isinstance(value, frozenset):
        return sorted(map(ascii, value))
    if isinstance(value, tuple):
        return [_constant(item) for item in value]
    return value


def meaning_of(function: Callable[..., Any] | None) -> list[object]:
    """Returns `code_of` a function and of its module's helpers that it uses, and the values of their constants."""
    found: list[object] = []
    while isinstance(function, partial):
        found.append(_setting((function.args, tuple(function.keywords.items())), may_be_mutable=False))
        function = function.func
    if function is None or code_of(function) is None:
        return []
    functions = [inspect.unwrap(function)]
    for one in functions:  # the list grows
        found.append(code_of(one))
        for name, value in _variables(one) if isinstance(one, FunctionType) else ():
            if not isinstance(value, FunctionType):
                # Capitals tell a table of prices from a list that the program fills while it runs.
                found.append(_setting(value, may_be_mutable=name.isupper()))
            elif value.__module__ == one.__module__ and value not in functions:
                functions.append(value)
    return [item for item in found if item is not None]


def _variables(function: FunctionType) -> Iterator[tuple[str, object]]:
    """Yields the names and values of a function's defaults, and of the outer variables that it may read."""
    yield "", function.__defaults__
    yield from (function.__kwdefaults__ or {}).items()
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # the variable is not assigned yet
            yield name, cell.cell_contents
    for name in _global_names(function.__code__):
        yield name, function.__globals__.get(name)


def _global_names(code: CodeType) -> Iterator[str]:
    yield from (one.argval for one in dis.get_instructions(code) if one.opname == "LOAD_GLOBAL")
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _global_names(inner)


def _setting(value: Any, *, may_be_mutable: bool, depth: int = 0) -> object:
    """Returns what stands for a number, a text, a time or a small collection; None for any other object."""
    if isinstance(value, _SCALARS):
        return value if type(value) in (str, bytes) else str(value)
    is_collection = isinstance(value, tuple | frozenset) or (may_be_mutable and isinstance(value, _CONTAINERS))
    if not is_collection or len(value) > ITEMS_MAX or depth > DEPTH_MAX:
        return None
    items = list(value.items() if isinstance(value, dict) else value)
    marks = [_setting(item, may_be_mutable=may_be_mutable, depth=depth + 1) for item in items]
    return marks if isinstance(value, tuple | list) else sorted(map(ascii, marks))

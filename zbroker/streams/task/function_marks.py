"""Describes a program's functions in a form that is the same in each process, so that an edit can be noticed."""

from __future__ import annotations

import ast
import dis
import inspect
import linecache
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from types import CodeType, FunctionType
from typing import Any
from weakref import WeakKeyDictionary

_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_known: WeakKeyDictionary[FunctionType, list[str]] = WeakKeyDictionary()
"""The results of `_used_statements`. The file may be edited while its program runs."""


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
    """Returns `code_of` a function, and the statements of its file that define the constants and helpers that it uses.

    The variables' values do not count, since a counter or a host's name differs between workers of the same program.
    """
    while isinstance(function, partial):
        function = function.func
    if function is None or (code := code_of(function)) is None:
        return []
    plain = inspect.unwrap(function)
    if not isinstance(plain, FunctionType):
        return [code]
    if plain not in _known:
        _known[plain] = _used_statements(plain.__code__)
    return [code, *_known[plain]]


def _used_statements(code: CodeType) -> list[str]:
    linecache.checkcache(code.co_filename)
    definitions = _definitions("".join(linecache.getlines(code.co_filename)))
    names = sorted(set(_global_names(code)))
    used = []
    for name in names:  # the list grows
        for statement in definitions.get(name, ()):
            used.append(ast.dump(statement))
            arguments = {node.arg for node in ast.walk(statement) if isinstance(node, ast.arg)}
            names += sorted(_names(statement, ast.Load).difference(_names(statement, ast.Store), arguments, names))
    return used


def _global_names(code: CodeType) -> Iterator[str]:
    yield from (one.argval for one in dis.get_instructions(code) if one.opname == "LOAD_GLOBAL")
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _global_names(inner)


@lru_cache(maxsize=4)
def _definitions(source: str) -> dict[str, list[ast.stmt]]:
    """Returns the top-level statements of a file, by the names that they define."""
    try:
        statements = ast.parse(source).body
    except (SyntaxError, ValueError):  # a notebook's cell need not be plain Python
        return {}
    found: dict[str, list[ast.stmt]] = {}
    for statement in statements:
        for name in [statement.name] if isinstance(statement, _DEFINITIONS) else _names(statement, ast.Store):
            found.setdefault(name, []).append(statement)
    return found


def _names(statement: ast.stmt, use: type[ast.expr_context]) -> set[str]:
    return {node.id for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, use)}

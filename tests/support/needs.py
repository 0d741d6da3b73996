"""Marks each test with what it needs, so that nobody has to remember to. The markers are explained in setup.cfg.

A test needs what its own code, its fixtures and their helpers below tests/ name. What that misses, a guard finds.
"""

from __future__ import annotations

import inspect
import itertools
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

import pytest

from support import tools

TESTS = Path(__file__).parents[1]
STARTERS = frozenset({"NodeProcess", "ClusterProcesses", "LanCluster", "running_node", "executable"})
"""What `zbroker.testing` starts real nodes with, and `sys.executable`, with which any other Python is started."""

_first_seeds: dict[object, object] = {}


def mark(item: pytest.Function) -> None:
    """Adds `processes` and `tools` where they are due. Plain `tox` gets the docs, and one seed of each history."""
    fixtures = [definitions[-1].func for definitions in item._fixtureinfo.name2fixturedefs.values()]
    for marker in frozenset().union(*map(needs, (item.function, *fixtures))):
        item.add_marker(marker)
    if hasattr(item, "callspec") and "seed" in item.callspec.params:
        seed = item.callspec.params["seed"]
        if _first_seeds.setdefault(item.function, seed) != seed:
            item.add_marker("slow")
    markers = {marker.name for marker in item.iter_markers()}
    if markers & {"processes", "slow"} and "tools" not in markers and item.path.is_relative_to(TESTS / "docs"):
        item.add_marker("smoke")


def may_have(marker: str, file: Path) -> bool:
    """Whether a test of a file may be marked `smoke` or `timed`, told without importing it."""
    return file.is_relative_to(TESTS / "docs") or marker.encode() in file.read_bytes()


@cache
def needs(function: Any) -> frozenset[str]:
    """The markers for a function, by all that it names directly or through helpers."""
    found, seen, waiting = set(), set(), list(_functions(function))
    while waiting:
        current = waiting.pop()
        if current in seen:
            continue
        seen.add(current)
        names, helpers = _mentions(current)
        if names & STARTERS:
            found.add("processes")
        if current is tools.missing:
            found.add("tools")
        waiting += helpers
    return frozenset(found)


@cache
def _mentions(function: FunctionType) -> tuple[frozenset[str], list[FunctionType]]:
    """The names in a function's code, and the helpers among them."""
    if not function.__code__.co_filename.startswith(str(TESTS)):
        return frozenset(function.__code__.co_names), []
    names = frozenset(_names(function.__code__))
    values = [function.__globals__.get(name) for name in names]
    return names, [one for value in values for one in (_methods if inspect.isclass(value) else _functions)(value)]


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _names(inner)


@cache
def _methods(cls: type) -> list[FunctionType]:
    return list(_functions(cls))


def _functions(value: object) -> Iterator[FunctionType]:
    """A function without its decorators, or the methods of a class."""
    if inspect.isclass(value):
        members = [member for base in value.__mro__ for member in vars(base).values()]
    else:
        members = [getattr(getattr(value, "hypothesis", None), "inner_test", value)]
    for member in filter(callable, members):
        if isinstance(inner := inspect.unwrap(member), FunctionType):
            yield inner


def refuse_nodes(patch: pytest.MonkeyPatch) -> None:
    """Fails a test that starts `zbroker run` or `zbroker dev` from now on."""
    start = subprocess.Popen.__init__

    def guarded(self: subprocess.Popen[Any], args: Any, *rest: Any, **options: Any) -> None:
        words = args.split() if isinstance(args, str) else args if isinstance(args, list | tuple) else ()
        for program, command in itertools.pairwise(map(str, words)):
            if program.endswith("zbroker") and command in ("run", "dev"):
                pytest.fail("this test starts a real node: mark it with `@pytest.mark.processes`")
        start(self, args, *rest, **options)

    patch.setattr(subprocess.Popen, "__init__", guarded)

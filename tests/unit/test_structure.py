"""Rules for the shape of the source that no linter checks: import cycles, transition tables, system tests."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from support.transitions import MACHINES

from zbroker.core.replication.follower_link import FollowerLink
from zbroker.core.replication.follower_progress import FollowerProgress
from zbroker.core.replication.replica import Replica

ROOT = Path(__file__).parents[2]
SYSTEM_NAMES = {"sys.platform", "os.name", "platform.system"}
SYSTEM_DEPENDENT = {"errno", "os", "select", "selectors", "signal", "socket", "subprocess", "time"}
"""Modules whose contents differ between systems."""
ONE_SYSTEM_ONLY = {"_winapi", "fcntl", "grp", "msvcrt", "pty", "pwd", "resource", "termios", "tty", "winreg"}
SHIPPED_ALONE = {"zbroker.operations.deploy.remote"}
"""Programs that run on another machine without the package."""


@cache
def modules() -> dict[str, ast.Module]:
    """The syntax trees of zbroker's modules by their full names."""
    trees = {}
    for path in sorted((ROOT / "zbroker").rglob("*.py")):
        parts = path.relative_to(ROOT).with_suffix("").parts
        trees[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = ast.parse(path.read_bytes())
    return trees


def imports(tree: ast.Module) -> Iterator[str]:
    """The modules of zbroker that a module imports anywhere: in functions and under `TYPE_CHECKING` too."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in modules())
        elif isinstance(node, ast.ImportFrom) and node.module in modules():
            for alias in node.names:
                submodule = f"{node.module}.{alias.name}"
                yield submodule if submodule in modules() else node.module


def reachable(module: str, graph: dict[str, set[str]]) -> set[str]:
    """The modules that a module imports, directly or through others."""
    found: set[str] = set()
    waiting = [module]
    while waiting:
        added = graph[waiting.pop()] - found
        found |= added
        waiting += added
    return found


@pytest.mark.slow
def test_no_two_modules_import_each_other() -> None:
    graph = {name: set(imports(tree)) for name, tree in modules().items()}
    reached = {name: reachable(name, graph) for name in graph}
    cycles = {
        frozenset(other for other in reached[name] if name in reached[other]) for name in graph if name in reached[name]
    }
    assert not cycles


@pytest.mark.slow
def test_no_module_imports_the_public_face() -> None:
    """import-linter cannot follow such an import, since the names are loaded at their first use."""
    assert [name for name, tree in modules().items() if "zbroker" in imports(tree)] == []


def sets_state(node: ast.AST) -> bool:
    match node:
        case ast.Assign([ast.Attribute(ast.Name("self"), "state" | "_state")], ast.Constant(str())):
            return True
    return False


@pytest.mark.slow
def test_every_class_that_sets_a_state_is_checked_against_its_table() -> None:
    found = {
        node.name
        for tree in modules().values()
        for node in tree.body
        if isinstance(node, ast.ClassDef) and any(map(sets_state, ast.walk(node)))
    }
    assert found == {machine.__name__ for machine in (*MACHINES, FollowerProgress)}


def system_tests(tree: ast.Module) -> Iterator[str]:
    """Yields the code that asks which system this is, or imports a module that some system lacks."""
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(ast.Name(owner), name):
                is_test = f"{owner}.{name}" in SYSTEM_NAMES
            case ast.Call(ast.Name("hasattr"), [ast.Name(owner), _]):
                is_test = owner in SYSTEM_DEPENDENT
            case ast.Call(ast.Name("getattr"), [ast.Name(owner), _, _]):
                is_test = owner in SYSTEM_DEPENDENT
            case ast.Import(names):
                is_test = any(alias.name in ONE_SYSTEM_ONLY for alias in names)
            case ast.ImportFrom(module, names):
                is_test = module in ONE_SYSTEM_ONLY or any(f"{module}.{one.name}" in SYSTEM_NAMES for one in names)
            case _:
                is_test = False
        if is_test:
            yield ast.unparse(node)


@pytest.mark.slow
def test_only_one_package_tests_the_system() -> None:
    found = {
        name: tests
        for name, tree in modules().items()
        if not name.startswith("zbroker.base.system") and (tests := list(system_tests(tree)))
    }
    assert set(found) == SHIPPED_ALONE, found


@pytest.mark.parametrize(
    ("code", "is_test"),
    [
        ("sys.platform == 'win32'", True),
        ("os.name != 'posix'", True),
        ("from sys import platform", True),
        ("hasattr(os, 'fork')", True),
        ("getattr(signal, 'SIGHUP', None)", True),
        ("def lock():\n    import fcntl", True),
        ("from resource import getrlimit", True),
        ("hasattr(record, 'key') and topic.name", False),
        ("import os, sys", False),
    ],
)
def test_a_test_of_the_system_is_recognised(code: str, is_test: bool) -> None:
    assert any(system_tests(ast.parse(code))) == is_test


def test_a_transition_that_the_table_lacks_is_refused() -> None:
    replica = object.__new__(Replica)
    replica.state = "following"
    with pytest.raises(AssertionError, match="from following to leading"):
        replica.state = "leading"
    session = FollowerProgress("n2", 1, FollowerLink(), state="waiting")
    with pytest.raises(AssertionError, match="from waiting to streaming"):
        session.state = "streaming"


def test_the_node_package_still_exports_run_node() -> None:
    from zbroker.node import run, run_node

    assert run_node is run.run_node

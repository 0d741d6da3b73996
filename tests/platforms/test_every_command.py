"""The tests of this folder leave out no command, and run where their markers say."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest
from support.command_line import all_commands, command_of
from support.platforms import is_due

NODES = {("run",), ("dev",), ("mqtt", "serve")}
"""The commands that are a node or a part of one. test_node.py and test_readme.py start nodes."""


def commands_in(source: str) -> set[tuple[str, ...]]:
    """Returns the commands that a module gives to the fixture `cli`."""
    found = set()
    for call in ast.walk(ast.parse(source)):
        if isinstance(call, ast.Call) and ast.unparse(call.func) in ("cli", "cli.process", "cli.serving"):
            line = call.args[0].values[0] if isinstance(call.args[0], ast.JoinedStr) else call.args[0]
            found.add(command_of(line.value.split()))
    return found


def test_each_client_command_runs_on_the_other_platforms() -> None:
    covered = commands_in(Path(__file__).with_name("test_commands.py").read_text(encoding="utf-8"))
    assert set(all_commands()) - NODES == covered, "run each command in tests/platforms/test_commands.py"


def test_only_calls_count_as_running_a_command() -> None:
    source = 'cli("topic list --all"); cli.serving(f"web --listen {here}"); print("topic create")  # cli("backup")'
    assert commands_in(source) == {("topic", "list"), ("web",)}


@pytest.mark.parametrize(
    ("marked", "platforms"),
    [
        (None, [None, "windows", "arm"]),
        ((), ["windows", "arm"]),
        (("windows",), ["windows"]),
        (("wine",), ["wine"]),
    ],
)
def test_the_marker_says_where_a_test_runs(marked: tuple[str, ...] | None, platforms: list[str | None]) -> None:
    assert [one for one in (None, "windows", "arm", "wine") if is_due(marked, one)] == platforms


def test_a_misspelt_platform_does_not_switch_a_test_off() -> None:
    with pytest.raises(pytest.UsageError, match="widnows"):
        is_due(("widnows",), None)

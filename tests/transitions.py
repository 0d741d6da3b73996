"""State machines whose transition tables stand in their modules' docstrings: every test checks that they keep to them.

A table has the columns `state`, `on`, `next` and `effect`. `any` stands for every state. A state may always stay as it
is.
"""

from __future__ import annotations

import re
import sys
from typing import Any

from zbroker.kafka.classic_group import ClassicGroup
from zbroker.metadata.bootstrap import ClusterBootstrap
from zbroker.metadata.quorum import MetadataQuorum
from zbroker.metadata.raft.election import Election
from zbroker.metadata.raft.snapshot_manager import SnapshotManager

MACHINES = (ClassicGroup, ClusterBootstrap, Election, MetadataQuorum, SnapshotManager)


def read_table(machine: type) -> dict[str, set[str]]:
    """The transition table of a machine's module: the next states by state.

    Raises:
        ValueError: there is none, or its columns are out of line.
    """
    lines = (sys.modules[machine.__module__].__doc__ or "").splitlines()
    head = next((at for at, line in enumerate(lines) if re.match(r"state +on +next +effect", line)), None)
    if head is None:
        raise ValueError(f"{machine.__module__} has no transition table")
    columns = [match.span() for match in re.finditer("=+", lines[head - 1])]
    table: dict[str, set[str]] = {}
    for line in lines[head + 2 : lines.index(lines[head - 1], head + 2)]:
        if any(line[end : end + 1].strip() for _, end in columns[:-1]):
            raise ValueError(f"{machine.__module__}: the columns are out of line in {line!r}")
        state, _, following, _ = (line[begin:end].strip() for begin, end in columns)
        if state:
            table.setdefault(state, set()).add(following)
    everywhere = table.pop("any", set())
    return {state: table.get(state, set()) | everywhere for state in {*table, *everywhere}.union(*table.values())}


class CheckedState:
    """Stands in for a machine's `state`, and refuses a change that the machine's table does not have.

    Reading the attribute costs nothing: without `__get__`, Python takes it from the instance.
    """

    def __init__(self, machine: type) -> None:
        self.table = read_table(machine)

    def __set__(self, machine: Any, state: str) -> None:
        before = vars(machine).get("state", state)
        assert state == before or state in self.table[before], (
            f"{type(machine).__name__} went from {before} to {state}, which its transition table does not have"
        )
        assert state in self.table, f"{type(machine).__name__} is {state}, which its transition table does not have"
        vars(machine)["state"] = state


def check_transitions() -> None:
    """Has all machines of this process checked from now on."""
    for machine in MACHINES:
        machine.state = CheckedState(machine)  # type: ignore[assignment, attr-defined]

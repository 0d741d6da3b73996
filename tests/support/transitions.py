"""State machines whose transition tables stand in their modules' docstrings: every test checks that they keep to them.

A table has the columns `state`, `on`, `next` and `effect`. `any` stands for
every state. A state may always stay the `same`.
"""

from __future__ import annotations

import re
import sys
from functools import cache
from typing import Any

from zbroker.client.consumer.group_membership import GroupMembership
from zbroker.client.consumer.partition_fetcher import PartitionFetcher
from zbroker.client.consumer.transaction_input import TransactionInput
from zbroker.client.network.routed_request import RoutedRequest
from zbroker.core.broker.broker import Broker
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.log.journal.journal import Journal
from zbroker.core.metadata.bootstrap import ClusterBootstrap
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.raft.election import Election
from zbroker.core.metadata.raft.snapshot_manager import SnapshotManager
from zbroker.core.replication.follower import Follower
from zbroker.core.replication.follower_progress import FollowerProgress
from zbroker.core.replication.leader import Leader
from zbroker.core.replication.replica import Replica
from zbroker.core.transactions.coordinator import TransactionCoordinator
from zbroker.gateways.kafka.classic_group import ClassicGroup
from zbroker.node.services.lifecycle import Lifecycle

MACHINES = (
    Broker, ClassicGroup, ClusterBootstrap, Election, Follower, GroupMembership, Journal, Lifecycle, MetadataQuorum,
    Partition, PartitionFetcher, Replica, RoutedRequest, SnapshotManager, TransactionInput,
)  # fmt: skip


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
        if state and following != "same":
            table.setdefault(state, set()).add(following)
    everywhere = table.pop("any", set())
    return {state: table.get(state, set()) | everywhere for state in {*table, *everywhere}.union(*table.values())}


class CheckedState:
    """Stands in for a machine's `state`, and refuses a change that the machine's table does not have.

    Reading the attribute costs nothing: without `__get__`, Python takes it from the instance.
    """

    def __init__(self, machine: type) -> None:
        self._name, self._table = machine.__name__, read_table(machine)

    def __set__(self, machine: Any, state: str) -> None:
        self.check(vars(machine).get("state", state), state)
        vars(machine)["state"] = state

    def check(self, before: str, state: str) -> None:
        assert state in self._table, f"{self._name} is {state}, which its transition table does not have"
        assert state == before or state in self._table[before], (
            f"{self._name} went from {before} to {state}, which its transition table does not have"
        )


@cache
def check_transitions() -> None:
    """Has all machines of this process checked from now on."""
    for machine in MACHINES:
        if "__slots__" in vars(machine):
            _check_slot(machine, CheckedState(machine))
        else:
            machine.state = CheckedState(machine)

    # The leader's table is about each follower's session.
    _check_slot(FollowerProgress, CheckedState(Leader))

    # The coordinator's table is about each transactional id, whose state is replaced as a whole.
    for method in ("_write", "complete"):
        _check_transactional_ids(method)


def _check_slot(owner: Any, table: CheckedState) -> None:
    """Has the state of a class checked that has slots instead of a dictionary."""
    slot = vars(owner)["state"]

    def set_state(machine: Any, state: str) -> None:
        table.check(getattr(machine, "state", state), state)
        slot.__set__(machine, state)

    owner.state = property(slot.__get__, set_state)


def _check_transactional_ids(method: str) -> None:
    table = CheckedState(TransactionCoordinator)
    change = getattr(TransactionCoordinator, method)

    def state_of(coordinator: TransactionCoordinator, name: str) -> str:
        return coordinator.transactions[name].state if name in coordinator.transactions else "idle"

    def checked(coordinator: TransactionCoordinator, name: str, argument: Any) -> None:
        before = state_of(coordinator, name)
        change(coordinator, name, argument)
        table.check(before, state_of(coordinator, name))

    setattr(TransactionCoordinator, method, checked)

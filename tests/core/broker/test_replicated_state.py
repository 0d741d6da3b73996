"""A second state on a partition: the locks of the module's own example."""

from __future__ import annotations

import textwrap
from typing import Any

import pytest
from core.broker.simulated_node import SimulatedNode

from zbroker.core.broker.coordinator import replicated_state
from zbroker.core.broker.coordinator.replicated_state import ReplicatedState
from zbroker.core.broker.partitions.partition import Partition
from zbroker.errors import NotReady, ShuttingDown


@pytest.fixture
def node() -> SimulatedNode:
    """A node that leads the one partition of topic `t`."""
    simulated = SimulatedNode()
    simulated.start()
    simulated.create(partitions=1)
    return simulated


def locks(node: SimulatedNode, answers: list[tuple[str, str]]) -> Any:
    """The locks on the partition as the node has it now."""
    names: dict[str, Any] = {"ReplicatedState": ReplicatedState}
    assert replicated_state.__doc__ is not None
    example = replicated_state.__doc__.partition("as their key:\n")[2]
    exec(textwrap.dedent(example), names)
    return names["Locks"](partition_of(node), lambda requester, response: answers.append((requester, response)))


def partition_of(node: SimulatedNode) -> Partition:
    """The partition, where it is kept now."""
    (partition,) = (each for each in node.broker.replica_manager if each.topic == "t")
    return partition


def test_a_decision_is_answered_once_it_is_committed(node: SimulatedNode) -> None:
    answers: list[tuple[str, str]] = []
    state = locks(node, answers)
    with pytest.raises(NotReady):
        state.lock("a", b"door", node.wall)
    node.tick()
    state.lock("a", b"door", node.wall)
    assert answers == []
    node.run()
    assert answers == [("a", "yours")]
    state.lock("b", b"door", node.wall)
    assert answers[1:] == [("b", "taken")]


def test_the_next_start_knows_what_was_committed(node: SimulatedNode) -> None:
    answers: list[tuple[str, str]] = []
    state = locks(node, answers)
    node.tick()
    state.lock("a", b"door", node.wall)
    node.run()
    node.kill()
    node.start()
    state = locks(node, answers)
    node.tick()
    node.run()
    state.lock("b", b"door", node.wall)
    assert answers == [("a", "yours"), ("b", "taken")]


def test_a_request_that_is_not_committed_is_refused_when_the_partition_ends(node: SimulatedNode) -> None:
    answers: list[Any] = []
    state = locks(node, answers)
    node.tick()
    state.lock("a", b"door", node.wall)
    partition_of(node).stop(node.now)
    ((requester, error),) = answers
    assert requester == "a"
    assert isinstance(error, ShuttingDown)
    assert error.outcome_unknown

"""Nodes that leave for good: what the system itself keeps there goes to others, where they have it."""

from __future__ import annotations

import pytest
from core.metadata.states import apply, nodes, topic

from zbroker.core.metadata.controller.node_removal import forget_node
from zbroker.core.metadata.controller.partition_leaders import fence_node
from zbroker.errors import InvalidRequest
from zbroker.shared.topics import GROUPS_TOPIC


def test_the_system_s_copies_go_to_others() -> None:
    state = nodes("abcd")
    partitions = topic(state, "abc", "bcd", "cda", name=GROUPS_TOPIC)
    apply(state, fence_node(state, "c", "gone"))
    apply(state, forget_node(state, "c"))
    assert "c" not in state.nodes
    assert all(set(each.target or each.replicas) == set("abd") for each in partitions)
    assert state.topics[GROUPS_TOPIC].settings.replicas == 3


def test_a_node_that_alone_has_what_was_committed_stays() -> None:
    state = nodes("abc")
    topic(state, "ca", name=GROUPS_TOPIC)
    apply(state, fence_node(state, "a", "gone"))
    apply(state, fence_node(state, "c", "gone"))
    with pytest.raises(InvalidRequest, match="c may have what no other node has"):
        forget_node(state, "c")

"""Producer ids: never given twice, and not by two clusters either."""

from __future__ import annotations

from zbroker.core.broker.cluster.producer_ids import producer_id
from zbroker.core.metadata.controller.topic_lifecycle import allocate_producer_ids
from zbroker.core.metadata.records import ClusterCreated
from zbroker.core.metadata.state import ClusterState

SAFE = 2**53
"""Below it, languages that have only floating-point numbers know every integer."""


def granted(cluster_id: str, blocks: int = 3) -> set[int]:
    """The first numbers that a cluster grants."""
    state, ids = ClusterState(), set[int]()
    state.apply(ClusterCreated(cluster_id, "lab", 1, {"a": "d1"}))
    for _ in range(blocks):
        block = allocate_producer_ids(state, "a")
        state.apply(block)
        more = set(range(block.first, block.first + block.count))
        assert not ids & more
        ids |= more
    return ids


def test_a_producer_that_outlives_its_cluster_shares_its_id_with_nobody_in_the_next() -> None:
    first, second = ({producer_id(number, int(bits, 16)) for number in granted(bits)} for bits in ("c" * 32, "d" * 32))
    assert not first & second
    assert 0 <= min(first | second) <= max(first | second) < SAFE

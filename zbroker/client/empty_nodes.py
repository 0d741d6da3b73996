"""Words the advice to run `zbroker cluster rebalance`, which `cluster status` and `cluster deploy` give.

Existing partitions do not move to a new node by themselves, so an operator has to be told that the node is empty.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zbroker.client.records import ClusterDescription


def rebalance_hint(cluster: ClusterDescription) -> str:
    """Returns a sentence about the nodes without partitions, or nothing if no other node has a partition to spare."""
    usable = [node for node in cluster.nodes if node.alive and not node.drained and not node.leaving]
    empty = [node.name for node in usable if node.partitions == 0]
    if not empty or all((node.partitions or 0) <= 1 for node in usable):
        return ""
    verb = "has" if len(empty) == 1 else "have"
    return f"{', '.join(empty)} {verb} no partitions; `zbroker cluster rebalance` spreads the topics over all nodes"

"""Limits how many partitions a node may have.

When a node starts or dies, the other nodes begin a new epoch in each of its partitions. If that takes them longer than
the session timeout, they miss heartbeats and are fenced too, and everything begins again. So the limit grows with the
session timeout. A cluster of one node has a higher limit, since no other node waits for its heartbeats.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from zbroker.base.units import format_duration
from zbroker.core.admin_reserve import RESERVE_ADVICE, users_share
from zbroker.core.metadata.records import MetadataRecord, ReplicasChanged, TopicAltered, TopicCreated
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import InvalidSetting

MAX_PARTITIONS = 10_000
"""The most partitions in a cluster of one node."""
PARTITIONS_PER_SECOND = 2000
"""The most partitions on each node of a larger cluster, per second of the session timeout."""


def partition_limit(nodes: int, session_timeout: int) -> int:
    """The most partitions that a node may have.

    Args:
        nodes: how many nodes the cluster has.
        session_timeout: the session timeout, in ms.
    """
    return MAX_PARTITIONS if nodes == 1 else min(MAX_PARTITIONS, PARTITIONS_PER_SECOND * session_timeout // 1000)


def count_partitions(state: ClusterState) -> Counter[str]:
    """Returns how many partitions each node has."""
    present: Counter[str] = Counter()
    for placement, count in state.placements.items():
        for node in placement.present:
            present[node] += count
    return present


def check_partition_limit(
    state: ClusterState, records: Sequence[MetadataRecord], session_timeout: int, *, spares_reserve: bool = False
) -> None:
    """Checks that no node gets too many partitions by these records.

    Args:
        spares_reserve: the administrators' reserve may not be used.

    Raises:
        InvalidSetting: a node would have too many; the sentence names the limit.
    """
    added = Counter(node for replicas in _added_replicas(state, records) for node in replicas)
    if not added:
        return
    limit = partition_limit(len(state.nodes), session_timeout)
    present = count_partitions(state)
    node = max(sorted(added), key=lambda each: present[each] + added[each])
    if spares_reserve and present[node] + added[node] > users_share(limit):
        raise InvalidSetting(
            f"partitions: {node} keeps {present[node]:,} and would get {added[node]:,} more, and users may give a node "
            f"{users_share(limit):,}; {RESERVE_ADVICE}",
            setting="partitions",
        )
    if present[node] + added[node] <= limit:
        return
    more = "" if len(state.nodes) == 1 else f" with a session_timeout of {format_duration(session_timeout)}"
    raise InvalidSetting(
        f"partitions: {node} keeps {present[node]:,} and would get {added[node]:,} more, and a node carries {limit:,}"
        f"{more}; choose fewer partitions or replicas, or add nodes",
        setting="partitions",
    )


def _added_replicas(state: ClusterState, records: Iterable[MetadataRecord]) -> Iterable[Iterable[str]]:
    """The new replicas of each partition."""
    for record in records:
        if isinstance(record, TopicCreated):
            yield from record.replicas
        elif isinstance(record, TopicAltered):
            yield from record.added_replicas
        elif isinstance(record, ReplicasChanged):
            partition = state.topics[record.topic_id].partitions[record.partition]
            yield set(record.replicas) - set(partition.replicas)

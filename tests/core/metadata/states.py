"""Metadata for tests of decisions: nodes by letter, each on its own disk, and topics with replicas as told."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zbroker.core.metadata.controller import log_comparison, partition_leaders, unclean_recovery
from zbroker.core.metadata.records import (
    LeaderChanged,
    MetadataRecord,
    ReplicasChanged,
    TopicCreated,
)
from zbroker.core.metadata.state import ClusterState, PartitionState
from zbroker.protocol.features import FEATURE_LEVEL
from zbroker.protocol.peer_messages import LogCondition, LogEnd, RegisterNode, ReportLogEnds
from zbroker.shared.topics import FsyncPolicy, TopicSettings


def apply(state: ClusterState, records: Sequence[MetadataRecord]) -> list[MetadataRecord]:
    for record in records:
        state.apply(record)
    return list(records)


def register(
    state: ClusterState,
    node: str,
    start: int = 1,
    disk: str = "",
    *,
    clean: bool = False,
    rack: str | None = None,
    host: str = "127.0.0.1",
) -> list[MetadataRecord]:
    request = registration(disk or f"disk-{node}", start, host=host, rack=rack, was_clean_stop=clean)
    return apply(state, partition_leaders.register_node(state, node, request))


def registration(disk: str, start: int, host: str = "127.0.0.1", **fields: Any) -> RegisterNode:
    """What a node asks for at its start. On loopback, each node counts as a machine."""
    return RegisterNode(disk_id=disk, incarnation=start, disk_tokens=[1], host=host, port=5550, **fields)


def nodes(names: str, racks: dict[str, str] | None = None) -> ClusterState:
    state = ClusterState()
    state.feature_level = FEATURE_LEVEL
    for name in names:
        register(state, name, rack=(racks or {}).get(name))
    return state


def topic(state: ClusterState, *replicas: str, name: str = "t", fsync: FsyncPolicy = "always") -> list[PartitionState]:
    """A topic with these replicas, a letter each; the first leads, all are in sync."""
    settings = TopicSettings(partitions=len(replicas), replicas=len(replicas[0]), fsync=fsync)
    state.apply(TopicCreated(name, name, settings, [list(each) for each in replicas]))
    for number, each in enumerate(replicas):
        state.apply(LeaderChanged(name, number, each[0], 0, list(each)))
    return state.topics[name].partitions


def set_isr(state: ClusterState, leader: str | None, isr: str, *, number: int = 0, name: str = "t") -> None:
    partition = state.topics[name].partitions[number]
    state.apply(LeaderChanged(name, number, leader, partition.epoch + 1, list(isr)))


def set_target(state: ClusterState, replicas: str, target: str, *, number: int = 0) -> None:
    state.apply(ReplicasChanged("t", number, list(replicas), list(target)))


def shown(partition: PartitionState) -> tuple[str | None, str]:
    """Leader and ISR."""
    return partition.leader, "".join(sorted(partition.isr))


def report(
    state: ClusterState,
    node: str,
    end: int,
    epoch: int = 1,
    *,
    name: str = "t",
    number: int = 0,
) -> list[MetadataRecord]:
    """A node says how far its log goes."""
    start = state.nodes[node].incarnation
    partitions = state.topics[name].partitions
    leaderless_since = partitions[number].epoch if number < len(partitions) else 0
    log = LogEnd(name, number, leaderless_since, end, epoch)
    request = ReportLogEnds(incarnation=start, logs=[log], conditions=[LogCondition()])
    return apply(state, unclean_recovery.report_log_ends(state, node, request))


def compare_equal_logs(state: ClusterState) -> None:
    """The nodes that are up report equal logs where there is no leader, and the wait for other nodes ends."""
    for name, each in state.topics.items():
        for number, partition in enumerate(each.partitions):
            for node in partition.replicas:
                report(state, node, 5, 0, name=name, number=number)
    apply(state, log_comparison.elect_leaders(state, dict.fromkeys(state.nodes, log_comparison.WAIT_MS)))

"""The node's metrics for Prometheus and the health check.

The reactor's thread takes a snapshot of the broker (`collect`). The HTTP server's thread reads only the last snapshot,
never the broker.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from zbroker.broker.broker import Broker
from zbroker.broker.coordinator.group_service import GroupLag
from zbroker.node.limits.memory import resident_bytes
from zbroker.node.listeners.zeromq import ZmqListener
from zbroker.node.peers.peer_transport import ZmqPeerTransport
from zbroker.protocol.messages import Finding

HANGING_S = 10.0
"""If the snapshot is older, the node's reactor hangs."""


class PartitionMetrics(msgspec.Struct, frozen=True):
    """The numbers of one partition."""

    topic: str
    number: int
    start: int
    high_watermark: int
    end: int
    size: int
    records_in: int
    bytes_in: int
    leads: bool
    isr: int
    under_replicated: bool


class NodeMetrics(msgspec.Struct, frozen=True):
    """A snapshot of a node's numbers."""

    node: str
    state: str
    clients: int
    subscriptions: int
    partitions: tuple[PartitionMetrics, ...]
    counters: dict[str, int]
    audit_events: dict[str, int]
    disk_full: bool
    controller: bool
    epoch: int
    metadata_applied: int
    peers: dict[str, bool]
    leaderless: int
    nodes_down: int
    groups: int
    group_members: int
    group_rebalances: int
    group_commits: int
    lags: tuple[GroupLag, ...]
    findings: tuple[Finding, ...] = ()
    can_lose: int = 0
    limited_by: str = ""
    waiting_for: str = ""
    refuses: bool = False
    """Whether a limit of the operating system keeps the node from writing a log."""
    stalled: int = 0
    """How long no write has finished, in seconds; 0 while the disk works."""
    disk_free: int | None = None
    disk_full_in: int | None = None

    @property
    def healthy(self) -> bool:
        """Whether the node serves and can accept records.

        A node with peers stays healthy while its disk hangs, since the other nodes lead its partitions meanwhile.
        """
        held_up = self.stalled > 0 and not self.peers
        return self.state == "serving" and not (self.disk_full or self.refuses or held_up)


def collect(broker: Broker, sockets: ZmqListener, links: ZmqPeerTransport) -> NodeMetrics:
    """Takes a snapshot. Only the reactor's thread may call this."""
    partitions = [
        PartitionMetrics(
            partition.topic, number, partition.log.start_offset, partition.high_watermark,
            partition.log.end_offset, partition.log.size, partition.ingest_meter.records, partition.ingest_meter.size,
            partition.leads, 0 if partition.leader is None else len(partition.leader.isr), partition.under_replicated,
        )
        for by_number in broker.partitions.values()
        for number, partition in by_number.items()
    ]  # fmt: skip
    metadata, own_findings = broker.metadata, broker.health.facts
    groups, members, rebalances = broker.groups.count()
    return NodeMetrics(
        node=broker.settings.node, state=broker.state, clients=sockets.client_count(),
        subscriptions=sockets.subscription_count(), partitions=tuple(partitions),
        audit_events=dict(broker.authorizer.counts),
        counters=dict(sockets.counters + links.counters + broker.peers.dropped),
        controller=broker.quorum.is_controller, epoch=broker.quorum.replica.epoch,
        metadata_applied=broker.quorum.applied_offset,
        peers={name: peer.linked for name, peer in sorted(broker.peers.by_name.items())},
        disk_full=own_findings.disk_full, refuses=bool(own_findings.limit_reached), stalled=broker.disk_stalls.seconds,
        disk_free=own_findings.disk_free, disk_full_in=own_findings.disk_full_in,
        leaderless=sum(state.leader is None for topic in metadata.topics.values() for state in topic.partitions),
        nodes_down=sum(not metadata.is_up(node) for node in metadata.nodes),
        groups=groups, group_members=members, group_rebalances=rebalances,
        group_commits=broker.groups.commits, lags=tuple(broker.groups.lags()),
        findings=tuple(broker.health.findings()), can_lose=broker.health.tolerance().machines,
        limited_by=broker.health.tolerance().reason, waiting_for=broker.health.facts.waiting_for,
    )  # fmt: skip


def with_age(metrics: NodeMetrics, seconds: float) -> NodeMetrics:
    """The snapshot, with the state `hangs` if the reactor has not run for `HANGING_S`.

    A reactor that hangs, for example in a write to a broken disk, cannot report this itself.
    """
    if seconds < HANGING_S:
        return metrics
    return msgspec.structs.replace(metrics, state="hangs")


def exposition(metrics: NodeMetrics) -> bytes:
    """The snapshot in Prometheus's text format."""
    from prometheus_client import CollectorRegistry, generate_latest

    class Collector:
        def collect(self) -> Iterator[Any]:
            return families(metrics)

    registry = CollectorRegistry(auto_describe=False)
    registry.register(Collector())
    return generate_latest(registry)


def families(metrics: NodeMetrics) -> Iterator[Any]:
    """The metric families, for prometheus-client."""
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    yield GaugeMetricFamily("zbroker_up", "1 while the node serves", value=float(metrics.state == "serving"))
    yield GaugeMetricFamily("zbroker_clients", "connected clients", value=metrics.clients)
    yield GaugeMetricFamily("zbroker_subscriptions", "subscriptions of all clients", value=metrics.subscriptions)
    yield GaugeMetricFamily("zbroker_disk_full", "1 while the disk is full", value=float(metrics.disk_full))
    yield GaugeMetricFamily(
        "zbroker_disk_stalled_seconds",
        "seconds since a write last finished, 0 while the disk works",
        value=metrics.stalled,
    )
    if metrics.disk_free is not None:
        yield GaugeMetricFamily("zbroker_disk_free_bytes", "free space on the node's disk", value=metrics.disk_free)
    if metrics.disk_full_in is not None:
        yield GaugeMetricFamily(
            "zbroker_disk_full_in_seconds",
            "seconds until the disk is full at the present rate; absent if it is not filling up",
            value=metrics.disk_full_in / 1000,
        )
    yield GaugeMetricFamily("zbroker_resident_memory_bytes", "memory of the node's process", value=resident_bytes())
    yield GaugeMetricFamily("zbroker_controller", "1 while the node is the controller", value=float(metrics.controller))
    yield GaugeMetricFamily("zbroker_controller_epoch", "epoch of the controller's election", value=metrics.epoch)
    yield GaugeMetricFamily(
        "zbroker_metadata_applied", "offset up to which the metadata log is applied",
        value=metrics.metadata_applied,
    )  # fmt: skip
    yield GaugeMetricFamily(
        "zbroker_leaderless_partitions", "partitions of the cluster without a leader",
        value=metrics.leaderless,
    )  # fmt: skip
    yield GaugeMetricFamily(
        "zbroker_nodes_down",
        "fenced nodes of the cluster",
        value=metrics.nodes_down,
    )
    yield from group_families(metrics)
    findings = GaugeMetricFamily("zbroker_finding", "1 for each problem", labels=("code", "subject"))
    for finding in metrics.findings:
        findings.add_metric((finding.code, finding.subject), 1)
    yield findings
    yield GaugeMetricFamily(
        "zbroker_can_lose", "how many more machines can fail now without harm",
        value=metrics.can_lose,
    )  # fmt: skip
    linked = GaugeMetricFamily("zbroker_peer_linked", "1 while the peer is linked", labels=("peer",))
    for name, up in metrics.peers.items():
        linked.add_metric((name,), float(up))
    yield linked
    labels = ("topic", "partition")
    gauges = {
        "log_start_offset": ("first offset in the log", "start"),
        "high_watermark": ("first offset that is not committed", "high_watermark"),
        "log_end_offset": ("offset of the next record", "end"),
        "log_size_bytes": ("bytes on disk", "size"),
        "leader": ("1 if this node leads", "leads"),
        "in_sync_replicas": ("in-sync replicas if this node leads, else 0", "isr"),
        "under_replicated": (
            "1 if this node leads and replicas are out of sync",
            "under_replicated",
        ),
    }
    for name, (text, field) in gauges.items():
        gauge = GaugeMetricFamily(f"zbroker_partition_{name}", text, labels=labels)
        for sample in metrics.partitions:
            gauge.add_metric((sample.topic, str(sample.number)), float(getattr(sample, field)))
        yield gauge
    for name, text, field in (
        ("records_in", "records appended", "records_in"),
        ("bytes_in", "bytes of batches appended", "bytes_in"),
    ):
        counter = CounterMetricFamily(f"zbroker_partition_{name}", text, labels=labels)
        for sample in metrics.partitions:
            counter.add_metric((sample.topic, str(sample.number)), getattr(sample, field))
        yield counter
    dropped = CounterMetricFamily("zbroker_dropped", "dropped replies, requests and clients", labels=("reason",))
    for reason, count in sorted(metrics.counters.items()):
        dropped.add_metric((reason,), count)
    yield dropped
    audit = CounterMetricFamily("zbroker_audit_events", "refused keys, forbidden requests, changes", labels=("event",))
    for event, count in sorted(metrics.audit_events.items()):
        audit.add_metric((event,), count)
    yield audit


def group_families(metrics: NodeMetrics) -> Iterator[Any]:
    """The metric families of consumer groups."""
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    yield GaugeMetricFamily("zbroker_groups", "consumer groups that this node coordinates", value=metrics.groups)
    yield GaugeMetricFamily("zbroker_group_members", "members of these groups", value=metrics.group_members)
    yield CounterMetricFamily("zbroker_group_rebalances", "target assignments", value=metrics.group_rebalances)
    yield CounterMetricFamily("zbroker_group_commits", "committed offsets", value=metrics.group_commits)
    lags = GaugeMetricFamily(
        "zbroker_group_lag",
        "records between the committed offset and the high watermark",
        labels=("group", "topic", "partition"),
    )
    for lag in metrics.lags:
        lags.add_metric((lag.group, lag.topic, str(lag.partition)), lag.lag)
    yield lags

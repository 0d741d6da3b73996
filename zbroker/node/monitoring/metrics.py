"""The node's metrics for Prometheus and the health check.

The reactor's thread takes a snapshot of the broker (`collect`). The HTTP server's thread reads only the last snapshot,
never the broker.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec

from zbroker.base.system.memory import resident_bytes
from zbroker.core.broker.broker import Broker
from zbroker.core.broker.coordinator.group_service import GroupLag
from zbroker.core.metadata.health.queue_report import QueueReport
from zbroker.node.listeners.zeromq import ZmqListener
from zbroker.node.peers.peer_transport import ZmqPeerTransport
from zbroker.protocol.messages import Finding, ServiceCopy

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
    held_back: int = 0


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
    rates: tuple[tuple[str, int], ...] = ()
    slowed: tuple[tuple[str, str, float], ...] = ()
    """Each user with a rate, a direction, and the seconds for which it was held back."""
    queues: tuple[QueueReport, ...] = ()
    transactions: int = 0
    oldest_transaction: int = 0
    services: tuple[ServiceCopy, ...] = ()
    allowance: int = 0

    @property
    def healthy(self) -> bool:
        """Whether the node serves and can accept records.

        A node with peers stays healthy while its disk hangs, since the other nodes lead its partitions meanwhile.
        """
        held_up = self.stalled > 0 and not self.peers
        return self.state == "serving" and not (self.disk_full or self.refuses or held_up)


Samples = Iterable[tuple[Any, ...]]
"""Each sample's label values, then its number."""

NODE_METRICS: dict[str, tuple[str, Callable[[NodeMetrics], float | None]]] = {
    "up": ("1 while the node serves", lambda node: node.state == "serving"),
    "clients": ("connected clients", lambda node: node.clients),
    "subscriptions": ("subscriptions of all clients", lambda node: node.subscriptions),
    "disk_full": ("1 while the disk is full", lambda node: node.disk_full),
    "disk_stalled_seconds": ("seconds since a write last finished, 0 while the disk works", lambda node: node.stalled),
    "disk_free_bytes": ("free space on the node's disk", lambda node: node.disk_free),
    "disk_full_in_seconds": (
        "seconds until the disk is full at the present rate; absent if it is not filling up",
        lambda node: None if node.disk_full_in is None else node.disk_full_in / 1000,
    ),
    "resident_memory_bytes": ("memory of the node's process", lambda _: resident_bytes()),
    "controller": ("1 while the node is the controller", lambda node: node.controller),
    "timeout_allowance_seconds": (
        "how much longer the node waits for others, because nodes have paused",
        lambda node: node.allowance / 1000,
    ),
    "controller_epoch": ("epoch of the controller's election", lambda node: node.epoch),
    "metadata_applied": ("offset up to which the metadata log is applied", lambda node: node.metadata_applied),
    "leaderless_partitions": ("partitions of the cluster without a leader", lambda node: node.leaderless),
    "nodes_down": ("fenced nodes of the cluster", lambda node: node.nodes_down),
    "can_lose": ("how many more machines can fail now without harm", lambda node: node.can_lose),
    "groups": ("consumer groups that this node coordinates", lambda node: node.groups),
    "group_members": ("members of these groups", lambda node: node.group_members),
    "group_rebalances_total": ("target assignments", lambda node: node.group_rebalances),
    "group_commits_total": ("committed offsets", lambda node: node.group_commits),
    "transactions": ("unfinished transactions that this node coordinates", lambda node: node.transactions),
    "transaction_oldest_seconds": ("age of the oldest one", lambda node: node.oldest_transaction / 1000),
}
"""Help text and value. A metric whose value is None is left out."""

LABELLED_METRICS: dict[str, tuple[str, tuple[str, ...], Callable[[NodeMetrics], Samples]]] = {
    "group_lag": (
        "records between the committed offset and the high watermark",
        ("group", "topic", "partition"),
        lambda node: ((lag.group, lag.topic, lag.partition, lag.lag) for lag in node.lags),
    ),
    "group_deleted_records": (
        "records that were deleted before the group committed them, which the lag leaves out; absent if there are none",
        ("group", "topic", "partition"),
        lambda node: ((lag.group, lag.topic, lag.partition, lag.deleted) for lag in node.lags if lag.deleted),
    ),
    "group_waiting_records": (
        "the part of the lag that waits for a running archive's next file or a view's next refresh; absent if none",
        ("group", "topic", "partition"),
        lambda node: ((lag.group, lag.topic, lag.partition, lag.waiting) for lag in node.lags if lag.waiting),
    ),
    "queue_jobs": (
        "jobs in each state, of the queues that this node coordinates",
        ("queue", "state"),
        lambda node: ((each.name, state, count) for each in node.queues for state, count in each.jobs.items()),
    ),
    "queue_workers": ("workers", ("queue",), lambda node: ((each.name, each.workers) for each in node.queues)),
    "queue_outcomes_total": (
        "attempts that have ended in each way since this node took the queue over",
        ("queue", "outcome"),
        lambda node: ((each.name, outcome, count) for each in node.queues for outcome, count in each.outcomes.items()),
    ),
    "queue_lost_total": (
        "jobs whose records were deleted or unreadable",
        ("queue",),
        lambda node: ((each.name, each.lost) for each in node.queues),
    ),
    "queue_oldest_lease_seconds": (
        "for how long a worker has had the oldest leased job",
        ("queue",),
        lambda node: ((each.name, each.oldest_lease / 1000) for each in node.queues),
    ),
    "service_state": (
        "1 for the state of each service on this node",
        ("service", "state"),
        lambda node: ((each.name, each.shown_state, 1) for each in node.services),
    ),
    "service_restarts_total": (
        "restarts of a service on this node",
        ("service",),
        lambda node: ((each.name, each.restarts) for each in node.services),
    ),
    "service_last_success_timestamp_seconds": (
        "when the last successful run of a scheduled service ended",
        ("service",),
        lambda node: ((each.name, each.last_success / 1000) for each in node.services if each.last_success),
    ),
    "service_bridge_idle_seconds": (
        "seconds since a running bridge last moved a message, or else since it started",
        ("service", "bridge"),
        lambda node: (
            (each.name, bridge, (each.age if ago is None else ago) / 1000)
            for each in node.services
            for bridge, ago in each.bridges.items()
            if each.pid is not None
        ),
    ),
    "finding": (
        "1 for each problem",
        ("code", "subject"),
        lambda node: ((finding.code, finding.subject, 1) for finding in node.findings),
    ),
    "finding_unhealthy": (
        "1 for a problem that makes the cluster unhealthy, 0 for a warning",
        ("code", "subject"),
        lambda node: ((finding.code, finding.subject, finding.unhealthy) for finding in node.findings),
    ),
    "peer_linked": ("1 while the peer is linked", ("peer",), lambda node: node.peers.items()),
    "dropped_total": ("dropped replies, requests and clients", ("reason",), lambda node: sorted(node.counters.items())),
    "audit_events_total": (
        "refused keys, forbidden requests, changes",
        ("event",),
        lambda node: sorted(node.audit_events.items()),
    ),
    "user_rate_bytes": (
        "bytes a second that a user may write, and read",
        ("user",),
        lambda node: node.rates,
    ),
    "user_slowed_seconds_total": (
        "time for which a user was held back because of its rate",
        ("user", "direction"),
        lambda node: node.slowed,
    ),
}
"""Help text, labels and samples."""

PARTITION_METRICS: dict[str, tuple[str, str]] = {
    "log_start_offset": ("first offset in the log", "start"),
    "high_watermark": ("first offset that is not committed", "high_watermark"),
    "held_back_offsets": ("offsets that readers cannot have yet because of an open transaction", "held_back"),
    "log_end_offset": ("offset of the next record", "end"),
    "log_size_bytes": ("bytes on disk", "size"),
    "leader": ("1 if this node leads", "leads"),
    "in_sync_replicas": ("in-sync replicas if this node leads, else 0", "isr"),
    "under_replicated": ("1 if this node leads and replicas are out of sync", "under_replicated"),
    "records_in_total": ("records appended", "records_in"),
    "bytes_in_total": ("bytes of batches appended", "bytes_in"),
}
"""Help text and the field of `PartitionMetrics`."""


def collect(broker: Broker, sockets: ZmqListener, links: ZmqPeerTransport) -> NodeMetrics:
    """Takes a snapshot. Only the reactor's thread may call this."""
    partitions = [
        PartitionMetrics(
            partition.topic, number, partition.log.start_offset, partition.high_watermark,
            partition.log.end_offset, partition.log.stored_size,
            partition.ingest_meter.records, partition.ingest_meter.size,
            partition.leads, 0 if partition.leader is None else len(partition.leader.isr), partition.under_replicated,
            partition.high_watermark - partition.last_stable_offset,
        )
        for by_number in broker.partitions.values()
        for number, partition in by_number.items()
    ]  # fmt: skip
    metadata, own_findings = broker.metadata, broker.health.facts
    throttle = broker.authorizer.throttle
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
        allowance=broker.pauses.allowance,
        disk_free=own_findings.disk_free, disk_full_in=own_findings.disk_full_in,
        leaderless=sum(state.leader is None for topic in metadata.topics.values() for state in topic.partitions),
        nodes_down=sum(not metadata.is_up(node) for node in metadata.nodes),
        groups=groups, group_members=members, group_rebalances=rebalances,
        group_commits=broker.groups.commits, lags=tuple(broker.groups.lags()),
        findings=tuple(broker.health.findings()), can_lose=broker.health.tolerance().machines,
        limited_by=broker.health.tolerance().reason, waiting_for=broker.health.facts.waiting_for,
        rates=tuple((name, limits.user.rate) for name, limits in throttle.users.items()),
        slowed=tuple((name, direction, bucket.slowed_ms / 1000) for name, direction, bucket in throttle.buckets()),
        queues=tuple(own_findings.queues), transactions=len(own_findings.transactions),
        oldest_transaction=max((each.age for each in own_findings.transactions), default=0),
        services=tuple(broker.services.copies(include_output=False)),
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
    """The metric families, for prometheus-client. A name that ends in `_total` is a counter."""
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    def family(name: str, text: str, labels: tuple[str, ...], samples: Samples) -> Any:
        kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        made = kind(f"zbroker_{name}", text, labels=labels)
        for *values, number in samples:
            made.add_metric([str(value) for value in values], float(number))
        return made

    for name, (text, read) in NODE_METRICS.items():
        if (value := read(metrics)) is not None:
            yield family(name, text, (), [(value,)])
    for name, (text, labels, read_samples) in LABELLED_METRICS.items():
        yield family(name, text, labels, read_samples(metrics))
    for name, (text, field) in PARTITION_METRICS.items():
        samples = ((partition.topic, partition.number, getattr(partition, field)) for partition in metrics.partitions)
        yield family(f"partition_{name}", text, ("topic", "partition"), samples)

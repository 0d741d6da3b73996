"""The values that clients return: records, their metadata, and descriptions of topics, groups and the cluster.

All of them can be pickled and compared. Timestamps are milliseconds since the epoch, and sizes are bytes.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec

from zbroker.protocol.messages import ClusterEvent, TopicSchema

Headers = tuple[tuple[str, bytes | None], ...]

APP_NOTE = "stream app"
"""The note on the offsets that a stream app commits to its group. They show its lag, and the app never reads them."""


class TopicPartition(NamedTuple):
    """A partition of a topic; equal to the plain tuple `(topic, partition)`."""

    topic: str
    partition: int


class Record(msgspec.Struct, frozen=True, gc=False):
    """A record that a consumer has read.

    `key` and `value` are bytes or None, or the results of the deserializers. A `value` of None is a tombstone.
    `headers` is a tuple of (name, bytes or None) pairs, in order; names may repeat.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: Any
    value: Any
    headers: Headers


class RecordMetadata(msgspec.Struct, frozen=True, gc=False):
    """The place of a delivered record in the log.

    `offset` is -1 with `acks="none"`. `durability` is `"flushed"` (on disk, after fsync), `"written"` (in the
    operating system's cache) or `"none"` (given to the socket).
    """

    topic: str
    partition: int
    offset: int
    timestamp: int
    durability: str


class NodeDescription(msgspec.Struct, frozen=True):
    """A node of the cluster. Figures that come from the node itself are None if the node did not answer."""

    name: str
    host: str
    port: int
    """The base port for clients."""
    own: str | None = None
    """The `HOST:PORT` that the other nodes use, if it differs from the clients' address."""
    rack: str | None = None
    alive: bool = True
    """Whether the node is up, according to the controller."""
    voter: bool = False
    """Whether the node votes in elections of the controller."""
    drained: bool = False
    """Whether the node was drained, so that it leads only partitions that no other node can lead."""
    software: str | None = None
    uptime: float | None = None
    """Seconds since the node started."""
    clients: int | None = None
    partitions: int | None = None
    """How many partitions have a replica on the node."""
    leading: int | None = None
    """How many partitions the node leads."""
    under_replicated: int | None = None
    size: int | None = None
    """The size of all logs on the node, in bytes."""
    disk_full: bool | None = None
    disk_free: int | None = None
    """Free bytes on the node's disk."""
    disk_full_in: float | None = None
    """Seconds until the disk is full at the present rate; None if it is not filling up."""
    feature_level: int | None = None
    """The newest feature level that the node knows."""


class UnhealthyPartition(msgspec.Struct, frozen=True):
    """A partition that has a problem, or is being moved."""

    topic: str
    partition: int
    leader: str | None
    """None if the partition has no leader, and can be neither written nor read."""
    replicas: tuple[str, ...]
    missing: tuple[str, ...]
    """Replicas that are not in sync."""
    under_replicated: bool
    moving: bool
    """Whether the partition is moving. It keeps its old replicas until the new ones are in sync."""
    unclean: bool
    """Whether the leader came from an unclean election, so that committed records may be missing."""
    waiting_for: tuple[str, ...] = ()
    """While there is no leader: the nodes that must come back before one can be elected."""
    lost_disks: tuple[str, ...] = ()
    """While there is no leader: the nodes whose disk with the records has been replaced or wiped."""
    lost_from: int | None = None
    """Committed records from this offset on may be missing since an unclean election; None if none are."""


class Finding(msgspec.Struct, frozen=True):
    """A problem of the cluster that an operator should solve."""

    code: str
    """The kind of problem, such as `"node_down"`; `docs/monitoring.md` lists them."""
    subject: str
    """The node or topic with the problem; empty if it concerns the whole cluster."""
    sentence: str
    """What is wrong, and the consequences."""
    command: str
    """The command that solves the problem; empty if there is none."""
    unhealthy: bool
    """Whether something does not work, or the cluster survives fewer failures than it is configured for."""


class ClusterDescription(msgspec.Struct, frozen=True):
    """The cluster, as returned by `Admin.cluster()`."""

    id: str
    name: str
    controller: str | None
    version: int
    """The version of the metadata; a larger one is newer."""
    nodes: tuple[NodeDescription, ...]
    unhealthy: tuple[UnhealthyPartition, ...] = ()
    """Partitions that have a problem or are being moved, by topic and number."""
    findings: tuple[Finding, ...] = ()
    """The problems that the answering node knows of, the worst first."""
    can_lose: int | None = None
    """How many more machines can fail without harm, in the worst case."""
    limited_by: str = ""
    """Why the cluster could not survive one more failure."""
    topics: int = 0
    """The number of topics, without internal ones."""
    feature_level: int | None = None
    """The feature level that the cluster uses, which every node must support. None if no node answered."""
    origin: str = ""
    """The id of the original cluster, if this cluster was restored from a backup. Otherwise equal to `id`."""


class PartitionDescription(msgspec.Struct, frozen=True):
    """A partition. Figures that come from its leader are None if the leader did not answer."""

    partition: int
    leader: str | None
    epoch: int
    replicas: tuple[str, ...]
    """The nodes with a replica, the preferred leader first. While the partition moves, the old and the new ones."""
    isr: tuple[str, ...]
    """The in-sync replicas, which have all committed records."""
    start_offset: int | None = None
    end_offset: int | None = None
    """The log end offset, which the next record gets."""
    high_watermark: int | None = None
    """The first offset that is not committed yet. Consumers read up to here."""
    flushed_offset: int | None = None
    size: int | None = None
    """Bytes on disk."""
    segments: int | None = None
    records_rate: float | None = None
    """Records appended per second, over the last few seconds."""
    bytes_rate: float | None = None
    """Bytes appended per second, over the last few seconds."""
    damaged: tuple[tuple[int, int], ...] = ()
    """Offset ranges that cannot be read."""
    unclean: bool = False
    """Whether the leader came from an unclean election, so that committed records may be missing."""
    waiting_for: tuple[str, ...] = ()
    """While there is no leader: the nodes that must come back before one can be elected."""
    lost_disks: tuple[str, ...] = ()
    """While there is no leader: the nodes whose disk with the records has been replaced or wiped."""
    lost_from: int | None = None
    """Committed records from this offset on may be missing since an unclean election; None if none are."""
    held_back_at: int | None = None
    """The first offset of the oldest open transaction, where readers wait. None if no transaction is open."""

    @property
    def missing(self) -> tuple[str, ...]:
        """Replicas that are not in sync."""
        return tuple(node for node in self.replicas if node not in self.isr)


class TopicDescription(msgspec.Struct, frozen=True):
    """A topic, its settings as text (such as `"7d"`), and its partitions in order."""

    name: str
    id: str
    settings: dict[str, str | int]
    partitions: tuple[PartitionDescription, ...]
    restoring: bool = False
    """Whether a backup is being restored into the topic. Other clients cannot use it until that is done."""
    insync_later: int | None = None
    """The pending `min_insync`, which applies once every partition has that many replicas in sync, or None."""
    schema: TopicSchema | None = None
    """The schema's `text`, `encoding` and `mode`; None if the topic has none."""


class SchemaMisfit(msgspec.Struct, frozen=True):
    """A record that does not fit a schema. `field` is a path such as `oven.celsius`, or empty for the whole value."""

    partition: int
    offset: int
    field: str
    cause: str

    def __str__(self) -> str:
        field = f", field {self.field!r}" if self.field else ""
        return f"partition {self.partition}, offset {self.offset}{field}: {self.cause}"


class SchemaCheck(msgspec.Struct, frozen=True):
    """How many of a topic's recent records were `checked` against a schema, and how many do not fit."""

    topic: str
    checked: int
    misfits: int
    examples: tuple[SchemaMisfit, ...]
    """Up to three of the misfits."""

    def __str__(self) -> str:
        if not self.checked:
            return f"topic {self.topic} has no records to try"
        if not self.misfits:
            return f"the recent records of {self.topic} fit ({self.checked:,} tried)"
        verb = "does" if self.misfits == 1 else "do"
        examples = "; ".join(map(str, self.examples))
        return f"{self.misfits:,} of the last {self.checked:,} records of {self.topic} {verb} not fit: {examples}"


class GroupSummary(msgspec.Struct, frozen=True):
    """A consumer group, as returned by `Admin.groups`."""

    name: str
    state: str
    """`"empty"` (no members), `"stable"` (every member owns its target assignment) or `"assigning"` (a rebalance)."""
    members: int


class MemberDescription(msgspec.Struct, frozen=True):
    """A member of a group."""

    id: str
    instance: str | None
    """The name of a static member; None for others."""
    client: str
    """The member's `client_id`."""
    epoch: int
    state: str
    """`"stable"`, `"releasing"` (it must give up partitions), `"waiting"` (for partitions that others must give up), or
    `"away"` (a static member between two starts)."""
    topics: tuple[str, ...]
    """The topic names and patterns of the member's subscription."""
    assignment: tuple[TopicPartition, ...]
    """The partitions that the member owns now."""
    target: tuple[TopicPartition, ...]
    """The partitions that the member will own after the rebalance."""
    heard: float
    """Seconds since its last heartbeat."""


class GroupOffset(msgspec.Struct, frozen=True):
    """A group's committed offset in a partition, and its lag."""

    topic: str
    partition: int
    offset: int | None
    """The offset of the next record to process; None if nothing is committed."""
    high_watermark: int | None
    """The partition's high watermark; None if the leader did not answer."""
    lag: int | None
    """The high watermark minus the committed offset; None if one of them is not known."""
    member: str | None = None
    """The id of the member that owns the partition."""
    time: int | None = None
    """The time of the commit, in milliseconds since the epoch."""
    note: str = ""
    held_back_at: int | None = None
    """Where the partition's oldest open transaction begins; None if none is open."""


class GroupDescription(msgspec.Struct, frozen=True):
    """A consumer group, as returned by `Admin.describe_group`."""

    name: str
    coordinator: str
    """The node that coordinates the group."""
    state: str
    """`"empty"`, `"stable"` or `"assigning"`, as in `GroupSummary`."""
    epoch: int
    """The group epoch, which grows with each change of members, subscriptions or topics."""
    assignor: str
    rebalances: int
    """The number of rebalances since the present coordinator took over."""
    members: tuple[MemberDescription, ...]
    offsets: tuple[GroupOffset, ...]
    """All partitions with a committed offset or an owner, by topic and number."""

    @property
    def lag(self) -> int:
        """The total lag of the partitions whose lag is known."""
        return sum(one.lag or 0 for one in self.offsets)


class QueueDescription(msgspec.Struct, frozen=True):
    """A queue, its settings as text (such as `"30s"`), and how many of its jobs are in each state."""

    name: str
    topics: tuple[str, ...]
    settings: dict[str, str | int]
    coordinator: str
    """The node that hands out its jobs."""
    workers: int
    waiting: int
    """Jobs that no worker has taken yet. A new job with a delay counts here until a worker's request reaches it."""
    delayed: int
    """Jobs that wait for a delay to pass, or for an earlier job with the same key."""
    leased: int
    """Jobs that workers currently hold."""
    dead: int
    lost: int
    """Jobs whose records were deleted or damaged before they were finished."""
    incomplete: bool = False
    """Whether the counts may be too low, because a partition's leader did not answer."""


class JobDescription(msgspec.Struct, frozen=True):
    """An unfinished job, as returned by `Admin.jobs`."""

    topic: str
    partition: int
    offset: int
    state: str
    """`"delayed"`, `"leased"` or `"dead"`."""
    attempts: int
    due: int | None
    """When a delayed job may run, a lease expires, or a dead job is discarded.

    In milliseconds since the epoch, or None if unknown.
    """
    worker: str | None
    """The worker that has a leased job."""
    error: str
    """The error message of a dead job."""


class TransactionDescription(msgspec.Struct, frozen=True):
    """A transactional id and its current transaction. Times are in seconds."""

    name: str
    state: str
    """`"open"`, `"committing"`, `"aborting"`, or `"idle"` between two transactions."""
    age: float | None
    timeout: float
    last_outcome: str | None
    """`"committed"` or `"aborted"`."""
    producer_id: int
    producer_epoch: int
    partitions: tuple[TopicPartition, ...]
    """The partitions in the transaction. In `Admin.transactions()`, this and `groups` are empty."""
    groups: tuple[str, ...]


class ProducerDescription(msgspec.Struct, frozen=True):
    """A producer that a partition remembers, as returned by `Admin.producers`."""

    producer_id: int
    producer_epoch: int
    last_sequence: int | None
    last_time: int | None
    """When its last batch was appended, in milliseconds since the epoch."""
    open_from: int | None
    """The first offset of its open transaction."""


class ServiceDescription(msgspec.Struct, frozen=True):
    """One copy of a service, as returned by `Admin.services`. Durations are in seconds."""

    name: str
    node: str
    state: str
    """`running`, `waiting`, `restarting`, `failing`, `scheduled` or `standby`; `unknown` if the node did not answer."""
    pid: int | None = None
    age: float | None = None
    """The time since its process started or ended."""
    restarts: int | None = None
    last_exit: str = ""
    """A description of how the process last exited by itself."""
    last_status: int | None = None
    """The exit status of that process, negative for a signal."""
    last_exit_ago: float | None = None
    one_of: bool = False
    schedule: str = ""
    next_run: int | None = None
    """The time of the next scheduled run, in milliseconds since the epoch like `last_success`."""
    last_success: int | None = None
    bridges: dict[str, float | None] = {}
    """For each bridge in the service, the time since it last moved a message; None if it has moved none."""
    output: tuple[str, ...] = ()
    """From `describe_service`: the last lines of its output, with control characters escaped."""
    waiting: dict[str, float] = {}
    """For each bridge that cannot use its source or its sink, the time for which it has tried."""
    waiting_causes: dict[str, str] = {}
    """Why each of those bridges waits, for people."""


class ClusterOverview(msgspec.Struct, frozen=True):
    """The whole cluster, as returned by `Admin.overview` and `Admin.watch`."""

    cluster: ClusterDescription
    topics: tuple[TopicDescription, ...]
    """All topics, including internal topics, sorted by name."""
    user: str = ""
    """The client's user; empty in a cluster without keys."""
    settings: dict[str, str] = {}
    """The `cluster:` settings of the node that answered. Only from `overview`, and only for administrators."""
    events: tuple[ClusterEvent, ...] = ()
    """From `watch`: the events since the previous overview, the oldest first."""
    groups: tuple[GroupDescription, ...] = ()
    """All consumer groups, sorted by name. Only from `overview(groups=True)`."""
    groups_missing: bool = False
    """Whether groups may be missing, because a coordinator did not answer."""


class OffsetChange(msgspec.Struct, frozen=True):
    """The change of a group's committed offset in a partition. None means that no offset is committed."""

    topic: str
    partition: int
    before: int | None
    after: int | None

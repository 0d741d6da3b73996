"""The values that clients return: records, their metadata, and descriptions of topics, groups and the cluster.

All of them can be pickled and compared. Timestamps are milliseconds since the epoch, and sizes are bytes.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any, NamedTuple

import msgspec

from zbroker.client.value_type import HasValues, Value
from zbroker.protocol.messages import ClusterEvent, TopicSchema, ViewOutline
from zbroker.shared.lag import BY_HAND_NOTE

Headers = tuple[tuple[str, bytes | None], ...]

APP_NOTE = "stream app"
"""The note on the offsets that a stream app commits to its group. They show its lag, and the app never reads them."""
APP_NOTES = (APP_NOTE, BY_HAND_NOTE)


class TopicPartition(NamedTuple):
    """A partition of a topic; equal to the plain tuple `(topic, partition)`."""

    topic: str
    partition: int


class Record(msgspec.Struct, HasValues[Value], frozen=True, gc=False, omit_defaults=True):
    """A record that a consumer has read.

    `key` and `value` are bytes or None, or the results of the deserializers. A `value` of None is a tombstone.
    `headers` is a tuple of (name, bytes or None) pairs, in order; names may repeat. `arrival` is when the partition's
    leader got the record, by the leader's clock. It has no part in comparisons, so a record that a test builds without
    it equals the record that was read.

    In annotations, `Record[Ride]` is a record whose value is a `Ride`, and a bare `Record` has a value of any type.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: Any
    value: Value
    headers: Headers
    arrival: int | None = None

    def __eq__(self, other: object) -> bool:
        return _compared(self) == _compared(other) if type(other) is type(self) else NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(_compared(self))

    def __repr__(self) -> str:
        fields = (f"{name}={value!r}" for name, value in zip(_COMPARED_FIELDS, _compared(self), strict=True))
        return f"{type(self).__name__}({', '.join(fields)})"


_COMPARED_FIELDS = tuple(name for name in Record.__struct_fields__ if name != "arrival")
_compared = attrgetter(*_COMPARED_FIELDS)


class RecordMetadata(msgspec.Struct, frozen=True, gc=False):
    """The position in the log at which a delivered record is stored.

    `offset` is -1 with `acks="none"`. `durability` is `"flushed"` (on disk, after fsync), `"written"` (in the
    operating system's cache) or `"none"` (given to the socket). With an outbox it is `"outbox"` (on the device's
    disk), and `partition` and `offset` are -1.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int
    durability: str


class NodeDescription(msgspec.Struct, frozen=True):
    """A node of the cluster. If the node did not answer, fields that only the node knows are None."""

    name: str
    host: str
    port: int
    """The base port for clients."""
    own: str | None = None
    """The `HOST:PORT` at which other nodes reach this node, if it differs from the address for clients."""
    rack: str | None = None
    alive: bool = True
    """Whether the node is up, according to the controller."""
    voter: bool = False
    """Whether the node votes in elections of the controller."""
    drained: bool = False
    """Whether the node was drained. A drained node leads only partitions that no other node can lead."""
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
    """The newest feature level that the node supports."""
    leaving: bool = False
    """Whether the node is being removed from the cluster."""


class NodeShare(msgspec.Struct, frozen=True):
    """What a node keeps, including internal topics."""

    partitions: int = 0
    leaders: int = 0
    """Of how many partitions the node is the preferred leader."""
    size: int = 0
    """The size of the partitions, in bytes."""


class MovePlan(msgspec.Struct, frozen=True):
    """The plan of `Admin.rebalance` or `Admin.remove_node`."""

    partitions: int
    """How many partitions get other replicas or another preferred leader."""
    size: int
    """The bytes to copy."""
    before: dict[str, NodeShare]
    """Each node's share without this plan. Moves that are running count as finished."""
    after: dict[str, NodeShare]
    voters: tuple[str, ...]
    """The voters afterwards."""
    services: tuple[str, ...] = ()
    """The services that only the removed node has."""
    mqtt_addresses: tuple[str, ...] | None = ()
    """The MQTT addresses that only the removed node has; None if it died before the answering node started."""
    short_of_space: tuple[str, ...] = ()
    """The nodes that a rebalance gives less than their share, because their disks lack the space."""


class MoveProgress(msgspec.Struct, frozen=True):
    """What is left of all moves and removals, as returned by `Admin.moves`."""

    partitions: int
    """How many partitions are moving."""
    bytes_left: int
    """The bytes still to copy, as far as the nodes have answered."""
    nodes: tuple[str, ...]
    """All nodes of the cluster, including the nodes that are being removed."""
    leaving: tuple[str, ...]
    """The nodes that are being removed."""
    waiting_for: dict[str, str]
    """The nodes that hold up a move, each with the reason: `is down`, `has a full disk` or `has damaged records`."""

    @property
    def is_done(self) -> bool:
        """Whether no partition is moving, and no node is being removed."""
        return not self.partitions and not self.leaving


class UnhealthyPartition(msgspec.Struct, frozen=True):
    """A partition that has a problem, or is being moved."""

    topic: str
    partition: int
    leader: str | None
    """The leader's name, or None if there is no leader. A partition without a leader cannot be written or read."""
    replicas: tuple[str, ...]
    missing: tuple[str, ...]
    """Replicas that are not in sync."""
    under_replicated: bool
    moving: bool
    """Whether the partition is moving. It keeps its old replicas until the new replicas are in sync."""
    unclean: bool
    """Whether the leader was chosen in an unclean election. If True, committed records may be missing."""
    waiting_for: tuple[str, ...] = ()
    """The nodes that must come back before a leader can be elected. Empty if the partition has a leader."""
    lost_disks: tuple[str, ...] = ()
    """The nodes that lost the partition's records with a replaced or wiped disk. Empty if there is a leader."""
    lost_from: int | None = None
    """The first offset at which an unclean election may have lost committed records. None if no records were lost."""


class Finding(msgspec.Struct, frozen=True):
    """A problem of the cluster that an operator should solve."""

    code: str
    """The kind of problem, such as `"node_down"`; `docs/reference/monitoring.md` lists all codes."""
    subject: str
    """The node or topic with the problem; empty if it concerns the whole cluster."""
    sentence: str
    """A message that describes the problem and its consequences. Its wording may change in any version."""
    command: str
    """The command that solves the problem; empty if there is none."""
    unhealthy: bool
    """True if something does not work, or if the cluster tolerates fewer failures than it is configured for."""
    count: int = 0
    """For `queue_dead_jobs` and `queue_lost_jobs`, the number of those jobs.

    This attribute and the following ones have their defaults if the finding has come from or through a node of 0.28.
    """
    key: str = ""
    """For `app_failing` and `bridge_failing`, the latest key whose records are set aside, if only a few keys fail."""
    missing_topic: str = ""
    """For `view_failing`, the topic that the view needs and that does not exist."""
    lacks_worker: bool = False
    """For `view_failing`, whether the view's worker is dead or hangs. Otherwise the worker has reported an error."""


class ClusterDescription(msgspec.Struct, frozen=True):
    """The cluster, as returned by `Admin.cluster()`."""

    id: str
    name: str
    controller: str | None
    version: int
    """The version of the metadata; a higher version is newer."""
    nodes: tuple[NodeDescription, ...]
    unhealthy: tuple[UnhealthyPartition, ...] = ()
    """Partitions that have a problem or are being moved, sorted by topic and partition number."""
    findings: tuple[Finding, ...] = ()
    """The problems known to the node that answered, sorted with the most serious problem first."""
    can_lose: int | None = None
    """How many more machines can fail, in the worst case, while the cluster continues to work.

    The cluster works while a majority of the voters is up and each partition has `min_insync` in-sync replicas.
    """
    limited_by: str = ""
    """The reason why `can_lose` is not higher."""
    topics: int = 0
    """The number of topics, excluding internal topics."""
    feature_level: int | None = None
    """The feature level that the cluster uses. Every node must support this level. None if no node answered."""
    origin: str = ""
    """The id of the original cluster, if this cluster was restored from a backup. Otherwise equal to `id`."""
    has_unhealthy_finding: bool = False
    """Whether a finding is unhealthy. Every user is told this, although only administrators get the `findings`."""
    rack_losses: tuple[tuple[str, str], ...] = ()
    """Each rack's name, and why the cluster would not survive its loss now. The reason is empty if it would survive.

    Only administrators are told this, and only if the nodes are not all in one rack.
    """


class PartitionDescription(msgspec.Struct, frozen=True):
    """A partition. If its leader did not answer, the fields that the leader reports are None."""

    partition: int
    leader: str | None
    epoch: int
    replicas: tuple[str, ...]
    """The nodes that have a replica, with the preferred leader first.

    While the partition is being moved, this includes both the old and the new nodes.
    """
    isr: tuple[str, ...]
    """The in-sync replicas, which have all committed records."""
    start_offset: int | None = None
    end_offset: int | None = None
    """The log end offset: the offset that the next record will get."""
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
    """Whether the leader was chosen in an unclean election. If True, committed records may be missing."""
    waiting_for: tuple[str, ...] = ()
    """The nodes that must come back before a leader can be elected. Empty if the partition has a leader."""
    lost_disks: tuple[str, ...] = ()
    """The nodes that lost the partition's records with a replaced or wiped disk. Empty if there is a leader."""
    lost_from: int | None = None
    """The first offset at which an unclean election may have lost committed records. None if no records were lost."""
    held_back_at: int | None = None
    """The first offset of the oldest open transaction, or None if none is open. Readers wait at this offset."""
    target: tuple[str, ...] = ()
    """The replicas that the partition has after its move. Empty unless the partition is moving."""
    is_emptied: bool = False
    """Whether `zbroker app run --afresh` has deleted the records before `start_offset`, so no reader lacks them."""
    unpacked_size: int | None = None
    """The bytes that the partition would take if no segment were packed. `retention_size` counts these bytes."""
    erased_below: int = 0
    """The offset below which records may be erased. Numbers that come from offsets still include such records."""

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
    """Whether a backup is being restored into the topic. Other clients cannot use the topic during the restore."""
    insync_later: int | None = None
    """The future value of `min_insync`, or None if no change is pending.

    The value takes effect as soon as every partition has at least `insync_later` in-sync replicas.
    """
    schema: TopicSchema | None = None
    """The schema's `text`, `encoding` and `mode`; None if the topic has no schema. May be a `ProtobufSchema`."""
    erasures: int = 0
    """How many erasures the topic has had. A view also makes one to remove earlier versions of its rows."""
    erasing: tuple[str, ...] = ()
    """The nodes that may still have erased records on their disks."""
    view: ViewOutline | None = None
    """The `inputs` and `columns` of the view that writes the topic; None for any other topic."""

    @property
    def counts_erased(self) -> bool:
        """Whether the topic's offsets may include erased records."""
        return any((part.start_offset or 0) < part.erased_below for part in self.partitions)

    @property
    def has_gaps(self) -> bool:
        """Whether the topic may have fewer records than offsets, because of compaction or an erasure."""
        return self.counts_erased or "compact" in str(self.settings.get("cleanup"))


class SchemaMisfit(msgspec.Struct, frozen=True):
    """A record that does not fit a schema.

    `field` is the path of the invalid field, such as `oven.celsius`. It is empty if the value as a whole is invalid.
    `key` is the start of the record's key, as text.
    """

    partition: int
    offset: int
    field: str
    cause: str
    key: str | None = None

    def __str__(self) -> str:
        field = f", field {self.field!r}" if self.field else ""
        key = "" if self.key is None else f"key '{self.key}', "
        return f"{key}partition {self.partition}, offset {self.offset}{field}: {self.cause}"


class SchemaCheck(msgspec.Struct, frozen=True):
    """The result of checking a topic's recent records against a schema.

    `checked` is the number of checked records, and `misfits` is the number of records that do not fit the schema.
    """

    topic: str
    checked: int
    misfits: int
    examples: tuple[SchemaMisfit, ...]
    """Up to three of the records that do not fit the schema. They are old misfits only if there are no others."""
    old_misfits: int = 0
    """How many of the misfits do not fit the topic's present schema either."""

    @property
    def new_misfits(self) -> int:
        """The number of misfits that are a reason to refuse the schema."""
        return self.misfits - self.old_misfits

    def __str__(self) -> str:
        if not self.checked:
            return f"topic {self.topic} has no records to try"
        if not self.misfits:
            return f"the recent records of {self.topic} fit ({self.checked:,} tried)"
        verb = "does" if self.misfits == 1 else "do"
        examples = "; ".join(map(str, self.examples))
        old = f" ({self.old_misfits:,} did not fit the previous schema either)" if self.old_misfits else ""
        return f"{self.misfits:,} of the last {self.checked:,} records of {self.topic} {verb} not fit{old}: {examples}"


class GroupSummary(msgspec.Struct, frozen=True):
    """A consumer group, as returned by `Admin.groups`."""

    name: str
    state: str
    """`"empty"` (no members), `"stable"` (every member has its partitions) or `"assigning"` (during a rebalance)."""
    members: int


class MemberDescription(msgspec.Struct, frozen=True):
    """A member of a group."""

    id: str
    instance: str | None
    """The member's `instance` name. None if the member is not a static member."""
    client: str
    """The member's `client_id`."""
    epoch: int
    state: str
    """The member's state: `"stable"`, `"releasing"`, `"waiting"` or `"away"`.

    `"releasing"` means that the member must give up partitions. `"waiting"` means that the member waits for other
    members to give up partitions. `"away"` means that a static member has stopped and has not restarted yet.
    """
    topics: tuple[str, ...]
    """The topic names and patterns of the member's subscription."""
    assignment: tuple[TopicPartition, ...]
    """The partitions that the member owns now."""
    target: tuple[TopicPartition, ...]
    """The partitions that the member will own after the rebalance."""
    heard: float
    """Seconds since the member's last heartbeat."""


class GroupOffset(msgspec.Struct, frozen=True):
    """A group's committed offset in a partition, and its lag."""

    topic: str
    partition: int
    offset: int | None
    """The offset of the next record to process; None if nothing is committed."""
    high_watermark: int | None
    """The partition's high watermark; None if the leader did not answer."""
    lag: int | None
    """The high watermark minus the committed offset, or minus the start of an added partition; None if unknown."""
    member: str | None = None
    """The id of the member that owns the partition."""
    time: int | None = None
    """The time of the commit, in milliseconds since the epoch."""
    note: str = ""
    held_back_at: int | None = None
    """The first offset of the partition's oldest open transaction. None if no transaction is open."""
    deleted: int = 0
    """The number of records that were deleted before the group committed them. `lag` does not count them."""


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
    """The number of rebalances since the current coordinator took over the group."""
    members: tuple[MemberDescription, ...]
    offsets: tuple[GroupOffset, ...]
    """All partitions with a committed offset or an owner, sorted by topic and partition number."""
    hides_offsets: bool = False
    """Whether the group also has offsets in topics that the user may not read."""

    @property
    def lag(self) -> int:
        """The total lag of the partitions whose lag is known."""
        return sum(one.lag or 0 for one in self.offsets)

    @property
    def deleted(self) -> int:
        """The number of records, in all partitions, that were deleted before the group committed them."""
        return sum(one.deleted for one in self.offsets)


class QueueDescription(msgspec.Struct, frozen=True):
    """A queue, its settings as text (such as `"30s"`), and how many of its jobs are in each state."""

    name: str
    topics: tuple[str, ...]
    settings: dict[str, str | int]
    coordinator: str
    """The node that assigns the queue's jobs to workers."""
    workers: int
    waiting: int
    """The number of jobs that no worker has taken yet.

    A new job with a delay is counted as waiting until the queue has read it, and as delayed after that. The queue reads
    new jobs when workers ask for jobs.
    """
    delayed: int
    """The number of jobs that wait for a delay to pass, or for an earlier job with the same key."""
    leased: int
    """The number of jobs that workers currently hold."""
    dead: int
    lost: int
    """The number of jobs whose records were deleted or damaged before the jobs were finished."""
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
    """The time of the job's next change of state, in milliseconds since the epoch. None if the time is unknown.

    At this time a delayed job may run, a leased job's lease expires, or a dead job is discarded.
    """
    worker: str | None
    """The worker that holds the job, if the job is leased."""
    error: str
    """The error message of a dead job."""
    record: Record | None = None
    """The queue's own copy of the job's record, which the topic may no longer have. None if the queue has no copy."""


class TransactionDescription(msgspec.Struct, frozen=True):
    """A transactional id and its current transaction. Times are in seconds."""

    name: str
    state: str
    """`"open"`, `"committing"`, `"aborting"`, or `"idle"` between two transactions."""
    age: float | None
    timeout: float
    last_outcome: str | None
    """The outcome of the last finished transaction: `"committed"` or `"aborted"`."""
    producer_id: int
    producer_epoch: int
    partitions: tuple[TopicPartition, ...]
    """The partitions in the transaction. `Admin.transactions()` leaves `partitions` and `groups` empty."""
    groups: tuple[str, ...]


class ProducerDescription(msgspec.Struct, frozen=True):
    """A producer that a partition keeps track of, as returned by `Admin.producers`."""

    producer_id: int
    producer_epoch: int
    last_sequence: int | None
    last_time: int | None
    """The time when the producer's last batch was appended, in milliseconds since the epoch."""
    open_from: int | None
    """The first offset of the producer's open transaction."""


class ServiceDescription(msgspec.Struct, frozen=True):
    """A service on one node, as returned by `Admin.services`. Durations are in seconds."""

    name: str
    node: str
    state: str
    """`running`, `waiting`, `restarting`, `failing`, `scheduled`, `standby`, `stopping` or `stopped`.

    It is `unknown` if the node did not answer.
    """
    pid: int | None = None
    age: float | None = None
    """The time since the service's process started or ended."""
    restarts: int | None = None
    last_exit: str = ""
    """A description of the process's last exit. Exits are ignored if the node itself asked the process to stop."""
    last_status: int | None = None
    """The exit status that belongs to `last_exit`. It is negative if a signal ended the process."""
    last_exit_ago: float | None = None
    one_of: bool = False
    schedule: str = ""
    next_run: int | None = None
    """The time of the next scheduled run, in milliseconds since the epoch. `last_success` has the same unit."""
    last_success: int | None = None
    bridges: dict[str, float | None] = {}
    """The time since each of the service's bridges last transferred a message.

    The time is None for a bridge that has not transferred any message yet.
    """
    output: tuple[str, ...] = ()
    """The last lines of the service's output, with control characters escaped. Only `describe_service` sets this."""
    waiting: dict[str, float] = {}
    """How long each bridge has been retrying because it cannot use its source or its sink. Lists only these bridges."""
    waiting_causes: dict[str, str] = {}
    """A human-readable reason for each bridge in `waiting`."""
    waiting_reasons: dict[str, str] = {}
    """The same reasons in the words of a finding, without the errors' own texts."""
    groups: dict[str, str] = {}
    """The group of each bridge that reads in a group."""
    reads: dict[str, str] = {}
    """The topic or pattern that each running bridge reads in this cluster."""
    writes: dict[str, str] = {}
    """The topic that each running bridge writes in this cluster."""


class ClusterOverview(msgspec.Struct, frozen=True):
    """The whole cluster, as returned by `Admin.overview` and `Admin.watch`."""

    cluster: ClusterDescription
    topics: tuple[TopicDescription, ...]
    """All topics, including internal topics, sorted by name."""
    user: str = ""
    """The client's user; empty in a cluster without keys."""
    settings: dict[str, str] = {}
    """The `cluster:` settings of the node that answered. Only `overview` sets this, and only for administrators."""
    events: tuple[ClusterEvent, ...] = ()
    """The events since the previous overview, oldest first. Only `watch` sets this."""
    groups: tuple[GroupDescription, ...] = ()
    """All consumer groups, sorted by name. Only `overview(groups=True)` sets this."""
    groups_missing: bool = False
    """Whether groups may be missing, because a coordinator did not answer."""
    moves: MoveProgress | None = None
    """What is left of all moves and removals. Only `overview` sets this."""


class OffsetChange(msgspec.Struct, frozen=True):
    """The change of a group's committed offset in a partition. None means that no offset is committed."""

    topic: str
    partition: int
    before: int | None
    after: int | None

"""Feature levels: what the nodes of a cluster may write and send, so that nodes of several versions can run together.

A new cluster begins at the level of its first controller, or of an older node that this controller has heard. An
upgrade does not change the level. It rises with `FinishUpgrade`, and only if every node knows it. Until then nothing of
a higher level is stored or sent, so that the upgrade can be undone.

*To add a request, a record, a message between nodes or a field of one*: give it a row in `ADDED`, with a level above
that of the last release. A field needs a default that means what the older version did. What nodes decide by
themselves has to look at `ClusterState.feature_level` first.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Annotated, Any, get_args, get_origin

import msgspec

BASE_LEVEL = 2
"""What every release knows."""

MIN_LEVEL = 16
"""The level of version 0.25. Peers that know less are refused, and a controller first raises a lower cluster to it."""

QUEUES_LEVEL = 4
QUEUE_CHANGES_LEVEL = 6
"""From this level on, `__queues` may have records of the kinds `discard` and `leases`."""
BUNDLES_LEVEL = 7
LAZY_FILES_LEVEL = 7
"""From this level on, a partition gets its files at its first write, and a data folder has an `inventory`."""
SERVICES_LEVEL = 7
"""Nodes of this level report their services. Reports are not stored, so the cluster's level need not be raised."""
SERVICE_OUTCOMES_LEVEL = 8
"""Nodes of this level also report where services have failed."""
JOURNAL_LEVEL = 9
"""From this level on, a data folder may have a journal."""
REMOVED_TIMES_LEVEL = 10
"""From this level on, a log's checkpoint has the newest timestamp of its removed records."""
RESERVED_PRODUCER_LEVEL = 11
"""From this level on, the MQTT server reserves its producer id."""
FLEET_USERS_LEVEL = 11
"""From this level on, a user's name may have `@`, and its rights for MQTT `%u` and `%c`."""
LINKS_LEVEL = 12
"""From this level on, nodes tell each other about slow links and disks, and more replicas are eligible as leaders."""
BACKUP_CUTS_LEVEL = 13
"""From this level on, coordinators pause commits for a backup. Only `FinishUpgrade` raises a cluster to this level."""
PACKS_LEVEL = 14
"""From this level on, nodes pack their sealed segments. Only `FinishUpgrade` raises a cluster to this level."""
PURGE_LEVEL = 15
"""From this level on, a queue can be purged. Only `FinishUpgrade` raises a cluster to this level."""
SHARED_DAMAGE_LEVEL = 16
"""From this level on, a follower may share its leader's damage. Only `FinishUpgrade` raises a cluster to this level."""
KEEP_LEVEL = 17
"""From this level on, a topic's replicas may follow the cluster. Only `FinishUpgrade` raises a cluster to it."""

ADDED: dict[str, int] = {
    "User.rate": 3,
    "AlterUsers.with_rates": 3,
    "AlterTopic.kafka_configs": 3,
    "CreateTopic.kafka_configs": 3,
    "KafkaConfigsChanged": 3,
    "TopicState.kafka_configs": 3,
    "DeclareQueue": 4,
    "DeleteQueue": 4,
    "Failure.suspect": 4,  # needs no higher level: an older coordinator ignores it, and reads what a newer one stores
    "FloorsWanted": 4,
    "QueueDeclared": 4,
    "QueueDeleted": 4,
    "QueueFloors": 4,
    "QueueRead": 4,
    "QueueReadReply": 4,
    "QueueState": 4,
    "SnapshotState.queues": 4,
    "FindCoordinator.transactional_id": 5,
    "InitProducerId.transactional_id": 5,
    "PendingRecord": 5,
    "ClassicGeneration": 5,
    "GroupValue.classic_generation": 5,
    "AskCoordinator": 5,
    "CoordinatorAnswer": 5,
    "MarkersWritten": 5,
    "WriteMarkers": 5,
    "ExpiredRecord": 6,
    "ChangeIsr.verified": 6,
    "FinishUpgrade": 6,
    "IsrConfirmed.verified": 6,
    "LeaderChanged.unverified": 6,
    "LogCondition": 6,
    "LogEndReported.is_damaged": 6,
    "LogEndReported.newest_epoch": 6,
    "PartitionState.unverified": 6,
    "PartitionState.unverified_epoch": 6,
    "ReplicaLogEnd.is_damaged": 6,
    "ReplicaLogEnd.newest_epoch": 6,
    "ReportLogEnds.conditions": 6,
    "UncleanLeaderElected.unverified": 6,
    "Ancestor": 6,
    "CreateTopic.ancestors": 6,
    "TopicCreated.ancestors": 6,
    "TopicState.ancestors": 6,
    "SnapshotState.origin": 6,
    "DeclareQueue.removed_topics": 6,
    "QueueState.removals": 6,
    "JobListing.discarded": 6,
    "ForwardedRequest.spares_reserve": 6,
    "Bundle": 7,
    "BundleReply": 7,
    "AlterTopic.remove_schema": 7,
    "AlterTopic.schema": 7,
    "Produce.replaces": 7,
    "SchemaChanged": 7,
    "TopicSchema": 7,
    "TopicState.schema": 7,
    "DeclaredService": 7,
    "ServiceGrant": 7,
    "ServiceReport": 7,
    "ServiceReport.outcomes": 8,
    "ServiceReport.contents": 8,
    "ServiceReport.outdated": 8,
    "ServiceStopped": 8,
    "SnapshotState.stopped_services": 8,
    "StartService": 8,
    "StopService": 8,
    "AppendEntries.removed_until": REMOVED_TIMES_LEVEL,
    "OffsetValue.first_added": 10,
    "OffsetValue.waits_until": 10,
    "AlterUsers.with_mqtt": 10,
    "User.password_hash": 10,
    "User.publish": 10,
    "User.subscribe": 10,
    "ClassicGeneration.protocol_type": 11,
    "ProducerIdReserved": RESERVED_PRODUCER_LEVEL,
    "ReserveProducerId": RESERVED_PRODUCER_LEVEL,
    "SnapshotState.reserved_producer_id": RESERVED_PRODUCER_LEVEL,
    "AlterTopic.protobuf": 11,
    "ProtobufSchema": 11,
    "SchemaChanged.protobuf": 11,
    "TopicState.protobuf": 11,
    "Handshake.speeds": LINKS_LEVEL,
    "LinkProbe": LINKS_LEVEL,
    "LinkProbeReply": LINKS_LEVEL,
    "CancelMoves": LINKS_LEVEL,
    "Move": LINKS_LEVEL,
    "NodeLeaving": LINKS_LEVEL,
    "SnapshotState.leaving": LINKS_LEVEL,
    "StartMoves": LINKS_LEVEL,
    "NodeSlowed": LINKS_LEVEL,
    "ProbeTime": LINKS_LEVEL,
    "SnapshotState.slow_nodes": LINKS_LEVEL,
    "SnapshotState.slow_nodes=disk": LINKS_LEVEL,
    "SnapshotState.slow_nodes=link": LINKS_LEVEL,
    "Speeds": LINKS_LEVEL,
    "ChangeIsr.ineligible": LINKS_LEVEL,
    "PauseCommits": BACKUP_CUTS_LEVEL,
    "AppendEntriesReply.is_packing": PACKS_LEVEL,
    "AppendEntries.damaged": SHARED_DAMAGE_LEVEL,
    "AppendEntries.may_skip": SHARED_DAMAGE_LEVEL,
    "PurgeQueue": PURGE_LEVEL,
    "DiskReport": KEEP_LEVEL,
    "Handshake.disk": KEEP_LEVEL,
    "TopicAltered.chosen": KEEP_LEVEL,
    "TopicCreated.automatic": KEEP_LEVEL,
    "TopicState.automatic": KEEP_LEVEL,
    "OffsetValue.first_run_time": KEEP_LEVEL,
    "GroupFloorsRequest": KEEP_LEVEL,  # not stored, so it goes to any node that knows the level
    "GroupFloorsReply": KEEP_LEVEL,
}
"""The level of everything that was added since: of a struct by its name, and of a field as `Struct.field`."""

FEATURE_LEVEL = max(ADDED.values())
"""The newest feature level that this version understands."""


class LevelNeeded(Exception):
    """A request has turned out to need a higher feature level than the cluster has. Nothing was changed."""

    def __init__(self, level: int) -> None:
        super().__init__(level)
        self.level = level


def level_of(value: object) -> int:
    """Returns the feature level that a value needs, with all that is inside it; 0 if it has nothing of `ADDED`.

    A struct whose older fields take new values says so in its property `level_of_values`.
    """
    inner: Iterable[object] = ()
    level = 0
    if isinstance(value, msgspec.Struct):
        names, fields = _layout(type(value))
        if names is not None and names.isdisjoint(ADDED):  # nodes ask this of every message
            return 0
        inner = msgspec.structs.astuple(value)
        level = max(ADDED.get(type(value).__name__, 0), getattr(value, "level_of_values", 0))
        for (name, default), found in zip(fields, inner, strict=True):
            if ADDED.get(name, 0) > level and found != default:
                level = ADDED[name]
    elif isinstance(value, dict):
        inner = value.values()
    elif isinstance(value, list | tuple):
        inner = value
    else:
        return 0
    return max((level, *map(level_of, inner)))


@cache
def _layout(struct: type[msgspec.Struct]) -> tuple[frozenset[str] | None, list[tuple[str, object]]]:
    """The names of all that can be inside a struct (None if that is anything), and its fields with their defaults."""
    names: set[str] = set()
    kinds: list[object] = [struct]
    while kinds:
        kind = kinds.pop()
        if not (isinstance(kind, type) and issubclass(kind, msgspec.Struct)):
            names.add("*" if kind in (Any, object, dict, list, tuple) else "")
            kinds += get_args(kind)[: 1 if get_origin(kind) is Annotated else None]
        elif kind.__name__ not in names:
            inside = msgspec.structs.fields(kind)
            names |= {kind.__name__, *(f"{kind.__name__}.{field.name}" for field in inside)}
            kinds += [field.type for field in inside]
    fields = [(f"{struct.__name__}.{field.name}", _default(field)) for field in msgspec.structs.fields(struct)]
    return None if "*" in names else frozenset(names), fields


def _default(field: msgspec.structs.FieldInfo) -> object:
    return field.default_factory() if callable(field.default_factory) else field.default

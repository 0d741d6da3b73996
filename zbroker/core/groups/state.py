"""Builds the consumer groups of one partition of `__groups` from its records: their members and committed offsets.

Every replica of the partition builds this state, so that it can take over as the coordinator. Only `apply` changes it,
and uses no clock and no randomness, so the same records give the same state on every node. The topic is compacted, so a
replay may lack earlier records, and may meet a member before its group. Therefore each record is applied by itself, and
a group exists as long as it has a record of its own, a member, or a committed or pending offset.

A *position* is a committed offset with what was committed along with it. One such thing is `followed`. A bridge or an
app that keeps a *copy* of a topic's records elsewhere has to remove erased records from that copy too. In `followed` it
names the last erasure that it has carried out, or the `obstacle` that keeps it from doing so.

`apply` also keeps some indexes, which always agree with the records: `Group.owners` and `Group.instances` with the
members, `obstructed` with the positions, and each `Usage` with the groups of its kind.

============================== =====================================================================================
record                         what becomes true
============================== =====================================================================================
group, with a value            the group's epoch, its assignor, since when it is empty
group, without                 the group is gone, when neither members nor positions are left
member, with a value           what the member subscribed to, may read, and has to release; it owns both kinds
member, without                the member is out, and holds nothing
offset, with a value           the position
offset, without                no position
pending, with or without       a producer's transaction has a position in the partition, or has none
expired, with or without       the group's offset in the partition has expired, or that is forgotten
============================== =====================================================================================
"""

from __future__ import annotations

from typing import TypeVar

import msgspec

from zbroker.core.groups.records import (
    ExpiredRecord,
    GroupRecord,
    GroupValue,
    MemberRecord,
    MemberValue,
    OffsetKey,
    OffsetRecord,
    OffsetValue,
    PendingRecord,
    PendingValue,
    Record,
)
from zbroker.protocol.messages import ClassicGeneration
from zbroker.shared.lag import LOAD_PREFIX
from zbroker.shared.topics import TopicIdPartition

K = TypeVar("K")
J = TypeVar("J")
V = TypeVar("V")


ENTRY_BYTES, NAME_BYTES = 200, 60
"""About the memory of a member or a position without its texts, and of each name in a subscription."""


class Member(msgspec.Struct):
    """A member as it is known.

    Attributes:
        value: its record.
        assigned: what it may read, with the epoch at which each was given.
        releasing: what it has to give back, with the epochs at which each was given and revoked.
    """

    id: str
    value: MemberValue
    assigned: dict[TopicIdPartition, int]
    releasing: dict[TopicIdPartition, tuple[int, int]]

    @property
    def epoch(self) -> int:
        """The group's epoch at which its partitions last changed."""
        return self.value.epoch


class Group(msgspec.Struct):
    """One group.

    Attributes:
        has_record: there is a record of the group itself.
        epoch, assignor, empty_since, classic_generation: as in its record.
        members: by id.
        instances: ids of static members, by the name of the instance.
        owners: the member that holds each partition, without released ones.
        offsets: positions, by topic id and partition.
        pending: positions in transactions, by partition and producer id.
    """

    name: str
    has_record: bool = False
    epoch: int = 0
    assignor: str = "sticky"
    empty_since: int | None = None
    classic_generation: ClassicGeneration | None = None
    members: dict[str, Member] = {}
    instances: dict[str, str] = {}
    owners: dict[TopicIdPartition, str] = {}
    offsets: dict[str, dict[int, OffsetValue]] = {}
    pending: dict[TopicIdPartition, dict[int, PendingValue]] = {}

    @property
    def is_gone(self) -> bool:
        """Whether the group has neither a record of its own, nor members, nor committed or pending offsets."""
        return not (self.has_record or self.members or self.offsets or self.pending)


class Usage(msgspec.Struct):
    """How many groups of one kind there are, and about how many bytes their members and positions take."""

    groups: int = 0
    size: int = 0


class GroupsState:
    """All groups of one partition. Read it freely; change it only through `apply`.

    Attributes:
        expired: when offsets expired, by the name of their group, which need not exist any more.
        loads: what the groups of `produce --once` use. They have limits of their own, and so push out no reader.
        readers: what all other groups use.
        obstructed: the keys of the positions whose `followed` names an obstacle. With these, `lagging_copies` finds
            such groups without looking at all groups, if no topic has an erasure.
    """

    def __init__(self) -> None:
        self.groups: dict[str, Group] = {}
        self.expired: dict[str, dict[OffsetKey, int]] = {}
        self.loads = Usage()
        self.readers = Usage()
        self.obstructed: set[OffsetKey] = set()

    def usage_of(self, group: str) -> Usage:
        """Returns the usage in which a group counts."""
        return self.loads if group.startswith(LOAD_PREFIX) else self.readers

    def growth(self, record: Record) -> int:
        """Returns by how many bytes a record would change `Usage.size`, so that a limit can be checked first."""
        group = self.groups.get(record.key.group)
        if isinstance(record, OffsetRecord):
            before = None if group is None else group.offsets.get(record.key.topic_id, {}).get(record.key.partition)
            return _offset_size(record.value) - _offset_size(before)
        if isinstance(record, MemberRecord):
            member = None if group is None else group.members.get(record.key.member)
            return member_size(record.value) - member_size(None if member is None else member.value)
        if isinstance(record, PendingRecord):
            held = None if group is None else group.pending.get(record.key[1:3], {}).get(record.key.producer_id)
            return _pending_size(record.value) - _pending_size(held)
        if isinstance(record, ExpiredRecord):
            return 0  # they have a limit of their own
        return _generation_size(record.value) - _generation_size(group)

    def apply(self, record: Record) -> None:
        """Changes the state as one record says; see the module's table."""
        if isinstance(record, ExpiredRecord):
            _put(self.expired, record.key.group, record.key, record.value)
            return
        usage = self.usage_of(record.key.group)
        usage.size += self.growth(record)
        group = self.groups.get(record.key.group)
        if group is None:
            if record.value is None:
                return
            group = self.groups[record.key.group] = Group(record.key.group)
            usage.groups += 1
        match record:
            case OffsetRecord():
                _put(group.offsets, record.key.topic_id, record.key.partition, record.value)
                if record.value is not None and record.value.followed is not None and record.value.followed.obstacle:
                    self.obstructed.add(record.key)
                else:
                    self.obstructed.discard(record.key)
            case PendingRecord():
                _put(group.pending, record.key[1:3], record.key.producer_id, record.value)
            case MemberRecord():
                _apply_member(group, record)
            case GroupRecord():
                _apply_group(group, record)
        if group.is_gone:
            del self.groups[group.name]
            usage.groups -= 1


def _generation_size(group: Group | GroupValue | None) -> int:
    kept = None if group is None else group.classic_generation
    return 0 if kept is None else sum(ENTRY_BYTES + len(name) + len(more) for name, more in kept.members.items())


def member_size(value: MemberValue | None) -> int:
    """About how many bytes a member takes, without its partitions."""
    if value is None:
        return 0
    texts = (*value.subscribed_topics, value.client_id, value.rack or "", value.instance_id or "")
    return ENTRY_BYTES + NAME_BYTES * len(value.subscribed_topics) + sum(map(len, texts))


def _offset_size(value: OffsetValue | None) -> int:
    if value is None:
        return 0
    copy_size = 0 if value.followed is None else ENTRY_BYTES + sum(map(len, msgspec.structs.astuple(value.followed)))
    return ENTRY_BYTES + len(value.metadata) + copy_size


def _pending_size(value: PendingValue | None) -> int:
    return 0 if value is None else ENTRY_BYTES + _offset_size(value.position)


def _apply_group(group: Group, record: GroupRecord) -> None:
    value = record.value
    group.has_record = value is not None
    group.classic_generation = None if value is None else value.classic_generation
    if value is not None:
        group.epoch, group.assignor = value.epoch, value.assignor
        group.empty_since = value.empty_since


def _put(nested: dict[K, dict[J, V]], outer: K, inner: J, value: V | None) -> None:
    """Sets a value, or removes it for None. No inner dict is left empty."""
    if value is not None:
        nested.setdefault(outer, {})[inner] = value
        return
    values = nested.get(outer, {})
    values.pop(inner, None)
    if not values:
        nested.pop(outer, None)


def _apply_member(group: Group, record: MemberRecord) -> None:
    name, value = record.key.member, record.value
    before = group.members.pop(name, None)
    if value is None:
        after: dict[TopicIdPartition, None] = {}
    else:
        member = Member(name, value, _flat(value.assigned), _flat(value.releasing))
        group.members[name] = member
        after = dict.fromkeys([*member.assigned, *member.releasing])
    if before is not None:
        for partition in (*before.assigned, *before.releasing):
            if partition not in after and group.owners.get(partition) == name:
                del group.owners[partition]
        instance = before.value.instance_id
        if instance is not None and group.instances.get(instance) == name:
            del group.instances[instance]
    for partition in after:
        group.owners[partition] = name
    if value is not None and value.instance_id is not None:
        group.instances[value.instance_id] = name


def _flat(nested: dict[str, dict[int, V]]) -> dict[TopicIdPartition, V]:
    return {(topic_id, partition): value for topic_id, values in nested.items() for partition, value in values.items()}


def by_topic_id(flat: dict[TopicIdPartition, V]) -> dict[str, dict[int, V]]:
    """Returns values by topic id and then by partition number, sorted, which is the form that records have."""
    found: dict[str, dict[int, V]] = {}
    for (topic_id, partition), value in sorted(flat.items(), key=lambda item: item[0]):
        found.setdefault(topic_id, {})[partition] = value
    return found

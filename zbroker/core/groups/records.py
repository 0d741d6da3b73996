"""Defines the records of the internal topic `__groups`, and encodes and decodes them.

There is one record for each group, for each member, and for each committed, pending or expired offset. An offset is
*pending* while its transaction is open, and has *expired* if its unused group was deleted to make room. A *position* is
an offset with what was committed along with it. A coordinator rebuilds its groups from these records.

The topic is compacted, so each value has everything that is known under its key, and a tombstone means that the thing
is gone. Key and value are MessagePack. The key is an array that begins with the record's kind, and the value is a map
or a time. All records of a group are in the partition to which its name hashes (`partition_of`).
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from zbroker.errors import UnsupportedVersion
from zbroker.protocol.batch import DECODE_ERRORS, EncodedRecord, crc32c
from zbroker.protocol.messages import ClassicGeneration, Followed
from zbroker.shared import topics

TOPIC = topics.GROUPS_TOPIC

AssignedPartitions = dict[str, dict[int, int]]
"""Partitions by topic id and number, each with the member epoch at which it was given."""
RevokedPartitions = dict[str, dict[int, tuple[int, int]]]
"""Partitions that a member has to release, each with the epochs at which it was assigned and revoked."""


class GroupKey(NamedTuple):
    """The group itself."""

    group: str


class MemberKey(NamedTuple):
    """One member of it."""

    group: str
    member: str


class OffsetKey(NamedTuple):
    """One position of it."""

    group: str
    topic_id: str
    partition: int


class PendingKey(NamedTuple):
    """One position of it in a producer's transaction."""

    group: str
    topic_id: str
    partition: int
    producer_id: int


class GroupValue(msgspec.Struct, frozen=True, omit_defaults=True):
    """A group.

    Attributes:
        epoch: grows with each new target.
        assignor: how the last target was made.
        empty_since: the cluster's run time when the last member went, ms; None while it has members.
        classic_generation: the members of Kafka's classic protocol, which outlast their gateway.
    """

    epoch: int
    assignor: str = "sticky"
    empty_since: int | None = None
    classic_generation: ClassicGeneration | None = None


class MemberValue(msgspec.Struct, frozen=True, omit_defaults=True):
    """A member.

    Attributes:
        epoch: the group's epoch at which its partitions last changed.
        subscribed_topics: names and patterns that it subscribed to.
        assigned: what it may read.
        releasing: what it has to give back, and has not said to have released.
        session_timeout, rebalance_timeout: ms.
    """

    epoch: int
    subscribed_topics: list[str]
    assigned: AssignedPartitions = {}
    releasing: RevokedPartitions = {}
    instance_id: str | None = None
    client_id: str = ""
    assignor: str = "sticky"
    rack: str | None = None
    session_timeout: int = 10_000
    rebalance_timeout: int = 300_000


class OffsetValue(msgspec.Struct, frozen=True, omit_defaults=True):
    """A committed position.

    Attributes:
        offset: the first offset that is not done yet.
        leader_epoch: leader epoch of the record before it, -1 where it is not known.
        metadata: the application's own words.
        commit_time: ms since the epoch when it was committed, for people.
        member: the member that committed it, with `commit_number`; empty where that does not matter.
        commit_number: which of the member's commits it was, -1 where it did not say.
        previous_member, previous_commit_number: the same of the last commit by somebody else, so that a member which is
            out by now can still be told whether its last commit was carried out.
        run_time: the cluster's run time when it was committed, ms: its age is counted from there.
        first_added: the topic's partition count at the group's first commit (`added_partitions`); 0 if not stored.
        waits_until: the reader holds back the records below this offset on purpose, as for an archive's next file.
        first_run_time: the `run_time` of the group's first commit in the partition; -1 if not stored.
        followed: the last erasure that the reader's copy has applied, if it keeps a copy.
    """

    offset: int
    leader_epoch: int = -1
    metadata: str = ""
    commit_time: int = -1
    member: str = ""
    commit_number: int = -1
    previous_member: str = ""
    previous_commit_number: int = -1
    run_time: int = 0
    first_added: int = 0
    waits_until: int = 0
    first_run_time: int = -1
    followed: Followed | None = None


class PendingValue(msgspec.Struct, frozen=True, omit_defaults=True):
    """A position that waits for the outcome of a transaction.

    Attributes:
        position: what is committed with the transaction; None removes the committed one.
        number: which of the producer's transactions it is.
        order: higher than that of every offset that was pending in the partition when this one was committed.
        member, commit_number: as in the request.
    """

    position: OffsetValue | None
    producer_epoch: int
    number: int
    order: int
    member: str = ""
    commit_number: int = -1


class GroupRecord(msgspec.Struct, frozen=True):
    """What is known of a group; no value: it is gone."""

    key: GroupKey
    value: GroupValue | None


class MemberRecord(msgspec.Struct, frozen=True):
    """What is known of a member; no value: it is out."""

    key: MemberKey
    value: MemberValue | None


class OffsetRecord(msgspec.Struct, frozen=True):
    """A position; no value: none is committed."""

    key: OffsetKey
    value: OffsetValue | None


class PendingRecord(msgspec.Struct, frozen=True):
    """A position in a transaction; no value: it is pending no more."""

    key: PendingKey
    value: PendingValue | None


class ExpiredRecord(msgspec.Struct, frozen=True):
    """The cluster's run time at which an offset expired, ms; no value: that is forgotten."""

    key: OffsetKey
    value: int | None


Record = GroupRecord | MemberRecord | OffsetRecord | PendingRecord | ExpiredRecord

GROUP, MEMBER, OFFSET, PENDING = "group", "member", "offset", "pending"
EXPIRED = "expired"

_encode = msgspec.msgpack.Encoder().encode
_decode_key = msgspec.msgpack.Decoder(list[str | int]).decode
_decode_group = msgspec.msgpack.Decoder(GroupValue).decode
_decode_member = msgspec.msgpack.Decoder(MemberValue).decode
_decode_offset = msgspec.msgpack.Decoder(OffsetValue).decode
_decode_pending = msgspec.msgpack.Decoder(PendingValue).decode
_decode_run_time = msgspec.msgpack.Decoder(int).decode

_KINDS: dict[type[Record], str] = {
    GroupRecord: GROUP,
    MemberRecord: MEMBER,
    OffsetRecord: OFFSET,
    PendingRecord: PENDING,
    ExpiredRecord: EXPIRED,
}


def partition_of(group: str, partitions: int) -> int:
    """The partition of the internal topic that has a group: CRC-32C of its name.

    >>> partition_of("billing", 6)
    0
    """
    return int(crc32c(group.encode())) % partitions


def encode(record: Record) -> EncodedRecord:
    """The record as it stands in a batch."""
    key = _encode((_KINDS[type(record)], *record.key))
    return 0, key, None if record.value is None else _encode(record.value), ()


def decode(key: bytes | None, value: bytes | None) -> Record:
    """The record under a key.

    Raises:
        UnsupportedVersion: it is of a kind, or of a form, that this version does not know.
    """
    try:
        match _decode_key(key or b""):
            case ["group", str(group)]:
                return GroupRecord(GroupKey(group), None if value is None else _decode_group(value))
            case ["member", str(group), str(member)]:
                member_value = None if value is None else _decode_member(value)
                return MemberRecord(MemberKey(group, member), member_value)
            case ["offset", str(group), str(topic_id), int(partition)]:
                position = None if value is None else _decode_offset(value)
                return OffsetRecord(OffsetKey(group, topic_id, partition), position)
            case ["pending", str(group), str(topic_id), int(partition), int(producer_id)]:
                pending = None if value is None else _decode_pending(value)
                return PendingRecord(PendingKey(group, topic_id, partition, producer_id), pending)
            case ["expired", str(group), str(topic_id), int(partition)]:
                run_time = None if value is None else _decode_run_time(value)
                return ExpiredRecord(OffsetKey(group, topic_id, partition), run_time)
    except DECODE_ERRORS as error:
        raise UnsupportedVersion(
            f"{TOPIC} has a record that this version does not understand ({error}); start the version that wrote it, "
            "or a newer one"
        ) from None
    raise UnsupportedVersion(
        f"{TOPIC} has a record of a kind that this version does not know; start the version that wrote it"
    )

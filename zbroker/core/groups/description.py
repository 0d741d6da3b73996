"""Builds the answers that list and describe consumer groups: their state, their members, and their offsets.

A group is `stable` once every member has its target assignment, and `assigning` until then. Without members it is
`empty`. For a group that a Kafka gateway holds, the answers show the Kafka clients behind the gateway.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from zbroker.core.groups import classic, offsets
from zbroker.core.groups.rebalance import TargetAssignment, is_reached
from zbroker.core.groups.sessions import MemberSession, Sessions
from zbroker.core.groups.state import Group, Member
from zbroker.core.groups.topic_catalog import TopicCatalog
from zbroker.protocol.messages import DescribeGroupReply, GroupListing, GroupMember, TopicPartitions
from zbroker.protocol.view_notes import is_final_rows_note
from zbroker.shared.topics import TopicIdPartition

GroupState = Literal["empty", "stable", "assigning"]
MemberState = Literal["stable", "releasing", "waiting", "away"]


def group_state(group: Group, target: TargetAssignment | None, *, pending: bool) -> GroupState:
    """Returns a group's state. With `pending`, a new target is due, so the group is not stable."""
    if not group.members:
        return "assigning" if pending else "empty"
    reached = target is not None and not pending and is_reached(group, target)
    return "stable" if reached else "assigning"


def list_entry(group: Group, target: TargetAssignment | None, sessions: Sessions, *, pending: bool) -> GroupListing:
    """A group in a list."""
    behind = classic.members_of(group, sessions)
    state = classic.state_of(behind) if behind else group_state(group, target, pending=pending)
    members = len(behind or group.members)
    return GroupListing(
        group=group.name,
        state=state,
        members=members,
        gateway=classic.gateway_of(group),
        assignor=group.assignor if group.epoch else "",
    )


def describe(
    group: Group,
    target: TargetAssignment | None,
    sessions: Sessions,
    catalog: TopicCatalog,
    *,
    pending: bool,
    rebalances: int,
) -> DescribeGroupReply:
    """Everything of a group."""
    behind = classic.members_of(group, sessions)
    members = behind or [
        _member(member, target, sessions.find(group.name, name), sessions.clock, catalog)
        for name, member in sorted(group.members.items())
    ]
    positions = [one for one in offsets.fetch(group, None, catalog) if not is_final_rows_note(one.metadata)]
    return DescribeGroupReply(
        state=classic.state_of(behind) if behind else group_state(group, target, pending=pending),
        group_epoch=group.epoch, assignor=group.assignor, gateway=classic.gateway_of(group),
        rebalances=rebalances, members=members, offsets=positions,
        classic_generation=group.classic_generation,
    )  # fmt: skip


def _member(
    member: Member, target: TargetAssignment | None, session: MemberSession | None, clock: int, catalog: TopicCatalog
) -> GroupMember:
    value = member.value
    target_partitions = {} if target is None else target.by_member.get(member.id, {})
    return GroupMember(
        member_id=member.id, instance_id=value.instance_id, client_id=value.client_id, member_epoch=member.epoch,
        state=_member_state(member, target_partitions.keys(), session), subscribed_topics=value.subscribed_topics,
        assignment=group_by_topic(member.assigned, catalog), target=group_by_topic(target_partitions, catalog),
        since_heartbeat=0 if session is None else clock - session.heard_at,
        rack=value.rack, kafka_member=None if session is None else session.kafka_member,
    )  # fmt: skip


def _member_state(member: Member, target: Iterable[TopicIdPartition], session: MemberSession | None) -> MemberState:
    if session is not None and session.is_restarting:
        return "away"
    if member.releasing:
        return "releasing"
    return "stable" if member.assigned.keys() == set(target) else "waiting"


def group_by_topic(partitions: Iterable[TopicIdPartition], catalog: TopicCatalog) -> list[TopicPartitions]:
    """Partitions as they stand in messages: by topic, in order."""
    found: dict[str, list[int]] = {}
    for topic_id, number in sorted(partitions):
        found.setdefault(topic_id, []).append(number)
    return [
        TopicPartitions(
            topic_id=topic_id,
            topic=catalog.by_id[topic_id].name if topic_id in catalog.by_id else "",
            partitions=numbers,
        )
        for topic_id, numbers in found.items()
    ]

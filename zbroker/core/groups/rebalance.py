"""Moves a group's partitions from their present owners to a new target assignment, so that none ever has two owners.

If a partition went to its new owner at once, the former owner would still be reading it, and records would be processed
twice. So it is first *revoked*: the former owner is told to stop, commit its offset, and report the release. Only then
is the partition free for the new owner. The *target* names the final owner of each partition. The group's epoch grows
with each new target. Each member gets to its target by itself, and each step changes only its own record:

==================================== ===============================================================================
a partition of the member's          what its record says next
==================================== ===============================================================================
in its target, and free              assigned, given at the group's present epoch
in its target, held by another       nothing yet: it is given when that one's release, or end, is in the log
assigned, not in its target          releasing, revoked at the group's present epoch: the member still holds it
releasing, in its target again       assigned, as it was given before
releasing, the member says that it   free, if the member said so at the epoch of the revocation or later: what it said
is released                          before that may have crossed a reply that gave the partition
==================================== ===============================================================================

For example, a has partitions 0 and 1, and b joins, which begins epoch 2 with the target a: 0, b: 1. a's record gets 1
as releasing, revoked at epoch 2, and b has nothing yet. a reports at epoch 2 that it owns only 0. Now 1 is free, and is
assigned to b. The same report at epoch 1 would not count: a may have sent it before it heard that it had got 1.

The record that assigns a partition comes behind the record that frees it. So wherever the log is cut off by a
fail-over, each partition has at most one owner. Nothing here changes the state: these functions only return new values
for records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

import msgspec

from zbroker.core.groups.assignment import MemberSubscription, assign
from zbroker.core.groups.records import MemberValue
from zbroker.core.groups.state import Group, Member, by_topic_id
from zbroker.core.groups.topic_catalog import TopicCatalog
from zbroker.shared.topics import TopicIdPartition


class TargetAssignment(msgspec.Struct):
    """A target.

    Attributes:
        assignor: how it was made.
        by_member: each member's partitions.
        by_partition: the member that is to have each partition.
        partition_counts: the topics that the members' subscriptions meant, and how many partitions each had.
    """

    assignor: str
    by_member: dict[str, dict[TopicIdPartition, None]]
    by_partition: dict[TopicIdPartition, str]
    partition_counts: dict[str, int]


def make_target(
    group: Group | None, members: Mapping[str, MemberValue], previous: TargetAssignment | None, catalog: TopicCatalog
) -> TargetAssignment:
    """The target of a group whose members are these, joining ones among them."""
    candidates: dict[str, MemberSubscription] = {}
    for name, value in members.items():
        candidates[name] = MemberSubscription(
            topics=catalog.matching(value.subscribed_topics),
            sort_name=value.instance_id or name,
            rack=value.rack,
            current=_current_partitions(group, name, previous),
        )
    assignor = choose_assignor(members)
    assignment = assign(assignor, candidates, catalog)
    return TargetAssignment(
        assignor=assignor,
        by_member={name: dict.fromkeys(partitions) for name, partitions in assignment.items()},
        by_partition={each: name for name, partitions in assignment.items() for each in partitions},
        partition_counts=subscribed_topics(members, catalog),
    )


def _current_partitions(
    group: Group | None, name: str, previous: TargetAssignment | None
) -> Collection[TopicIdPartition]:
    """Returns the partitions that a member should keep if possible: its previous target, or else what it owns.

    Those that it is releasing come last, so that it loses them first.
    """
    if previous is not None and name in previous.by_member:
        return previous.by_member[name]
    member = None if group is None else group.members.get(name)
    return () if member is None else [*member.assigned, *member.releasing]


def subscribed_topics(members: Mapping[str, MemberValue], catalog: TopicCatalog) -> dict[str, int]:
    """The topics that subscriptions mean, with the number of partitions of each."""
    different = dict.fromkeys(tuple(value.subscribed_topics) for value in members.values())
    return catalog.partition_counts(dict.fromkeys(each for topics in different for each in catalog.matching(topics)))


def choose_assignor(members: Mapping[str, MemberValue]) -> str:
    """The assignor that most members name; `sticky` in a tie."""
    counts = Counter(value.assignor for value in members.values())
    return min(counts, key=lambda name: (-counts[name], name != "sticky", name), default="sticky")


def is_reached(group: Group, target: TargetAssignment) -> bool:
    """Whether every member has exactly the partitions of its target."""
    return all(
        not member.releasing and member.assigned.keys() == target.by_member.get(name, {}).keys()
        for name, member in group.members.items()
    )


def reconcile(group: Group, target: TargetAssignment, member: Member) -> MemberValue | None:
    """Returns the member's record after its next step towards the target; None if it can take no step now."""
    wanted = target.by_member.get(member.id, {})
    holders, epoch = group.owners, group.epoch
    assigned: dict[TopicIdPartition, int] = {}
    for partition in wanted:
        if partition in member.assigned:
            assigned[partition] = member.assigned[partition]
        elif partition in member.releasing:
            assigned[partition] = member.releasing[partition][0]
        elif partition not in holders:
            assigned[partition] = epoch
    releasing = {partition: epochs for partition, epochs in member.releasing.items() if partition not in wanted}
    for partition, given in member.assigned.items():
        if partition not in wanted:
            releasing[partition] = (given, epoch)
    if assigned == member.assigned and releasing == member.releasing:
        return None
    return msgspec.structs.replace(
        member.value, epoch=epoch, assigned=by_topic_id(assigned), releasing=by_topic_id(releasing)
    )


def newly_released(member: Member, owned: Collection[TopicIdPartition], at_epoch: int) -> list[TopicIdPartition]:
    """Returns the revoked partitions that a member has released, by what it has reported as `owned` at an epoch."""
    return [
        partition
        for partition, (_, revoked) in member.releasing.items()
        if partition not in owned and at_epoch >= revoked
    ]


def without_released(member: Member, partitions: Collection[TopicIdPartition]) -> MemberValue:
    """The member's record once it has released some."""
    left = {each: epochs for each, epochs in member.releasing.items() if each not in partitions}
    return msgspec.structs.replace(member.value, releasing=by_topic_id(left))

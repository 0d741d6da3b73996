"""Finds out whether a reader with an end may leave partitions to the other members of its group.

Such a reader, like `zbroker consume` in a group, stops when it has read its own partitions to their end. But a killed
or frozen member keeps its partitions until its session ends, and their records would stay unread although the command
has succeeded. So the reader looks at the other partitions with uncommitted records. It may stop if each has a member
that has sent a heartbeat since the reader began to wait. If one has no member, it is *abandoned*.
"""

from __future__ import annotations

from collections.abc import Collection

from zbroker.client.admin.admin import Admin
from zbroker.client.records import TopicPartition
from zbroker.errors import UnknownGroup

REPORT_AFTER_S = 5.0
"""After this wait, a reader says that a member is silent."""


def ends_of_others(
    admin: Admin, topics: Collection[str], read: Collection[tuple[str, int]], until: int | None
) -> dict[TopicPartition, int]:
    """Returns the offsets up to which other members have to read the partitions that are not in `read`."""
    ends: dict[TopicPartition, int] = {}
    for topic in admin.topics():
        others = [part.partition for part in topic.partitions if (topic.name, part.partition) not in read]
        if topic.name in topics and others:
            offsets = admin.offsets(topic.name, "latest" if until is None else ("time", until), others)
            ends |= {TopicPartition(topic.name, partition): end for partition, end in offsets.items()}
    return ends


def are_abandoned(admin: Admin, group_name: str, ends: dict[TopicPartition, int], waited: float) -> bool | None:
    """Returns whether some partition with unread records has no member.

    Returns None if that is not known yet, because a member with such a partition has sent no heartbeat in the last
    `waited` seconds.
    """
    try:
        group = admin.describe_group(group_name)
    except UnknownGroup:
        return True
    committed = {(one.topic, one.partition): one.offset or 0 for one in group.offsets}
    unread = {tp for tp, end in ends.items() if committed.get(tp, 0) < end}
    holders = [member for member in group.members if not unread.isdisjoint(member.assignment + member.target)]
    if any(member.heard >= waited for member in holders):
        return None
    return bool(unread.difference(*(member.assignment + member.target for member in holders)))

"""Finds out whether a bridge with an end may leave partitions to the other members of its group.

A killed member keeps its partitions until its session ends. Only a later heartbeat shows that a member is alive.
"""

from __future__ import annotations

from collections.abc import Collection
from time import monotonic

from zbroker import Admin, TopicPartition
from zbroker.bridge.endpoint import RETRY_S, BridgeRun
from zbroker.errors import UnknownGroup

REPORT_AFTER_S = 5.0


def has_abandoned_partitions(job: BridgeRun, admin: Admin, topics: Collection[str], read: set[TopicPartition]) -> bool:
    """Returns whether there are unread partitions that no member has. Waits while their member may be dead.

    Args:
        read: the partitions that this bridge has read to their end.
    """
    began = monotonic()
    job.unfinished = "the bridge was stopped while other members of its group had unread partitions"
    ends = job.persist(lambda: _ends_of_others(job, admin, topics, read), "cluster")
    answer = None if ends else False
    while answer is None:
        answer = job.persist(lambda: _look(job, admin, ends, monotonic() - began), "cluster")
        if answer is None:
            if monotonic() - began > REPORT_AFTER_S:
                job.warn_seldom("member", "a member of the group has unread partitions and is silent; the bridge waits")
            job.stopping.wait(RETRY_S)
    job.unfinished = ""
    return answer


def _ends_of_others(
    job: BridgeRun, admin: Admin, topics: Collection[str], read: set[TopicPartition]
) -> dict[TopicPartition, int]:
    until = job.settings.until
    ends: dict[TopicPartition, int] = {}
    for topic in admin.topics():
        others = [part.partition for part in topic.partitions if (topic.name, part.partition) not in read]
        if topic.name in topics and others:
            offsets = admin.offsets(topic.name, "latest" if until is None else ("time", until), others)
            ends |= {TopicPartition(topic.name, partition): end for partition, end in offsets.items()}
    return ends


def _look(job: BridgeRun, admin: Admin, ends: dict[TopicPartition, int], waited: float) -> bool | None:
    """Returns whether partitions are abandoned, or None if that is not known yet."""
    assert job.settings.group is not None
    try:
        group = admin.describe_group(job.settings.group)
    except UnknownGroup:
        return True
    committed = {(one.topic, one.partition): one.offset or 0 for one in group.offsets}
    unread = {tp for tp, end in ends.items() if committed.get(tp, 0) < end}
    holders = [member for member in group.members if not unread.isdisjoint(member.assignment + member.target)]
    if any(member.heard >= waited for member in holders):
        return None
    return bool(unread.difference(*(member.assignment + member.target for member in holders)))

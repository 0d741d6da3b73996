"""Keeps a bridge with `--until-end` or `--until` from ending while its group still has unread partitions.

A member that was killed keeps its partitions until its session times out. A new bridge would get only the others, reach
their end, and report success with records undelivered. So it waits until it is clear whether that member is alive. If
the member leaves the group, the bridge reads those partitions too.
"""

from __future__ import annotations

from collections.abc import Collection
from time import monotonic

from zbroker.client.admin.admin import Admin
from zbroker.client.other_members import REPORT_AFTER_S, are_abandoned, ends_of_others
from zbroker.client.records import TopicPartition
from zbroker.data.bridge.endpoint import RETRY_S, BridgeRun


def has_abandoned_partitions(job: BridgeRun, admin: Admin, topics: Collection[str], read: set[TopicPartition]) -> bool:
    """Returns whether there are unread partitions that no member has. Waits while their member may be dead.

    Args:
        read: the partitions that this bridge has read to their end.
    """
    group = job.settings.group
    assert group is not None
    began = monotonic()
    job.unfinished = "the bridge was stopped while other members of its group had unread partitions"
    ends = job.persist(lambda: ends_of_others(admin, topics, read, job.settings.until), "cluster")
    answer = None if ends else False
    while answer is None:
        answer = job.persist(lambda: are_abandoned(admin, group, ends, monotonic() - began), "cluster")
        if answer is None:
            if monotonic() - began > REPORT_AFTER_S:
                job.warn_seldom("member", "a member of the group has unread partitions and is silent; the bridge waits")
            job.stopping.wait(RETRY_S)
    job.unfinished = ""
    return answer

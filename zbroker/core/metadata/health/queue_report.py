"""Defines what a node knows about queues for their findings and metrics, and for the retention of their topics.

A queue's coordinator makes a `QueueReport`. Its *floors* are the queue's retention floors, which the node sends to the
partitions' leaders so that they keep the records of unfinished jobs. A leader makes a `HeldPartition` if such a floor
keeps records beyond their topic's retention.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from zbroker.shared.queue_settings import HoldCause


class QueueReport(msgspec.Struct, kw_only=True):
    """One queue, as its coordinator has it.

    Attributes:
        floors: by topic id and partition: the lowest offset whose record the queue still needs, according to its
            committed state, and the leader epoch of the record before the cursor, or -1. A partition has no entry
            before its cursor is committed. Neither has a topic that is being restored, since a restore sets the
            cursors before it adds the unfinished jobs below them.
        causes: by topic id and partition, why the job at the floor needs the log.
        jobs: how many are `waiting`, `delayed`, `leased` and `dead`.
        outcomes: how many attempts have ended in each way since this node took over.
        lost: jobs whose records were deleted or unreadable, since the queue was declared.
        lost_ago: ms since this node last counted one; None if it has not.
        oldest_lease: ms for which the oldest lease has lasted; 0 without any.
        unattended: ms of run time for which jobs have waited while no worker asked for a job or finished a job.
        longest_job: ms that the longest recent job took, but at least two minutes; 0 before the first job.
        is_full: so many jobs are set aside that the cursors have stopped.
        is_ordered: the jobs of a key run in order.
        dead_error: why one of the dead jobs has died, the latest if that is known.
    """

    queue_id: str
    name: str
    floors: dict[tuple[str, int], tuple[int, int]] = {}
    causes: dict[tuple[str, int], HoldCause] = {}
    workers: int = 0
    jobs: dict[str, int] = {}
    outcomes: dict[str, int] = {}
    lost: int = 0
    lost_ago: int | None = None
    oldest_lease: int = 0
    unattended: int = 0
    longest_job: int = 0
    is_full: bool = False
    is_ordered: bool = False
    dead_error: str = ""


class HeldPartition(NamedTuple):
    """A partition that a queue keeps beyond its retention, from the offset `floor` on; see `HoldCause`."""

    queue: str
    topic: str
    partition: int
    floor: int
    cause: str = ""

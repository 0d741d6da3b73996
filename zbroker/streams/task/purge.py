"""Deletes the records of a repartition topic once their processing is committed.

A repartition topic carries records from one stage of an app to the next. It has no retention, since no record may
expire before it is processed. So the one task that reads a partition deletes what it has finished. It never deletes
beyond its committed position, from which its next owner would go on.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from zbroker.streams.task.partition import RemotePartition
from zbroker.streams.task.scheduler import Scheduler

PURGE_INTERVAL = 10.0
"""Seconds between two looks at the committed position."""
RECORDS_MIN = 2000
PAUSE_MAX = 600.0
"""A deletion costs the node several flushes. So fewer than `RECORDS_MIN` records wait this many seconds."""


async def purge(scheduler: Scheduler, partition: RemotePartition, committed_offset: Callable[[], int]) -> None:
    """Deletes a partition's records before the committed offset, again and again."""
    purged = 0
    purged_at = -inf
    while True:
        offset = committed_offset()
        now = scheduler.host.clock()
        if offset >= purged + RECORDS_MIN or (offset > purged and now >= purged_at + PAUSE_MAX):
            await partition.delete_before(offset)
            purged = offset
            purged_at = now
        await scheduler.sleep(PURGE_INTERVAL)

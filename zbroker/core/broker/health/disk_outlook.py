"""Finds which topics fill this node's disk, how long it lasts at last month's growth, and what would free space.

The findings `disk_filling` and `disk_full` show this, so that an operator knows which topic to shrink.

Everything follows from the logs' segments, so a restart forgets nothing. `disk_space` has the forecast for the next
hours, which also sees other programs' files.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate

from zbroker.core.log.log import Log
from zbroker.core.log.settings import DAY_MS, FIRST_SEGMENT
from zbroker.core.metadata.health.node_checks import TopicSpace
from zbroker.shared.topics import is_internal

MONTH_MS = 30 * DAY_MS
HOUR_MS = 3_600_000
LOW_PART = 10
"""Last month's growth is looked at once less than this fraction of the disk is free."""
HORIZON_MS = 365 * DAY_MS


def describe_topics(logs: Iterable[tuple[str, Log]], run_time: int) -> list[TopicSpace]:
    """Returns what each topic takes of the disk, the largest topic first."""
    by_topic: dict[str, list[Log]] = {}
    for topic, log in logs:
        by_topic.setdefault(topic, []).append(log)
    topics = [
        TopicSpace(
            name=topic,
            size=sum(log.stored_size for log in own),
            last_hour=sum(_written_since(log, run_time - HOUR_MS) for log in own),
            last_month=sum(_monthly_growth(log, run_time) for log in own),
            command="" if is_internal(topic) else _freeing_command(topic, own),
        )
        for topic, own in by_topic.items()
    ]
    return sorted(topics, key=lambda topic: (-topic.size, topic.name))


def is_low(free: int, size: int) -> bool:
    """Returns whether a disk has so little room that slow growth matters."""
    return free * LOW_PART < size


def lasts_for(free: int, topics: Iterable[TopicSpace]) -> int | None:
    """Returns in how many ms the topics fill the free bytes at last month's growth; None if that takes over a year."""
    growth = sum(topic.last_month for topic in topics)
    return free * MONTH_MS // growth if free * MONTH_MS < growth * HORIZON_MS else None


def _monthly_growth(log: Log, run_time: int) -> int:
    if not log.segments:
        return 0
    settings = log.settings
    is_full = settings.retention_size is not None and log.size >= settings.retention_size
    # A segment spans up to a quarter of the retention, and is deleted only as a whole.
    is_old = settings.retention is not None and run_time - log.segments[0].last_run_time >= settings.retention // 2
    if log.start_offset and (is_full or is_old):
        return 0  # as much goes as comes
    if settings.compact:  # its newest segments mostly replace older records
        return log.stored_size * MONTH_MS // max(run_time, MONTH_MS)
    return _written_since(log, run_time - MONTH_MS)


def _written_since(log: Log, since: int) -> int:
    """Returns the stored bytes that were written after a run time. A segment counts as filled at an even rate."""
    size, segments = 0, log.segments
    for number in reversed(range(len(segments))):
        segment = segments[number]
        if not segment.size:
            continue
        last = segment.last_run_time
        if last <= since:
            break
        first = segment.first_run_time
        if first < 0:
            first = segments[number - 1].last_run_time if number else 0
        stored = segment.packed_size or segment.size
        size += stored if first >= since else stored * (last - since) // (last - first)
    return size


def _freeing_command(topic: str, logs: list[Log]) -> str:
    """Returns a command that deletes files of a topic at once; an empty text if there is no space worth freeing."""
    largest = max(logs, key=lambda log: log.size)
    if largest.settings.compact or sum(log.stored_size for log in logs) < 2 * FIRST_SEGMENT:
        return ""
    kept_mib = largest.size // 2 >> 20
    deleted = accumulate(segment.size for segment in largest.segments)
    freed = max((size for size in deleted if largest.size - size >= kept_mib << 20), default=0)
    if kept_mib and freed >= largest.size // 4:
        return f"zbroker topic alter {topic} --set retention_size={kept_mib}MiB"
    return f"zbroker topic delete-records {topic} --before latest"  # a segment is deleted only as a whole

"""Decides whether a period has lost records to retention. Pure: see `admin.operations`.

Nothing remembers the timestamps of deleted records, so they are estimated from the oldest kept records.
"""

from __future__ import annotations

import contextlib
import itertools
import statistics
from collections.abc import Iterable, Sequence

from zbroker.client.admin.fetching import fetch_batches
from zbroker.client.admin.operations import Operation, ask
from zbroker.client.batch_records import records_of
from zbroker.client.periods import ALWAYS, EARLIEST, LATEST, Period
from zbroker.client.records import TopicPartition
from zbroker.errors import DataDamaged, OffsetOutOfRange, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.timestamps import CLOCK_SET_MS, believable_times
from zbroker.topics import parse_setting

EXPIRY_NOTE = "the period begins before the oldest kept record of {place}; {offsets} have expired or were deleted"
FETCH_BYTES = 256 << 10
NEIGHBOURS = 1000
"""How many records on each side of a gap tell its times."""
JUMP = 4
"""A step between timestamps is a jump if it is more than this many times the usual step."""


def real_times(timestamps: Iterable[int], count: int, now: int) -> list[int]:
    """Returns the first believable timestamps. Other times of clocks that were set count only if there are none."""
    believable = believable_times(now)
    nearest = itertools.islice((time for time in timestamps if time >= CLOCK_SET_MS), NEIGHBOURS)
    times, fallback = itertools.tee(nearest)
    found = list(itertools.islice((time for time in times if time in believable), count))
    return found or list(fallback)


def estimate_expiry(after: Sequence[int], arrival: int) -> int:
    """Returns the time up to which records have expired, given the first kept timestamps and when the first arrived.

    A jump in time follows both a late upload and a pause. But the records before a pause arrived before the jump.
    """
    return min(behind_jump(after, 0), arrival) if after else arrival


def behind_jump(times: Sequence[int], least: int) -> int:
    """Returns the time behind the largest lasting jump forward, if that exceeds `least`; otherwise the first time."""
    lasting = list(itertools.accumulate(reversed(times), min))
    steps = [(later - earlier, later) for later, earlier in itertools.pairwise(lasting)]
    if not steps:
        return times[0]
    largest, behind = max(steps)
    usual = statistics.median_low(step for step, _ in steps)
    return max(behind, times[0]) if largest > max(least, JUMP * usual) else times[0]


def reaches_expired(period: Period, expiry: int | None) -> bool:
    """Returns whether a period asks for times before `expiry`, which is None if no kept record tells that time.

    A period without a start asks for whatever is kept, unless it also ends before the kept records.
    """
    newest = LATEST if expiry is None else expiry
    if period.since == EARLIEST:
        return period != ALWAYS and period.until <= newest
    return period.since < newest


def is_retained(topic: messages.Topic, period: Period, now: int) -> bool:
    """Returns whether a period is too recent for retention. A partition without older records was then merely quiet."""
    retention = parse_setting("retention", topic.settings["retention"])
    size = parse_setting("retention_size", topic.settings["retention_size"])
    limit = period.until if period.since == EARLIEST else period.since
    return isinstance(retention, int) and size is None and limit >= now - retention


def find_expiry_note(topic: messages.Topic, partition: int, period: Period, now: int) -> Operation[str | None]:
    """Returns a note if a partition's log has lost records of a period to retention."""
    if period == ALWAYS or is_retained(topic, period, now):
        return None
    request = messages.ListOffsets(topic=topic.name, topic_id=topic.topic_id, partition=partition)
    ends = yield from ask(request, messages.ListOffsetsReply, TopicPartition(topic.name, partition))
    start = ends.log_start_offset
    if start == 0:
        return None
    expiry = yield from _find_expiry(topic, partition, start, now)
    if not reaches_expired(period, expiry):
        return None
    return EXPIRY_NOTE.format(place=f"{topic.name}/{partition}", offsets=f"offsets 0 to {start - 1}")


def _find_expiry(topic: messages.Topic, partition: int, start: int, now: int) -> Operation[int | None]:
    request = messages.Fetch(
        topic=topic.name, topic_id=topic.topic_id, partition=partition, offset=start, max_bytes=FETCH_BYTES
    )
    try:
        _, batches = yield from fetch_batches(request)
    except (DataDamaged, OffsetOutOfRange):
        return None
    if not batches:
        return None
    timestamps: list[int] = []
    for batch in batches:
        with contextlib.suppress(ZBrokerError):  # the reader reports a malformed batch of its period
            timestamps += [record.timestamp for record in records_of(batch, topic.name, partition, start)]
        if len(timestamps) >= NEIGHBOURS:
            break
    return estimate_expiry(real_times(timestamps, NEIGHBOURS, now), batches[0].header.append_time)

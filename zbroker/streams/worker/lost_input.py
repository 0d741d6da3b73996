"""Finds the inputs that have lost records, so that a pipeline's results could not be computed again.

Before an app discards its results in order to compute them again, it has to know that the input is still there. If
retention has deleted the first month, the new results would silently lack that month, and the old ones would be gone.

So the first offset that the pipeline's tasks have processed in each partition is compared with the offset at which the
partition begins now. `starts` has the offsets at which the pipeline was told to begin, by topic id and partition.
"""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.protocol.unreadable import VOID
from zbroker.streams.task.commit_log import read_progress
from zbroker.streams.task.partition import describe, partitions_of
from zbroker.streams.task.progress import InputOffset, Offsets
from zbroker.streams.task.restored_inputs import carry_offsets, carry_position
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.topology import Pipeline, is_app_topic


async def first_processed(logs: list[str], starts: Offsets, scheduler: Scheduler) -> list[InputOffset]:
    """Returns the first record that the tasks with some commit logs have processed of each input partition."""
    tasks = [await read_progress(log) for log in await partitions_of(scheduler, logs)]
    positions = [one for task in tasks for one in task.positions.values() if not is_app_topic(one.topic)]
    topics = await describe(scheduler, sorted({one.topic for one in positions if one.first < one.offset}))
    starts = {**starts, **carry_offsets(starts, topics.values())}
    places = []
    for stored in positions:
        one = carry_position(stored, topics[stored.topic]) if stored.topic in topics else stored
        first = max(one.first, starts.get(one.topic_id, {}).get(one.partition, 0))
        if first < one.offset:
            places.append(InputOffset(one.topic, one.topic_id, one.partition, first))
    return places


async def expired_topics(places: Iterable[InputOffset], scheduler: Scheduler) -> set[str]:
    """Returns the topics from whose beginning any of some records were deleted.

    A topic that was deleted and created again counts as corrected input, and not as a loss. Nor do records count that
    their writer has declared void in order to write them again.
    """
    needed = list(places)
    inputs = await partitions_of(scheduler, sorted({place.topic for place in needed}))
    ends = {(one.topic.topic_id, one.number): await one.offsets() for one in inputs}
    starts = {place: one.log_start_offset for place, one in ends.items() if one.removed_until != VOID}
    return {place.topic for place in needed if place.offset < starts.get((place.topic_id, place.partition), 0)}


async def incomplete_inputs(pipeline: Pipeline, scheduler: Scheduler) -> set[str]:
    """Returns the inputs of a pipeline that have lost any record."""
    inputs = await partitions_of(scheduler, [source.topic for source in pipeline.sources])
    return await expired_topics(
        (InputOffset(one.topic.name, one.topic.topic_id, one.number, 0) for one in inputs), scheduler
    )


async def lost_inputs(logs: list[str], starts: Offsets, scheduler: Scheduler) -> set[str]:
    """Returns the topics that have lost records, or were deleted, since the tasks with some commit logs read them."""
    places = await first_processed(logs, starts, scheduler)
    topics = await describe(scheduler, sorted({place.topic for place in places}))
    ids = {topic.topic_id for topic in topics.values()}
    deleted = {place.topic for place in places if place.topic_id not in ids}
    return deleted | await expired_topics(places, scheduler)

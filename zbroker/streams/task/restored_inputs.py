"""Translates an app's stored offsets to an input topic that was restored from a backup. It does no I/O.

An app stores its offsets together with the topic's id. A restored topic has a new id, and may end earlier than the app
had read. New records then get offsets that the app has already passed, and must not be skipped.

A restored topic lists its *ancestors*: the ids that it had before. For each, the *shared end* is the offset below which
the topic has that ancestor's records. An offset is carried over as the lower of itself and the shared end. For example,
a task is at offset 900 of topic A. Topic B is restored from a backup of A that ends at 800, so the task goes on at
offset 800 of B.

The position also remembers how far it had read under each earlier id (`Position.earlier`). If topic C is later restored
from a newer backup of A that ends at 1,000, the task goes on at 900, and counts no record twice.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from zbroker.client.lineage import shared_ends
from zbroker.protocol.messages import Topic
from zbroker.streams.task.progress import EarlierTopic, Offsets, Position


def carry_position(position: Position, topic: Topic) -> Position:
    """Returns the position behind the records of a topic that a task has read, under any of the topic's ids.

    If nothing shows that the topic continues the topic that the task has read, the position keeps its old id.
    """
    ends = _known_ends(topic, position.partition)
    read = {topic_id: max(one.read, min(position.offset, one.end)) for topic_id, one in position.earlier.items()}
    if position.topic_id != topic.topic_id:
        read[position.topic_id] = position.offset
        shared = [min(read[topic_id], end) for topic_id, end in ends.items() if topic_id in read]
        if not shared:
            return position
        offset = max(shared)
        position = replace(
            position, topic_id=topic.topic_id, offset=offset, epoch=-1, first=min(position.first, offset)
        )
    earlier = {topic_id: EarlierTopic(ends.get(topic_id, 0), read.get(topic_id, 0)) for topic_id in read | ends}
    return replace(position, earlier=earlier)


def carry_offsets(offsets: Offsets, topics: Iterable[Topic]) -> dict[str, dict[int, int]]:
    """Returns offsets that are stored under any ids of some topics, by the present ids."""
    carried = {}
    for topic in topics:
        stored = [one.topic_id for one in topic.ancestors if one.topic_id in offsets]
        if topic.topic_id in offsets:
            carried[topic.topic_id] = dict(offsets[topic.topic_id])
        elif stored:
            carried[topic.topic_id] = _shared_with(stored[-1], topic, offsets[stored[-1]])
    return carried


def under_all_ids(offsets: dict[str, dict[int, int]], topics: Iterable[Topic]) -> dict[str, dict[int, int]]:
    """Returns offsets under their topics' present ids and also under the earlier ids.

    If the same backup is restored a second time, the new topic knows only the earlier ids, and not the present one.
    """
    return {
        ancestor.topic_id: _shared_with(ancestor.topic_id, topic, offsets[topic.topic_id])
        for topic in topics
        if topic.topic_id in offsets
        for ancestor in topic.ancestors
    } | offsets


def _shared_with(ancestor_id: str, topic: Topic, offsets: Mapping[int, int]) -> dict[int, int]:
    return {number: min(at, shared_ends(topic.ancestors, number)[ancestor_id]) for number, at in offsets.items()}


def _known_ends(topic: Topic, partition: int) -> dict[str, int]:
    """Returns the shared end of each ancestor whose backup has recorded its end offsets.

    Without those, it is unknown which of the ancestor's offsets belong to new records by now.
    """
    ends = shared_ends(topic.ancestors, partition)
    return {one.topic_id: ends[one.topic_id] for one in topic.ancestors if one.end_offsets}

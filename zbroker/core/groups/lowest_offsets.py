"""Finds the lowest offsets that consumer groups have committed in some topics.

A replica of a compacted topic asks for them, and keeps the tombstones from there on: a group that missed a tombstone
would never learn that the key is deleted. The groups of `produce --once` read nothing, and do not count.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from zbroker.core.groups.offsets import first_added
from zbroker.core.groups.state import Group, GroupsState
from zbroker.core.groups.topic_catalog import TopicCatalog
from zbroker.protocol.view_notes import is_final_rows_note
from zbroker.shared.lag import LOAD_PREFIX

OFFSET_MAX = 1 << 62
"""The largest offset that nodes send each other. A group may commit a larger one."""


def lowest_offsets(
    state: GroupsState, topic_ids: Iterable[str], catalog: TopicCatalog
) -> list[tuple[str, int, int, int, str]]:
    """Returns topic id, partition, offset, leader epoch and group of the lowest committed offset of each epoch.

    Offsets of different epochs cannot be compared here: only a replica knows where each epoch ends.
    """
    wanted = set(topic_ids)
    lowest: dict[tuple[str, int, int], tuple[int, str]] = {}
    for group in state.groups.values():
        if wanted.isdisjoint(group.offsets) or group.name.startswith(LOAD_PREFIX):
            continue
        for topic_id in filter(wanted.__contains__, group.offsets):
            for number, offset, epoch in _positions(group, topic_id, catalog):
                place = topic_id, number, epoch
                lowest[place] = min((offset, group.name), lowest.get(place, (OFFSET_MAX, group.name)))
    return [(topic_id, number, offset, epoch, name) for (topic_id, number, epoch), (offset, name) in lowest.items()]


def _positions(group: Group, topic_id: str, catalog: TopicCatalog) -> Iterator[tuple[int, int, int]]:
    """Yields number, offset and leader epoch of each partition of a topic that a group reads, or has yet to read."""
    positions = group.offsets[topic_id]
    if 0 in positions and is_final_rows_note(positions[0].metadata):
        return  # a view does not read its own topic
    for number, value in positions.items():
        yield number, value.offset, value.leader_epoch
    if (added := first_added(group, topic_id)) and topic_id in catalog.by_id:
        # A key that the group has read may have moved to an added partition, and be deleted there.
        numbers = range(added, len(catalog.by_id[topic_id].leaders))
        yield from ((number, 0, -1) for number in numbers if number not in positions)

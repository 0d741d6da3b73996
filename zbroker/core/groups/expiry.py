"""Decides when an unused group expires, and what is remembered of it afterwards.

A group is in use while it has members or pending offsets, and whenever offsets are committed, also by a reset. Both
times are recorded, so a change of the coordinator does not matter. An unused group lasts as long as the topic that
keeps its records longest, within the cluster's bounds. The group of a stream app lasts as long as the app, and
that of a view as long as the view's topic: only these offsets show that records have expired unread.

Each expired offset leaves an `ExpiredRecord`, so that the next consumer can tell an expired group from a new group. The
record stays until the partition is committed again, its topic is deleted, or newer ones push it out.

Offsets that are deleted with their topic leave a single such record for the group, without a topic id. It names no
topic, since a coordinator that takes over after the deletion does not know the name. Older versions delete the record.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from zbroker.core.groups.description import group_by_topic
from zbroker.core.groups.records import ExpiredRecord, OffsetKey, OffsetRecord, Record
from zbroker.core.groups.state import Group, GroupsState
from zbroker.core.groups.topic_catalog import TopicCatalog
from zbroker.protocol.messages import TopicPartitions
from zbroker.protocol.view_notes import is_view_note

EXPIRED_MAX = 20_000
"""Expired offsets that one partition of the internal topic remembers."""


class OffsetsRetention(NamedTuple):
    """The least and the most ms of run time for which the offsets of an unused group are kept."""

    shortest: int
    longest: int


def last_used(group: Group) -> int | None:
    """Returns the run time at which a group became empty or last committed, or None if it is in use now.

    An offset that nobody commits any more, as its partition gets no records, stays for as long as its group does.
    """
    if group.members or group.pending or group.empty_since is None:
        return None
    commits = (value.run_time for positions in group.offsets.values() for value in positions.values())
    return max(group.empty_since, max(commits, default=group.empty_since))


def unused_groups(state: GroupsState, catalog: TopicCatalog, run_time: int, least: int) -> list[tuple[int, Group]]:
    """Returns the groups that have been unused for `least` ms or more, with that time, the longest unused first."""
    found = []
    for group in state.groups.values():
        used = last_used(group)
        if used is not None and run_time - used >= least and not _is_kept(group, catalog):
            found.append((run_time - used, group))
    return sorted(found, key=lambda pair: -pair[0])


def _is_kept(group: Group, catalog: TopicCatalog) -> bool:
    """Returns whether a group belongs to an app or a view that still exists."""
    notes = (value.metadata for positions in group.offsets.values() for value in positions.values())
    return catalog.has_app(group.name) or (group.name in catalog.by_name and any(map(is_view_note, notes)))


def lifetime(group: Group, catalog: TopicCatalog, retention: OffsetsRetention, *, is_remembered: bool) -> int:
    """Returns the ms for which a group is kept while it is unused.

    Args:
        is_remembered: whether an expiry can be stored. If not, no consumer would be told, so it is put off.
    """
    longest = retention.shortest
    for topic_id in group.offsets:
        kept = catalog.by_id[topic_id].retention
        if kept is None or not is_remembered:
            return retention.longest
        longest = max(longest, kept)
    return min(longest, retention.longest)


def remember(group: Group, run_time: int) -> list[ExpiredRecord]:
    """Returns the records which say that a group's offsets have expired."""
    return [
        ExpiredRecord(OffsetKey(group.name, topic_id, partition), run_time)
        for topic_id, positions in group.offsets.items()
        for partition in positions
    ]


def forget(state: GroupsState, group: str) -> list[ExpiredRecord]:
    """Returns the records that forget a group's expired offsets."""
    return [ExpiredRecord(key, None) for key in state.expired.get(group, {})]


def expired_partitions(state: GroupsState, group: str, catalog: TopicCatalog) -> list[TopicPartitions]:
    """Returns the partitions in which a group's offset has expired, and was not committed since."""
    keys = state.expired.get(group, {})
    return group_by_topic(((key.topic_id, key.partition) for key in keys if key.topic_id in catalog.by_id), catalog)


def has_deleted_offsets(state: GroupsState, group: str, catalog: TopicCatalog) -> bool:
    """Returns whether a group has ever had offsets in a topic that is gone."""
    topic_ids = {key.topic_id for key in state.expired.get(group, {})}
    if group in state.groups:
        topic_ids.update(state.groups[group].offsets)
    return not topic_ids <= catalog.by_id.keys()


def of_deleted_topics(state: GroupsState, catalog: TopicCatalog) -> Iterator[Record]:
    """Yields the records that delete the offsets, expired or not, in topics that are gone."""
    for group in state.groups.values():
        for topic_id, positions in group.offsets.items():
            if topic_id not in catalog.by_id:
                yield from (OffsetRecord(OffsetKey(group.name, topic_id, number), None) for number in positions)
    for keys in state.expired.values():
        yield from (ExpiredRecord(key, None) for key in keys if key.topic_id and key.topic_id not in catalog.by_id)


def remember_deleted(deletions: Iterable[Record], run_time: int) -> list[ExpiredRecord]:
    """Returns the records which say that groups have lost offsets with a topic."""
    groups = sorted({record.key.group for record in deletions})
    return [ExpiredRecord(OffsetKey(group, "", 0), run_time) for group in groups]


def beyond_limit(state: GroupsState) -> list[ExpiredRecord]:
    """Returns the records that forget the oldest expired offsets, so that `EXPIRED_MAX` remain."""
    by_age = [(run_time, key) for keys in state.expired.values() for key, run_time in keys.items()]
    return [ExpiredRecord(key, None) for _, key in heapq.nsmallest(len(by_age) - EXPIRED_MAX, by_age)]

"""Finds the copies of a topic's records that have not followed the topic's erasures, so that a finding can name them.

A *copy* is what a bridge, a view or a stream app has made of the records. The nodes cannot look into it. But its
program reads the topic in a group, and commits with its offsets the last erasure that it has followed, or what keeps it
from following. For a view, the erasures of its own topic show how far it has followed. This module compares that with
the topic's erasures.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from zbroker.core.groups.records import OffsetValue
from zbroker.core.groups.state import GroupsState
from zbroker.core.groups.topic_catalog import TopicCatalog
from zbroker.protocol.copies import APP, VIEW, applied_by_view, pending_erasures
from zbroker.protocol.messages import Erasure, Followed
from zbroker.protocol.view_notes import is_view_note


class LaggingCopy(NamedTuple):
    """A copy that has yet to follow an erasure of a topic."""

    topic: str
    group: str
    copy: Followed


def find_lagging(
    state: GroupsState, catalog: TopicCatalog, erasures: Mapping[str, Sequence[Erasure]]
) -> Iterator[LaggingCopy]:
    """Yields each group's copy once for each topic, whether or not its reader runs.

    Args:
        erasures: by topic id; only the topics that have any.
    """
    # If no topic has an erasure, only a copy that reports an obstacle can lag. It does so, for example, after a
    # restore has undone the erasure that it had followed.
    names = state.groups if erasures else sorted({key.group for key in state.obstructed})
    for group in (state.groups[name] for name in names):
        for topic_id, positions in group.offsets.items():
            if topic_id not in catalog.by_id or catalog.by_id[topic_id].restoring:
                continue
            own = erasures.get(topic_id, ())
            copies = {value.followed for value in positions.values() if value.followed is not None}
            if own and not copies and catalog.has_app(group.name):  # it has not run since the upgrade
                copies = {Followed(APP, group.name)}
            elif own and group.name in catalog.by_name and _is_view_input(positions):
                output = erasures.get(catalog.by_name[group.name].topic_id, ())
                copies = {Followed(VIEW, group.name, applied_by_view(own, output))}
            # A node's metadata may lack the newest erasure for a moment, so an unknown one is its reader's to report.
            behind = [one for one in copies if one.obstacle or pending_erasures(one.kind, own, one.erasure)]
            if behind:
                copy = max(behind, key=lambda one: (one.obstacle, one.name, one.erasure))
                yield LaggingCopy(catalog.by_id[topic_id].name, group.name, copy)


def _is_view_input(positions: Mapping[int, OffsetValue]) -> bool:
    return 0 in positions and is_view_note(positions[0].metadata)

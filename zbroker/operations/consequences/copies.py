"""Finds the copies of a topic, and says what an erasure would do to each, before the user confirms it.

A *copy* is what a reader keeps of a topic's records: an SQL table, a mirror, an archive, a view, or an app's state. The
cluster has no list of them. But each such reader says what it is when it commits its group's offsets, so the offsets of
all groups are read.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from zbroker.client.admin import group_operations
from zbroker.client.admin.operations import send_all
from zbroker.client.admin.requests import AdminRequest, GroupCoordinator
from zbroker.client.records import APP_NOTES
from zbroker.errors import Forbidden
from zbroker.protocol import messages
from zbroker.protocol.copies import ALWAYS, APP, VIEW, concerns, would_stop
from zbroker.protocol.view_notes import is_final_rows_note, is_view_note
from zbroker.shared.lag import LOAD_PREFIX
from zbroker.shared.notify_groups import named_group

GROUPS_TOGETHER = 200


class Copies(NamedTuple):
    """The readers of a topic, for one erasure.

    Attributes:
        following: the copies that lose the records, such as `the view totals`.
        stopping: the apps that stop.
        keeping: the copies that the erasure does not concern.
        others: the other groups that have read the topic.
        silent: the groups whose coordinators do not answer.
    """

    following: Sequence[str] = ()
    stopping: Sequence[str] = ()
    keeping: Sequence[str] = ()
    others: Sequence[str] = ()
    silent: Sequence[str] = ()


async def fetch_offsets(groups: Iterable[str]) -> tuple[dict[str, list[messages.GroupOffset]], list[str]]:
    """Returns the offsets of those groups that the user may see, and the groups whose coordinators do not answer."""
    names = list(groups)
    offsets, silent = {}, []
    for first in range(0, len(names), GROUPS_TOGETHER):
        some = names[first : first + GROUPS_TOGETHER]
        requests = [AdminRequest(messages.FetchOffsets(group=name), GroupCoordinator(name)) for name in some]
        for name, outcome in zip(some, await send_all(requests), strict=True):
            if isinstance(outcome, messages.FetchOffsetsReply):
                offsets[name] = [one for one in outcome.offsets if one.offset >= 0]
            elif not isinstance(outcome, Forbidden):
                silent.append(name)
    return offsets, silent


async def fetch_all_offsets() -> tuple[dict[str, list[messages.GroupOffset]], list[str]]:
    """Returns what `fetch_offsets` does, for the groups of all readers."""
    groups = await group_operations.groups()
    return await fetch_offsets(group.name for group in groups if not group.name.startswith(LOAD_PREFIX))


async def find_copies(topic: messages.Topic, erasure: messages.Erasure) -> Copies:
    """Returns what an erasure does to the readers of a topic."""
    offsets, silent = await fetch_all_offsets()
    return sort_readers(offsets, topic, erasure)._replace(silent=silent)


def sort_readers(
    groups: Mapping[str, Sequence[messages.GroupOffset]], topic: messages.Topic, erasure: messages.Erasure
) -> Copies:
    """Returns what an erasure does to those of some groups that have read a topic."""
    following: list[str] = []
    keeping: list[str] = []
    stopping, others = [], []
    for name, offsets in groups.items():
        read = [one for one in offsets if one.topic_id == topic.topic_id and not is_final_rows_note(one.metadata)]
        if not any(one.offset for one in read):
            continue
        copy = next((one.followed for one in read if one.followed), None)
        if any(is_view_note(one.metadata) for one in read):
            copy = messages.Followed(VIEW, name)
        elif copy is None and any(one.metadata in APP_NOTES for one in read):
            copy = messages.Followed(APP, name, stops=ALWAYS)  # it has not run since the upgrade, so that is possible
        if copy is None:
            others.append(named_group(name, groups))
        elif would_stop(copy, erasure):
            stopping.append(copy.name)
        else:
            (following if concerns(copy.kind, erasure) else keeping).append(f"the {copy.kind} {copy.name}")
    return Copies(following, stopping, keeping, list(dict.fromkeys(others)))

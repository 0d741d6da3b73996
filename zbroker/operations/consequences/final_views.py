"""Which views have final rows. Such a view's topic is the only copy of them, and its group says which they are."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from zbroker.base.text import join_names
from zbroker.client.admin import operations
from zbroker.client.admin.requests import GroupCoordinator
from zbroker.client.periods import EARLIEST
from zbroker.client.records import TopicDescription
from zbroker.data.views.definition import find_note
from zbroker.data.views.final_rows import find_final_rows
from zbroker.errors import Forbidden, UnknownGroup, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.view_notes import is_final_rows_note


async def find_final_views(names: Collection[str]) -> list[str]:
    """Returns those of some names that are views with final rows. If a node does not answer, a name counts as one."""
    found = []
    for topic in await operations.topics(internal=False):
        if topic.name in names and topic.settings["cleanup"] == "compact":
            try:
                found += [topic.name] if await _has_final_rows(topic.name) else []
            except (Forbidden, UnknownGroup):  # whoever runs a view has the right to its group
                continue
            except ZBrokerError:
                found.append(topic.name)
    return found


async def _has_final_rows(name: str) -> bool:
    reply = await operations.ask(messages.FetchOffsets(group=name), messages.FetchOffsetsReply, GroupCoordinator(name))
    offsets = [one for one in reply.offsets if one.offset >= 0]
    if not any(is_final_rows_note(one.metadata) for one in offsets):
        return False
    note, stored = find_note(offsets), find_final_rows(offsets)
    if note is None:  # it went with the offsets of a deleted input
        return True
    if note.definition.start or stored.first_offset or any(floor > EARLIEST for floor in stored.floors.values()):
        return True
    # A stopped worker has not stored what has expired since.
    inputs = [await operations.describe_topic(topic) for topic in sorted({one.topic for one in offsets} - {name})]
    return any(map(_has_lost_records, inputs))


def _has_lost_records(topic: TopicDescription) -> bool:
    """Returns whether a topic has lost its oldest records, or may have. Compaction changes no view's rows."""
    return topic.settings["cleanup"] == "delete" and any(part.start_offset != 0 for part in topic.partitions)


def final_loss(views: Sequence[str]) -> str:
    """Returns what a user agrees to before the topics or groups of these views go; empty if there are none."""
    return f"lose the final rows of {join_names(views)}, which cannot be computed again" if views else ""

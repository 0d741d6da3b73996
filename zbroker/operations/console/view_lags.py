"""Leaves out the lags that views' commits cannot tell. Pure: see `zbroker.client.admin.operations`.

A view follows each record at once, but commits only every `COMMIT_S`, since a commit writes to disk. So the records
behind its offsets are probably done, unless some of them have waited for longer than a commit takes to come.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from zbroker.client.admin.operations import OPTIONAL_TIMEOUT, Operation
from zbroker.client.admin.requests import AdminRequest
from zbroker.client.records import GroupDescription, GroupOffset, TopicPartition
from zbroker.operations.console.progress import BEHIND_S
from zbroker.protocol.messages import ListOffsets, ListOffsetsReply
from zbroker.protocol.view_notes import COMMIT_S, summarize_notes


def without_unknown_lags(groups: Sequence[GroupDescription]) -> Operation[list[GroupDescription]]:
    """Returns the groups. A view whose uncommitted records are all recent has no lag there, but `behind_at_most`."""
    doubted = {group.name: span for group in groups if (span := _span_of(group)) and group.lag}
    lagging = [(one, doubted[group.name]) for group in groups if group.name in doubted for one in group.offsets]
    asked = list({(one.topic, one.partition, span) for one, span in lagging if one.lag})
    replies = (yield [_past_end(*one) for one in asked]) if asked else []
    ends = {one: reply.offset for one, reply in zip(asked, replies, strict=True) if isinstance(reply, ListOffsetsReply)}

    def is_recent(one: GroupOffset, span: float) -> bool:
        if one.high_watermark is None or not one.lag:
            return one.high_watermark is not None
        return ends.get((one.topic, one.partition, span), one.high_watermark) <= one.high_watermark - one.lag

    return [
        replace(group, offsets=tuple(replace(one, lag=None) for one in group.offsets))
        if group.name in doubted and all(is_recent(one, doubted[group.name]) for one in _inputs(group))
        else group
        for group in groups
    ]


def behind_at_most(group: GroupDescription) -> float | None:
    """Returns by how many seconds a view is behind at most, if `without_unknown_lags` has left its lag out."""
    is_left_out = all(one.lag is None and one.high_watermark is not None for one in _inputs(group))
    return _span_of(group) if is_left_out else None


def _span_of(group: GroupDescription) -> float | None:
    """Returns for how many seconds a record may be done and not committed. None if the group's lag is exact."""
    note = summarize_notes(one.note for one in group.offsets)
    pause = note.definition.every / 1000
    # A worker commits when it stops, and before a long pause.
    return BEHIND_S + pause if note.worker == "running" and pause < COMMIT_S and not group.hides_offsets else None


def _inputs(group: GroupDescription) -> list[GroupOffset]:
    return [one for one in group.offsets if one.topic != group.name]


def _past_end(topic: str, partition: int, ago_s: float) -> AdminRequest:
    message = ListOffsets(topic=topic, partition=partition, ago=round(ago_s * 1_000_000))
    return AdminRequest(message, TopicPartition(topic, partition), attempts=1, timeout=OPTIONAL_TIMEOUT)

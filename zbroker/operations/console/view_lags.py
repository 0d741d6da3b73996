"""Hides the lag of a view in the console if that lag probably comes only from the view's rare commits. Pure.

Unless it has `--every`, a view processes each record at once. But it commits only every `COMMIT_S`, since a commit
writes to disk. So a healthy view would nearly always show a lag. If all records behind its offsets have arrived within
the last `BEHIND_S`, plus the view's `--every`, they are probably done. The page then shows that time as the most by
which the view is behind, and no lag. If any record is older, the lag is shown. It is also shown if the worker has
stopped, or if `--every` is at least `COMMIT_S`, since a worker commits when it stops and before a long pause.

To tell, the caller asks the leaders where the partitions ended that long ago (`ends_needed`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from zbroker.client.records import GroupDescription, GroupOffset
from zbroker.operations.console.progress import BEHIND_S
from zbroker.protocol.view_notes import COMMIT_S, summarize_notes

Past = tuple[str, int, float]
"""A topic and its partition, so many seconds ago."""


def ends_needed(groups: Iterable[GroupDescription]) -> set[Past]:
    """Returns the earlier ends that `without_unknown_lag` needs for some groups."""
    return {
        (one.topic, one.partition, span)
        for group in groups
        if (span := _span_of(group))
        for one in group.offsets
        if one.lag
    }


def without_unknown_lag(group: GroupDescription, ends: Mapping[Past, int]) -> GroupDescription:
    """Returns a group. A view whose uncommitted records are all recent has no lag there, but `behind_at_most`."""
    if not (group.lag and (span := _span_of(group))):
        return group
    for one in _inputs(group):
        if (end := one.high_watermark) is None:
            return group
        if one.lag and ends.get((one.topic, one.partition, span), end) > end - one.lag:
            return group
    return replace(group, offsets=tuple(replace(one, lag=None) for one in group.offsets))


def behind_at_most(group: GroupDescription) -> float | None:
    """Returns by how many seconds a view is behind at most, if `without_unknown_lag` has left its lag out."""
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

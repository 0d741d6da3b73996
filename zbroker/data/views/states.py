"""Which views a cluster has, what they read, and how they fare: for `view list` and the console. Pure, without DuckDB.

A view's group loses its offsets, and so its definition, with a deleted input. The empty group and the topic stay.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Literal

import msgspec

from zbroker.client.records import Finding, GroupDescription, TopicDescription
from zbroker.protocol.view_notes import NoteSummary, is_final_rows_note, is_view_note, summarize_notes

ViewState = Literal["running", "failing", "stopped", "finished", "waiting", "unknown"]

VIEW_FINDINGS = ("view_failing", "view_may_be_wrong")


class ViewSummary(msgspec.Struct, frozen=True):
    """A view.

    Attributes:
        inputs: the topics that it reads, with those that do not exist.
        deleted_inputs: those that do not exist.
        refreshed_at: the last committed refresh, in ms.
        problem: the sentence of its finding, which only an administrator gets.
    """

    name: str
    state: ViewState
    inputs: tuple[str, ...]
    deleted_inputs: tuple[str, ...]
    refreshed_at: int | None
    problem: str


def find_views(
    topics: Iterable[TopicDescription],
    groups: Iterable[GroupDescription],
    findings: Iterable[Finding] = (),
    not_current: Collection[str] = (),
) -> list[ViewSummary]:
    """Returns all views, by name.

    Args:
        not_current: the views that fail or are stopped. The nodes tell these to any reader.
    """
    topic_of = {topic.name: topic for topic in topics}
    group_of = {group.name: group for group in groups}
    findings_of: dict[str, list[Finding]] = {}
    for finding in sorted(findings, key=lambda one: not one.unhealthy):
        if finding.code in VIEW_FINDINGS:
            findings_of.setdefault(finding.subject, []).append(finding)
    views = []
    for name in sorted({*group_of, *findings_of, *(name for name, topic in topic_of.items() if topic.view)}):
        topic, group, found = topic_of.get(name), group_of.get(name), findings_of.get(name, [])
        notes = [one.note for one in group.offsets if is_view_note(one.note)] if group else []
        note = summarize_notes(notes) if notes else None
        if note or found or (topic is not None and _is_view_without_note(topic, group)):
            inputs = _inputs_of(name, topic, group, found)
            is_hidden = group is not None and group.hides_offsets
            deleted = () if is_hidden else tuple(one for one in inputs if one not in topic_of)
            state = _state_of(note, group, found, is_current=name not in not_current)
            refreshed_at = (note.refreshed_at or None) if note else None
            views.append(ViewSummary(name, state, inputs, deleted, refreshed_at, found[0].sentence if found else ""))
    return views


def _is_view_without_note(topic: TopicDescription, group: GroupDescription | None) -> bool:
    if group is None:  # with columns, the view has run, and deleting its group has retired it
        return topic.view is not None and not topic.view.columns
    if group.epoch or group.members:  # nobody ever joins a view's group
        return False
    if any(one.offset is not None and not is_final_rows_note(one.note) for one in group.offsets):
        return False
    if topic.view is not None:
        return True
    return topic.settings.get("cleanup") == "compact" and not group.hides_offsets


def _inputs_of(
    name: str, topic: TopicDescription | None, group: GroupDescription | None, findings: Sequence[Finding]
) -> tuple[str, ...]:
    inputs = {one.topic for one in group.offsets if one.offset is not None} if group else set()
    inputs.update(topic.view.inputs if topic and topic.view else ())
    inputs.update(finding.missing_topic for finding in findings if finding.missing_topic)  # it may have no outline
    return tuple(sorted(inputs - {name}))


def _state_of(
    note: NoteSummary | None, group: GroupDescription | None, findings: Sequence[Finding], *, is_current: bool
) -> ViewState:
    if any(finding.unhealthy for finding in findings):
        return "failing"
    if note is None and group is not None and group.hides_offsets:
        return "unknown"
    if note is not None and note.worker == "stopped":
        return "stopped"
    if not is_current:
        return "failing"
    if note is None:
        return "waiting" if group is None else "stopped"
    return "running" if note.worker == "running" else "finished"

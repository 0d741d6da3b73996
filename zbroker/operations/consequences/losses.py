"""Works out how a topic's new settings delete more records than its old ones, and what they do to views. Pure.

`settings` and `resources.yaml` use this to warn before a change. No record is read here. A view is affected if the
topic is its output or one of its inputs. The old and the new settings are put to the checks that the view's worker
makes, and a check that fails only with the new ones is reported. So is an input that becomes compacted.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from zbroker.client.records import GroupDescription, TopicDescription
from zbroker.data.views import rules
from zbroker.data.views.definition import Definition, newest_note
from zbroker.errors import InvalidRequest
from zbroker.protocol import messages
from zbroker.shared.topics import TopicSettings


class Losses(NamedTuple):
    """How new settings delete records that the old settings keep.

    Attributes:
        age, size: the new limit, if it is tighter than before.
        compacts: whether compaction is turned on.
    """

    age: int | None
    size: int | None
    compacts: bool


def losses_of(old: TopicSettings, new: TopicSettings) -> Losses:
    """Returns what a change of settings deletes, whatever records the topic has."""

    def tighter(before: int | None, after: int | None) -> int | None:
        is_tighter = new.deletes and after is not None and (before is None or not old.deletes or after < before)
        return after if is_tighter else None

    age, size = tighter(old.retention, new.retention), tighter(old.retention_size, new.retention_size)
    return Losses(age, size, new.compacts and not old.compacts)


def affected_views(
    groups: Sequence[GroupDescription], topic: TopicDescription, after: Mapping[str, Any]
) -> Iterator[str]:
    """Yields a sentence for each view that a topic's new settings stop, or whose rows they change."""
    old, new = (messages.Topic(name=topic.name, settings=dict(settings)) for settings in (topic.settings, after))
    for group in groups:
        note = newest_note(one.note for one in group.offsets)
        if note is None:
            continue
        if group.name == topic.name:
            if _output_problem(note.definition, new) and not _output_problem(note.definition, old):
                yield f"the view {group.name} stops, since it needs these settings of its topic as they are"
        elif any(one.topic == topic.name for one in group.offsets):
            yield from _effects_on_reader(group.name, note.definition, old, new)


def _output_problem(definition: Definition, topic: messages.Topic) -> bool:
    try:
        rules.check_output(topic, definition)
    except InvalidRequest:
        return True
    return False


def _effects_on_reader(view: str, definition: Definition, old: messages.Topic, new: messages.Topic) -> Iterator[str]:
    before, after = (rules.source_of(topic, is_archived=False) for topic in (old, new))
    if after.is_compacted and not before.is_compacted:
        outcome = "stops, unless it has another input for --each to split" if definition.each else "changes its rows"
        yield f"the view {view} then sees only the newest record of each key of {new.name}, and {outcome}"
    try:
        rules.check_expiry(definition, before)
    except InvalidRequest:  # it has stopped already, or has an archive, which the cluster does not store
        return
    try:
        rules.check_expiry(definition, after)
    except InvalidRequest as error:
        yield f"the view {view} stops, unless it has an archive of {new.name}: {error}"

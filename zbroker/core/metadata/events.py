"""The cluster's history for people: what each batch of the metadata log has changed, as events.

Every node derives the same events from the same batches, so they take no write of their own. Snapshots keep the newest
ones. No decision depends on them.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

from zbroker.core.metadata import records
from zbroker.core.metadata.records import IsrChanged, LeaderChanged, MetadataRecord
from zbroker.core.metadata.state import ClusterState
from zbroker.protocol.messages import ClusterEvent

EVENTS_MAX = 200
"""Events that are kept of each class (`_class_of`). So a script that creates topics pushes out no node's failure."""
MERGE_MS = 5000
"""Leaderships and replicas come back in many small steps. Steps that are closer than this become one event."""

_COUNTED = {
    "leaders_moved": "{partitions} got another leader",
    "leaders_missing": "no leader for {partitions}",
    "replicas_behind": "{replicas} fell out of sync",
    "replicas_in_sync": "{replicas} caught up",
    "partitions_moved": "{partitions} moved to other nodes",
}
_FENCED = {"gone": "is gone", "silent": "fell silent", "stopped": "stopped in order", "stalled": "has a stalled disk"}


def events_after(
    state: ClusterState, batch: Sequence[MetadataRecord], offset: int, time: int
) -> tuple[ClusterEvent, ...]:
    """The history with a batch that is about to be applied to the state.

    Args:
        offset, time: of the batch's first record; the time is the controller's, in ms since the epoch.
    """
    found = [
        ClusterEvent(offset + index, time, *described)
        for index, record in enumerate(batch)
        if (described := _describe(state, record, batch))
    ]
    history = list(state.events)
    if not found:
        steps = [kind for record in batch if (kind := _step(state, record))]
        for index, kind in enumerate(dict.fromkeys(steps)):
            found.append(_merge(history, kind, steps.count(kind), offset + index, time))
    return _trim(history + found) if found else state.events


def _describe(
    state: ClusterState, record: MetadataRecord, batch: Sequence[MetadataRecord]
) -> tuple[str, str, str] | None:
    """Kind, subject and sentence of a record that is an event by itself."""
    match record:
        case records.ClusterCreated():
            return "cluster_created", "", f"cluster {record.name} was formed"
        case records.NodeRegistered(node=node):
            what = "was restarted" if state.is_up(node) else "is back" if node in state.nodes else "joined the cluster"
            return "node_up", node, f"{node} {what}{_new_leaders(batch)}"
        case records.NodeFenced(node=node, reason=reason):
            sentence = f"{node} {_FENCED.get(reason, reason)}{_new_leaders(batch, record.after_ms)}"
            return "node_stopped" if reason == "stopped" else "node_down", node, sentence
        case records.NodeDrained(node=node):
            what = "was drained" if record.drained else "may lead again"
            return "node_drained", node, f"{node} {what}{_new_leaders(batch)}"
        case records.NodeLeaving(node=node):
            what = "is being removed" if record.leaving else "stays: its removal was cancelled"
            return "node_leaving", node, f"{node} {what}"
        case records.NodeSlowed(node=node, part=None):
            return "node_sound", node, f"{node} is no longer slower than the other nodes, and may lead again"
        case records.NodeSlowed(node=node, part=part):
            return "node_slow", node, f"{node} has a slow {part}, and hands over its leaderships"
        case records.NodeForgotten(node=node):
            return "node_forgotten", node, f"{node} was removed from the cluster"
        case records.ServiceStopped(name=name):
            what = "stopped" if record.stopped else "started"
            return f"service_{what}", name, f"service {name} was {what}"
        case records.VotersChanged():
            return "voters_changed", "", f"the voters are now {', '.join(sorted(record.voters))}"
        case records.TopicCreated(name=name):
            return "topic_created", name, f"topic {name} was created with {_count(len(record.replicas), 'partition')}"
    return _describe_topic_change(state, record)


def _describe_topic_change(state: ClusterState, record: MetadataRecord) -> tuple[str, str, str] | None:
    topic = state.topics.get(getattr(record, "topic_id", ""))
    if topic is None:
        return None
    match record:
        case records.TopicDeleted():
            return "topic_deleted", topic.name, f"topic {topic.name} was deleted"
        case records.RecordsErased() if not record.erasure.is_compaction:
            return "topic_erased", topic.name, f"records of topic {topic.name} were erased"
        case records.TopicAltered() if record.settings != topic.settings:
            old, new = topic.settings.to_strings(), record.settings.to_strings()
            changes = ", ".join(f"{name} from {old[name]} to {new[name]}" for name in new if new[name] != old[name])
            return "topic_altered", topic.name, f"topic {topic.name} was changed: {changes}"
        case records.UncleanLeaderElected() | LeaderChanged(unclean=True):
            where = f"{topic.name}/{record.partition}"
            return "topic_unclean", topic.name, f"{where} had an unclean election: records may be lost"
    return None


def _new_leaders(batch: Sequence[MetadataRecord], after_ms: int = -1) -> str:
    leaders = [record.leader for record in batch if isinstance(record, LeaderChanged)]
    missing, text = leaders.count(None), ""
    if len(leaders) > missing:
        text = f", {_count(len(leaders) - missing, 'new leader')} chosen"
        text += f" after {max(1, after_ms):,} ms" if after_ms >= 0 else ""
    return f"{text}, no leader for {_count(missing, 'partition')}" if missing else text


def _step(state: ClusterState, record: MetadataRecord) -> str | None:
    """The kind of event to which a change of one partition counts."""
    if isinstance(record, records.ReplicasChanged):
        return "partitions_moved" if record.target is None else None
    if not isinstance(record, LeaderChanged | IsrChanged):
        return None
    topic = state.topics.get(record.topic_id)
    if topic is None or record.partition >= len(topic.partitions):
        return None
    before = topic.partitions[record.partition]
    if isinstance(record, LeaderChanged) and record.leader != before.leader:
        return "leaders_moved" if record.leader else "leaders_missing"
    if len(record.isr) == len(before.isr):
        return None
    return "replicas_in_sync" if len(record.isr) > len(before.isr) else "replicas_behind"


def _merge(history: list[ClusterEvent], kind: str, count: int, offset: int, time: int) -> ClusterEvent:
    """The event of some steps. Takes an event out of the history if the steps continue it."""
    replaces = -1
    recent = takewhile(lambda one: one.kind in _COUNTED and 0 <= time - one.time < MERGE_MS, reversed(history))
    if last := next((one for one in recent if one.kind == kind), None):
        history.remove(last)
        count, replaces = count + last.count, last.offset if last.replaces < 0 else last.replaces
    sentence = _COUNTED[kind].format(partitions=_count(count, "partition"), replicas=_count(count, "replica"))
    return ClusterEvent(offset, time, kind, "", sentence, count, replaces)


def _class_of(kind: str) -> int:
    return 0 if kind in _COUNTED else 1 if kind.startswith("topic_") else 2


def _trim(history: list[ClusterEvent]) -> tuple[ClusterEvent, ...]:
    """Drops the oldest events of each class that has too many. It counts kinds, since every new topic pays for it."""
    excess = [-EVENTS_MAX] * 3
    kinds = [event.kind for event in history]
    for kind in dict.fromkeys(kinds):
        excess[_class_of(kind)] += kinds.count(kind)
    for which, count in enumerate(excess):
        for _ in range(count):
            del history[next(at for at, event in enumerate(history) if _class_of(event.kind) == which)]
    return tuple(history)


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"

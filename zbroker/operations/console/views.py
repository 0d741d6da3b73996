"""Builds the data about nodes, topics and groups that the console sends to a browser page. Pure.

The "views" here are what one open page knows (`ClusterView`, `GroupsView`), and not SQL views. The time is an argument,
in seconds.

A page should show a fail-over at once, but sizes and offsets cost a request to every node. So there are two sources.
Nodes push each change of the nodes, leaders and replicas (`on_change`). The *figures*, which are sizes, offsets and
findings, are polled every few seconds (`on_figures`); one such poll is a *look*. `ClusterView` joins the newest leaders
with the figures of the last look. Rates come from the difference between two looks.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from zbroker.client.catch_up import estimate_catch_up
from zbroker.client.empty_nodes import rebalance_hint
from zbroker.client.records import (
    ClusterOverview,
    GroupDescription,
    GroupOffset,
    PartitionDescription,
    TopicDescription,
)
from zbroker.operations.console.moves import MovesView, describe_share
from zbroker.operations.console.progress import EndHistory
from zbroker.operations.console.view_lags import behind_at_most
from zbroker.protocol.messages import TopicSchema
from zbroker.protocol.view_notes import is_view_note
from zbroker.shared.mqtt.routes import STATE_TOPIC
from zbroker.shared.schemas.fields import schema_fields
from zbroker.shared.topics import is_internal
from zbroker.streams.topology import is_app_topic

RATE_SPAN_S_MIN, RATE_SPAN_S_MAX = 0.9, 30
"""How old the look may be from which a rate is measured. A shorter span is noisy, and a longer one is out of date."""
CATCH_UP_SAMPLES = 6
"""A group's rate is taken over so many looks, because members commit only now and then."""


def to_json(value: Any) -> bytes:
    """JSON in which every integer is text: a browser would round those beyond 53 bits.

    >>> to_json({"offset": 2**53 + 1, "rate": 1.5, "up": True})
    b'{"offset":"9007199254740993","rate":1.5,"up":true}'
    """
    return msgspec.json.encode(_integers_as_text(msgspec.to_builtins(value)))


def _integers_as_text(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _integers_as_text(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_integers_as_text(item) for item in value]
    return str(value) if type(value) is int else value


class RateMeter:
    """Measures each partition's records a second from the growth of its high watermark between two looks.

    All pages of one signed-in browser (a *visit*, see `access`) share a meter, so a newly opened page has rates at
    once. The rate that a leader reports is used only while there is no earlier look of a suitable age: it lags by
    seconds, and begins at zero after a fail-over.
    """

    def __init__(self) -> None:
        self._looks: deque[tuple[float, dict[tuple[str, int], int | None]]] = deque(maxlen=8)
        self.ends = EndHistory()

    def measure(self, found: ClusterOverview, now: float) -> dict[tuple[str, int], PartitionDescription]:
        """Records a look, and returns all partitions with their rates, by topic id and number."""
        logs = {(topic.id, part.partition): part for topic in found.topics for part in topic.partitions}
        usable = (look for look in reversed(self._looks) if RATE_SPAN_S_MIN <= now - look[0] <= RATE_SPAN_S_MAX)
        then, before = next(usable, (now, {}))
        for place, part in logs.items():
            if (earlier := before.get(place)) is not None and part.high_watermark is not None:
                logs[place] = replace(part, records_rate=max(0, part.high_watermark - earlier) / (now - then))
        ends = {place: part.high_watermark for place, part in logs.items()}
        self._looks.append((now, ends))
        self.ends.add(ends, now)
        return logs


class ClusterView:
    """What one page knows of the cluster."""

    def __init__(self, meter: RateMeter) -> None:
        self._meter = meter
        self._moves = MovesView()
        self.newest: ClusterOverview | None = None
        self._measured: ClusterOverview | None = None
        self._measured_at = 0.0
        self._logs: dict[tuple[str, int], PartitionDescription] = {}

    def on_change(self, found: ClusterOverview) -> None:
        """Takes nodes and leaders, unless newer ones are known."""
        known = self.newest
        if known is None or found.cluster.id != known.cluster.id or found.cluster.version >= known.cluster.version:
            self.newest = found

    def on_figures(self, found: ClusterOverview, now: float) -> None:
        """Takes sizes and offsets."""
        self.on_change(found)
        self._moves.on_figures(found.moves, now)
        self._logs, self._measured, self._measured_at = self._meter.measure(found, now), found, now

    @property
    def pause(self) -> float:
        """Seconds until the figures are asked for again: longer in an idle cluster, and in a large one."""
        return (1 if any(part.records_rate for part in self._logs.values()) else 2) + len(self._logs) / 500

    def topics(self) -> list[TopicDescription]:
        """Returns all topics, with their newest leaders and figures."""
        assert self.newest is not None
        return [self._with_figures(topic) for topic in self.newest.topics]

    def describe(self, topic_name: str) -> dict[str, Any]:
        """The data of the event `cluster`, with the partitions of one topic."""
        assert self.newest is not None
        cluster, measured = self.newest.cluster, self._measured or self.newest
        topics = self.topics()
        partitions = [part for topic in topics for part in topic.partitions]
        own = [part for topic in topics if not is_bookkeeping(topic.name) for part in topic.partitions]
        figures = {node.name: node for node in measured.cluster.nodes if node.alive}
        nodes = [
            asdict(
                replace(figures.get(node.name, node), voter=node.voter, drained=node.drained) if node.alive else node
            )
            | {"rate": _rate(part for part in own if part.leader == node.name)}
            | {"leading": sum(part.leader == node.name for part in partitions)}
            | {"stored": sum(part.size or 0 for part in own if node.name in part.replicas)}
            | {"leaving": node.leaving, "share": describe_share(node.name, topics)}
            | {"silent": bool(self._measured) and node.name in figures and figures[node.name].uptime is None}
            for node in cluster.nodes
        ]
        chosen = next((topic for topic in topics if topic.name == topic_name), None)
        return {
            "id": cluster.id, "name": cluster.name, "controller": _controller(cluster.controller, nodes),
            "user": self.newest.user, "moves": self._moves.describe(topics), "hint": rebalance_hint(measured.cluster),
            "nodes": nodes, "links": _links(own), "topics": [_summary(topic) for topic in topics],
            "topic": chosen, "fields": _labels(chosen.schema) if chosen else [],
            "schema_text": _indented(chosen.schema) if chosen and chosen.schema else "",
            "findings": measured.cluster.findings, "can_lose": measured.cluster.can_lose,
            "limited_by": measured.cluster.limited_by, "settings": measured.settings, "measured_at": self._measured_at,
        }  # fmt: skip

    def _with_figures(self, topic: TopicDescription) -> TopicDescription:
        partitions = (
            replace(
                self._logs.get((topic.id, part.partition), part),
                leader=part.leader,
                isr=part.isr,
                replicas=part.replicas,
                target=part.target,
            )
            for part in topic.partitions
        )
        return replace(topic, partitions=tuple(partitions))


def is_bookkeeping(topic: str) -> bool:
    """Returns whether a topic's records are the cluster's or an app's bookkeeping, which nobody thinks of as sent."""
    return is_internal(topic) or is_app_topic(topic) or topic == STATE_TOPIC


def _controller(name: str | None, nodes: list[dict[str, Any]]) -> str | None:
    """Returns the controller to show, or None if the cluster seems to have lost its majority.

    The metadata may be from before that loss, and still name a controller. The name is shown if that node itself
    answers, or else if a majority of the voters answer.
    """
    answers = {node["name"]: node["alive"] and not node["silent"] for node in nodes if node["voter"]}
    return name if answers.get(name) or 2 * sum(answers.values()) > len(answers) else None


def _rate(partitions: Iterable[PartitionDescription]) -> float:
    return round(sum((part.records_rate or 0.0 for part in partitions), 0.0), 1)


def _links(partitions: Iterable[PartitionDescription]) -> list[tuple[str, str, float]]:
    """The records per second that each leader copies to each of its followers."""
    rates: dict[tuple[str, str], float] = defaultdict(float)
    for part in partitions:
        for follower in part.isr:
            if part.leader and follower != part.leader:
                rates[part.leader, follower] += part.records_rate or 0.0
    return [(*pair, round(rate, 1)) for pair, rate in rates.items()]


@lru_cache(maxsize=16)
def _labels(schema: TopicSchema | None) -> list[dict[str, str]]:
    """Returns the fields for which a schema has a title or a unit."""
    fields = schema_fields(schema).items()
    return [{"name": name, "title": one.title, "unit": one.unit} for name, one in fields if one.title or one.unit]


@lru_cache(maxsize=16)
def _indented(schema: TopicSchema) -> str:
    """Returns a schema's text with indentation. A browser that parsed the text would round its numbers."""
    return msgspec.json.format(schema.text)


def edition_of(erasures: int, erasing: Sequence[str], settings: Mapping[str, str | int]) -> int:
    """Returns a topic's *edition*, a number that grows whenever a page has to read the topic's records again.

    A browser compares it with the edition at which it has read its records, so that it does not keep showing erased
    ones. Each erasure adds 2. A compacted topic serves the earlier versions of a view's rows until its nodes have
    finished the erasure, so its edition is 1 lower until then, and the page reads once more at the end.

    Args:
        erasures: how many erasures the topic has.
        erasing: the nodes that have not finished them.
    """
    return 2 * erasures - (bool(erasing) and settings.get("cleanup") != "delete")


def _summary(topic: TopicDescription) -> dict[str, Any]:
    parts, replicas = topic.partitions, int(topic.settings["replicas"])
    known = all(part.size is not None for part in parts)
    return {
        "name": topic.name,
        "replicas": replicas,
        "leaders": [part.leader for part in parts],
        "under_replicated": sum(len(part.isr) < min(replicas, len(part.replicas)) for part in parts),
        "damaged": any(part.damaged for part in parts),
        "has_gaps": topic.has_gaps,
        "edition": edition_of(topic.erasures, topic.erasing, topic.settings),
        "expired": sum(part.start_offset or 0 for part in parts) if known else None,
        "size": sum(part.size or 0 for part in parts) if known else None,
        "unpacked_size": sum(part.unpacked_size or 0 for part in parts) if known else None,
        "records": sum((part.high_watermark or 0) - (part.start_offset or 0) for part in parts) if known else None,
        "rate": _rate(parts) if known else None,
    }


class GroupsView:
    """What one page knows of the consumer groups."""

    def __init__(self) -> None:
        self._samples: deque[dict[str, GroupDescription]] = deque(maxlen=CATCH_UP_SAMPLES)

    def describe(
        self, groups: Sequence[GroupDescription], name: str, topics: Iterable[TopicDescription] = ()
    ) -> list[dict[str, Any]]:
        """Records a look at the groups, and returns their data. Only the group `name` has its members and offsets.

        A group's `pace` is its rate, and the seconds that it needs to catch up. `counts_erased` says that its lag may
        include erased records.
        """
        self._samples.append({group.name: group for group in groups})
        erased = {(topic.name, part.partition): part.erased_below for topic in topics for part in topic.partitions}
        return [self._describe(group, group.name == name, erased) for group in groups]

    def _describe(
        self, group: GroupDescription, details: bool, erased: Mapping[tuple[str, int], int]
    ) -> dict[str, Any]:
        def counts_erased(one: GroupOffset) -> bool:
            unread_from = (one.high_watermark or 0) - (one.lag or 0)
            return bool(one.lag) and unread_from < erased.get((one.topic, one.partition), 0)

        oldest = next(sample[group.name] for sample in self._samples if group.name in sample)
        paces = {place: pace._asdict() for place, pace in estimate_catch_up(oldest, group).items()}
        left = [pace["seconds_left"] for pace in paces.values()]
        total = {
            "rate": sum(pace["rate"] for pace in paces.values()),
            "seconds_left": None if None in left else max(left, default=0.0),
        }
        unknown = any(position.offset is not None and position.lag is None for position in group.offsets)
        found: dict[str, Any] = {
            "name": group.name, "state": group.state, "coordinator": group.coordinator,
            "member_count": len(group.members), "topics": sorted({position.topic for position in group.offsets}),
            "lag": None if unknown or group.hides_offsets else group.lag, "deleted": group.deleted,
            "pace": total if paces else None,
            "is_view": any(is_view_note(position.note) for position in group.offsets),
            "behind_at_most": behind_at_most(group), "counts_erased": any(map(counts_erased, group.offsets)),
        }  # fmt: skip
        if details:
            found["members"] = group.members
            found["offsets"] = [
                asdict(position)
                | {"pace": paces.get((position.topic, position.partition)), "counts_erased": counts_erased(position)}
                for position in group.offsets
            ]
        return found

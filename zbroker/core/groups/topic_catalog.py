"""Gives a group coordinator what it needs to know of the topics, and finds the topics that a subscription means.

A subscription is a list of names and patterns. A name means that topic. A pattern has a `*`, and means every topic that
it fits, except internal topics and the topic of forbidden MQTT messages. A topic into which a backup is being restored
matches nothing, because its readers have to begin at the offsets that are restored with it.

Matching runs on the node's event loop, and a cluster may have thousands of topics. So results are cached, a pattern is
compared only with the names that begin like it, and `cost` lets the coordinator refuse patterns that take too long. A
catalog's topics never change: the node makes a new catalog when the metadata change.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property

import msgspec

from zbroker.shared.topics import app_of_registry, app_registry, matches_pattern, needs_its_name

CACHE_MAX = 4 << 20
"""The cache of matches is emptied beyond this size, counted in characters of subscriptions and in matched topics."""


class CatalogTopic(msgspec.Struct, frozen=True):
    """One topic: its id, its name, and the node that leads each partition (None where there is no leader).

    `restoring`: a backup is being restored into it. `retention`: ms for which it keeps records; None: no limit.
    """

    topic_id: str
    name: str
    leaders: Sequence[str | None]
    restoring: bool = False
    retention: int | None = 0


class TopicCatalog:
    """All topics at one moment.

    Attributes:
        by_id, by_name: the topics.
        racks: node names to racks, for nodes that have one.
        comparisons: the `cost` of all that was matched so far.
    """

    def __init__(self, topics: Iterable[CatalogTopic] = (), racks: Mapping[str, str | None] | None = None) -> None:
        self.by_id: dict[str, CatalogTopic] = {topic.topic_id: topic for topic in topics}
        self.by_name: dict[str, CatalogTopic] = {topic.name: topic for topic in self.by_id.values()}
        self.racks: dict[str, str] = {node: rack for node, rack in (racks or {}).items() if rack is not None}
        self.comparisons = 0
        self._matches: dict[tuple[str, ...], tuple[str, ...]] = {}
        self._cached = 0

    @cached_property
    def _names(self) -> list[str]:
        """The names that a pattern can fit, in order."""
        return sorted(name for name in self.by_name if not needs_its_name(name))

    def _candidates(self, pattern: str) -> range:
        """The places in `_names` of those that begin as a pattern does."""
        prefix = pattern.partition("*")[0]
        return range(bisect_left(self._names, prefix), bisect_left(self._names, prefix + "\U0010ffff"))

    def cost(self, subscription: Iterable[str]) -> int:
        """How many comparisons it takes to match a subscription's patterns: one for each `*` and candidate."""
        return sum(each.count("*") * max(1, len(self._candidates(each))) for each in subscription if "*" in each)

    def matching(self, subscription: Sequence[str]) -> tuple[str, ...]:
        """Ids of the topics that a subscription means, by name; the same object for the same subscription."""
        key = tuple(subscription)
        found = self._matches.get(key)
        if found is None:
            names: set[str] = set()
            for each in key:
                if "*" in each:
                    candidates = (self._names[at] for at in self._candidates(each))
                    names.update(name for name in candidates if matches_pattern(name, each))
                elif each in self.by_name:
                    names.add(each)
            topics = [self.by_name[name] for name in sorted(names)]
            found = tuple(topic.topic_id for topic in topics if not topic.restoring)
            self.comparisons += len(key) + self.cost(key)
            if self._cached > CACHE_MAX:
                self._matches, self._cached = {}, 0
            self._matches[key] = found
            self._cached += sum(map(len, key)) + len(key) + len(found)
        return found

    @cached_property
    def apps(self) -> list[str]:
        """The names of all stream apps, in order."""
        return sorted(filter(None, map(app_of_registry, self.by_name)))

    def has_app(self, name: str) -> bool:
        """Returns whether there is a stream app of this name. The group of the same name belongs to the app."""
        return app_registry(name) in self.by_name

    def partition_counts(self, topic_ids: Iterable[str]) -> dict[str, int]:
        """How many partitions each of these topics has."""
        return {topic_id: len(self.by_id[topic_id].leaders) for topic_id in topic_ids}

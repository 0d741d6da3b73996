"""The topics as a coordinator sees them, and which of them a subscription means.

Owns the rule of matching: a name means itself, and a pattern, which is what has a `*` in it, every topic that it fits;
topics whose names begin with `__` are the system's own and fit no pattern. A topic into which a backup is being
restored matches nothing: its members begin at the offsets that are restored with it. Never knows what else the metadata
say.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from zbroker.topics import is_internal, matches_pattern


class CatalogTopic(msgspec.Struct, frozen=True):
    """One topic: its id, its name, and the node that leads each partition (None where there is no leader).

    `restoring`: a backup is being restored into it.
    """

    topic_id: str
    name: str
    leaders: Sequence[str | None]
    restoring: bool = False


class TopicCatalog:
    """All topics at one moment.

    Attributes:
        by_id, by_name: the topics.
        racks: node names to racks, for nodes that have one.
    """

    def __init__(self, topics: Iterable[CatalogTopic] = (), racks: Mapping[str, str | None] | None = None) -> None:
        self.by_id: dict[str, CatalogTopic] = {topic.topic_id: topic for topic in topics}
        self.by_name: dict[str, CatalogTopic] = {topic.name: topic for topic in self.by_id.values()}
        self.racks: dict[str, str] = {node: rack for node, rack in (racks or {}).items() if rack is not None}
        self._matches: dict[tuple[str, ...], tuple[str, ...]] = {}

    def matching(self, subscription: Sequence[str]) -> tuple[str, ...]:
        """Ids of the topics that a subscription means, by name; the same object for the same subscription."""
        key = tuple(subscription)
        found = self._matches.get(key)
        if found is None:
            names: set[str] = set()
            for each in key:
                if "*" in each:
                    names.update(name for name in self.by_name if not is_internal(name) and matches_pattern(name, each))
                elif each in self.by_name:
                    names.add(each)
            topics = [self.by_name[name] for name in sorted(names)]
            found = tuple(topic.topic_id for topic in topics if not topic.restoring)
            self._matches[key] = found
        return found

    def partition_counts(self, topic_ids: Iterable[str]) -> dict[str, int]:
        """How many partitions each of these topics has."""
        return {topic_id: len(self.by_id[topic_id].leaders) for topic_id in topic_ids}

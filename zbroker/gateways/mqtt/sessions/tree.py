"""Finds the sessions that subscribe to an MQTT topic: a tree of filters, with a cache by MQTT topic.

Each level of a filter is a node, so `a/+/c` is the path `a`, `+`, `c`. A search follows the MQTT topic's own level and
the wildcards at each step, and so does not look at unrelated filters. Its result has one merged subscription for each
session that has the right to the MQTT topic. Devices publish to the same MQTT topics again and again, so results are
cached. Every change of a subscription empties the cache.
"""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.gateways.mqtt.cache import Cache
from zbroker.gateways.mqtt.messages import Message
from zbroker.gateways.mqtt.sessions.session import Session, Subscription, merged

Targets = dict[Session, Subscription]


class _Node:
    """One level of some filters."""

    __slots__ = ("children", "targets")

    def __init__(self) -> None:
        self.children: dict[bytes, _Node] = {}
        self.targets: Targets = {}


class Tree:
    """All subscriptions.

    Attributes:
        targets: by MQTT topic, the sessions that may get it and ask for it. Clear it when rights change.
        level_count: the nodes of the tree.
    """

    def __init__(self) -> None:
        self.targets: Cache[bytes, Targets] = Cache(self._find, _size_of)
        self.level_count = 0
        self._root = _Node()

    def add(self, topic_filter: bytes, session: Session, subscription: Subscription) -> None:
        """Adds or replaces a session's subscription to a filter."""
        node = self._root
        for level in topic_filter.split(b"/"):
            if level not in node.children:
                node.children[level] = _Node()
                self.level_count += 1
            node = node.children[level]
        node.targets[session] = subscription
        self.targets.clear()

    def remove(self, topic_filter: bytes, session: Session) -> None:
        """Removes a subscription, and the levels that only it has needed."""
        levels = topic_filter.split(b"/")
        path = [self._root]
        for level in levels:
            path.append(path[-1].children[level])
        del path[-1].targets[session]
        while levels and not (path[-1].targets or path[-1].children):
            path.pop()
            del path[-1].children[levels.pop()]
            self.level_count -= 1
        self.targets.clear()

    def match(self, session: Session, message: Message) -> Subscription | None:
        """Returns what a session asks of a message, with regard to No Local and to where its subscriptions begin."""
        found = self.targets[message.topic].get(session)
        if found is None:
            return None
        parts = [part for part in found.parts or (found,) if part.takes(message, session.token)]
        return merged(parts) if parts else None

    def _find(self, topic: bytes) -> Targets:
        parts: dict[Session, list[Subscription]] = {}
        for node in self._matching_nodes(topic):
            for session, subscription in node.targets.items():
                parts.setdefault(session, []).append(subscription)
        return {one: merged(some) for one, some in parts.items() if one.account.may("subscribe", topic, one.key)}

    def _matching_nodes(self, topic: bytes) -> Iterator[_Node]:
        nodes = [self._root]
        allows_wildcards = not topic.startswith(b"$")  # only the first level is concerned [MQTT-4.7.2-1]
        for level in topic.split(b"/"):
            if allows_wildcards:
                yield from _children(nodes, b"#")
            nodes = [*_children(nodes, level), *(_children(nodes, b"+") if allows_wildcards else ())]
            if not nodes:
                return
            allows_wildcards = True
        yield from nodes
        yield from _children(nodes, b"#")


def _size_of(topic: bytes, targets: Targets) -> int:
    return len(topic) + 180 + sum(60 + 60 * len(subscription.parts) for subscription in targets.values())


def _children(nodes: list[_Node], level: bytes) -> Iterator[_Node]:
    return (node.children[level] for node in nodes if level in node.children)

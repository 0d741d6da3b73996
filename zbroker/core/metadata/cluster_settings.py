"""Compares the `cluster:` settings in the nodes' configuration files, and decides which topic defaults are in force.

Every node sends its settings when it registers, so the metadata have those of all nodes, even of nodes that are down.
The defaults for new topics must not depend on which node is the controller. So the defaults of the first node to
register are in force until all nodes' files agree on others. Changed defaults take effect once the last node has been
restarted with them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

ClusterSettings = Mapping[str, str]
"""The `cluster:` settings of one node's file, by key: `topics.partitions`, `nodes.node1`, `session_timeout`, …"""

TOPICS, NODES = "topics.", "nodes."


def topic_defaults(settings: ClusterSettings) -> dict[str, str]:
    """The topic defaults among the settings, by the names of the topic settings.

    >>> topic_defaults({"topics.partitions": "4", "session_timeout": "1s"})
    {'partitions': '4'}
    """
    return {key.removeprefix(TOPICS): value for key, value in settings.items() if key.startswith(TOPICS)}


def agreed_defaults(current: dict[str, str] | None, nodes: Collection[ClusterSettings]) -> dict[str, str]:
    """The topic defaults in force.

    Args:
        current: the defaults so far; None if no node has registered yet.
        nodes: the settings of all registered nodes.

    >>> agreed_defaults({"partitions": "4"}, [{"topics.partitions": "6"}, {"topics.partitions": "4"}])
    {'partitions': '4'}
    >>> agreed_defaults({"partitions": "4"}, [{"topics.partitions": "6"}, {"topics.partitions": "6"}])
    {'partitions': '6'}
    """
    first, *others = map(topic_defaults, nodes)
    return first if current is None or all(each == first for each in others) else current


def differences(
    by_node: Mapping[str, ClusterSettings],
) -> Iterator[tuple[str, dict[str, list[str]]]]:
    """The keys whose values differ between the nodes' files. Each comes with the nodes that have each value.

    If a file lacks a key, its value is "", which means the default.

    >>> list(differences({"a": {"x": "1"}, "b": {}, "c": {"x": "1"}}))
    [('x', {'1': ['a', 'c'], '': ['b']})]
    """
    for key in sorted({key for file in by_node.values() for key in file}):
        values: dict[str, list[str]] = {}
        for node, settings in by_node.items():
            values.setdefault(settings.get(key, ""), []).append(node)
        if len(values) > 1:
            yield key, values

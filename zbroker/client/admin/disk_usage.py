"""Turns the nodes' answers to `status` into the sizes and the free space that a move is planned with."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from zbroker.protocol.messages import DiskUsage, StatusReply, Topic


def disk_usage(topic: Topic, topics: Iterable[Topic], statuses: Sequence[StatusReply]) -> DiskUsage:
    """Returns what the controller needs to move one of the topics."""
    sizes = Counter(
        {
            (topic_id, log.partition): log.size
            for each in statuses
            for topic_id, logs in each.logs.items()
            for log in logs
        }
    )
    assigned, of_topic = _bytes_by_node(topics, sizes), _bytes_by_node([topic], sizes)
    usage = DiskUsage(partitions=[sizes[topic.topic_id, number] for number in range(len(topic.partitions))])
    for status in statuses:
        # Earlier moves have a claim on the space that they have not filled yet.
        to_copy = max(0, assigned[status.node] - status.size)
        usage.other_topics[status.node] = max(0, status.size + to_copy - of_topic[status.node])
        if status.disk_free is not None:
            usage.free[status.node] = max(0, status.disk_free - to_copy)
    return usage


def _bytes_by_node(topics: Iterable[Topic], sizes: Counter[tuple[str, int]]) -> Counter[str]:
    found: Counter[str] = Counter()
    for topic in topics:
        for partition in topic.partitions:
            for node in partition.replicas:
                found[node] += sizes[topic.topic_id, partition.partition]
    return found

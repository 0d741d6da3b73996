"""Computes from the nodes' answers to `status` how large a topic's partitions are, and how much room each node has.

The controller needs that to move the topic's replicas without filling a disk. Room that earlier moves will still fill
does not count as free.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from zbroker.protocol.messages import DiskUsage, PartitionStats, StatusReply, Topic


def disk_usage(topic: Topic, topics: Iterable[Topic], statuses: Sequence[StatusReply]) -> DiskUsage:
    """Returns what the controller needs to move one of the topics."""
    logs = {(id_, log.partition): log for each in statuses for id_, led in each.logs.items() for log in led}
    sizes = Counter({key: log.size for key, log in logs.items()})
    assigned, of_topic = _bytes_by_node(topics, sizes), _bytes_by_node([topic], sizes)
    own_logs = [logs.get((topic.topic_id, number)) for number in range(len(topic.partitions))]
    usage = DiskUsage(partitions=[size_of_copy(topic, log) for log in own_logs])
    for status in statuses:
        # Earlier moves have a claim on the space that they have not filled yet.
        to_copy = max(0, assigned[status.node] - status.size)
        usage.other_topics[status.node] = max(0, status.size + to_copy - of_topic[status.node])
        if status.disk_free is not None:
            usage.free[status.node] = max(0, status.disk_free - to_copy)
    return usage


def size_of_copy(topic: Topic, log: PartitionStats | None) -> int:
    """Returns the bytes that a new replica of a log takes on disk, or 0 if no leader has reported the log.

    A compacted topic may still have packed segments from earlier, which a new replica does not pack.
    """
    if log is None:
        return 0
    return log.unpacked_size if log.unpacked_size and topic.settings["cleanup"] != "delete" else log.size


def _bytes_by_node(topics: Iterable[Topic], sizes: Counter[tuple[str, int]]) -> Counter[str]:
    found: Counter[str] = Counter()
    for topic in topics:
        for partition in topic.partitions:
            for node in partition.replicas:
                found[node] += sizes[topic.topic_id, partition.partition]
    return found

"""Delays the controller's answer to a changed topic or an erasure until the topic's replicas have applied it.

A change is committed once a majority of the voters has it. But each replica flushes, checks and serves records as its
own metadata say. So right after `fsync: always` was confirmed, a late replica could still acknowledge unflushed
records. The answer therefore waits for the replicas that are up, for a limited time (`WAIT_MS`), and names those that
are still late. The change itself is never delayed.

If the topic has erasures, the nodes that keep its queues count as replicas, since they may have copies of its records.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from zbroker.core.groups.records import partition_of
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.shared.topics import QUEUES_TOPIC

WAIT_MS = 2000
"""How long an answer waits for the replicas. While nodes keep pausing, the usual extra time (`allowance`) is added."""

OnApplied = Callable[[list[str]], None]
"""Is given the nodes that are not known to have applied the change."""


class _Wait(NamedTuple):
    nodes: set[str]
    end: int
    deadline: int
    on_applied: OnApplied


class LateReplicas:
    """The answers that wait at one controller."""

    def __init__(self, quorum: MetadataQuorum) -> None:
        self._quorum = quorum
        self._waits: list[_Wait] = []

    def when_applied(self, topic_name: str, on_applied: OnApplied, now: int) -> None:
        """Calls `on_applied` once a topic's replicas have applied all committed changes, or the wait is over."""
        end = self._quorum.changed_below
        cluster = self._quorum.cluster_state
        topic, shards = cluster.topic_by_name(topic_name), cluster.topic_by_name(QUEUES_TOPIC)
        nodes = {node for partition in (topic.partitions if topic else ()) for node in partition.replicas}
        for queue in cluster.queues.values():
            if topic and shards and topic.erasures and topic.topic_id in queue.topics:
                nodes.update(shards.partitions[partition_of(queue.name, len(shards.partitions))].replicas)
        self._waits.append(_Wait(nodes, end, now + WAIT_MS + self._quorum.allowance, on_applied))
        self.advance(now)

    def advance(self, now: int) -> None:
        """Ends the waits that are over. Call this after a node has answered, and as time passes."""
        if not self._waits:
            return
        waits, self._waits = self._waits, []
        for wait in waits:
            late = [node for node in sorted(wait.nodes) if self._is_late(node, wait.end)]
            if late and now < wait.deadline:
                self._waits.append(wait._replace(nodes=set(late)))
            else:
                wait.on_applied(late)

    def _is_late(self, node: str, end: int) -> bool:
        # A node that is down applies all metadata before it takes a role again.
        return self._quorum.cluster_state.is_up(node) and self._quorum.applied_by(node) < end

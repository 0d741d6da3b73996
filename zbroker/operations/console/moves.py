"""Describes the moves of replicas between nodes for the console: each node's share, and the progress. Pure.

The cluster reports only how many bytes are left. So the progress and the remaining time are estimated from successive
polls, or *looks*. The time is an argument, in seconds.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import asdict

from zbroker.client.records import MoveProgress, TopicDescription

LISTED_MAX = 10
"""A plan can move thousands of partitions, and each page gets the list with every change."""


def describe_share(node: str, topics: Sequence[TopicDescription]) -> dict[str, int]:
    """Returns a node's replicas and their bytes, now and after all moves. An unfinished copy does not count yet."""
    now: list[int] = []
    after: list[int] = []
    for topic in topics:
        replicas = int(topic.settings["replicas"])
        for part in topic.partitions:
            if node in part.isr or node in part.replicas[:replicas]:  # a move adds its replicas at the end
                now.append(part.size or 0)
            if node in (part.target or part.replicas):
                after.append(part.size or 0)
    return {"replicas": len(now), "size": sum(now), "replicas_after": len(after), "size_after": sum(after)}


class MovesView:
    """What one page knows of the moves. The progress counts from the look at which the most bytes were left."""

    def __init__(self) -> None:
        self._progress: dict[str, Any] | None = None
        self._most_bytes = 0
        self._most_at = 0.0

    def on_figures(self, progress: MoveProgress | None, now: float) -> None:
        """Takes a look at the progress."""
        if progress is None or progress.is_done:
            self._progress = None
            self._most_bytes = 0
            return
        if progress.bytes_left >= self._most_bytes:
            self._most_bytes = progress.bytes_left
            self._most_at = now
        copied = self._most_bytes - progress.bytes_left
        has_estimate = copied and progress.bytes_left and not progress.waiting_for
        self._progress = asdict(progress) | {
            "done": copied / max(1, self._most_bytes),
            "seconds_left": (now - self._most_at) * progress.bytes_left / copied if has_estimate else None,
        }

    def describe(self, topics: Sequence[TopicDescription]) -> dict[str, Any] | None:
        """Returns the progress with the largest moving partitions, or None if nothing is moving or being removed."""
        if self._progress is None:
            return None
        moving = [(topic.name, part) for topic in topics for part in topic.partitions if part.target]
        moving.sort(key=lambda pair: -(pair[1].size or 0))
        largest = [
            {
                "topic": topic,
                "partition": part.partition,
                "size": part.size,
                "leaves": [node for node in part.replicas if node not in part.target],
                "target": part.target,
                "behind": part.missing,
            }
            for topic, part in moving[:LISTED_MAX]
        ]
        return self._progress | {"partitions": len(moving), "largest": largest}

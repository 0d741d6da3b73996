"""Chooses where a group's member begins in a partition that has no committed offset. Pure.

Usually the consumer's `start` decides. But suppose that a group with `start="latest"` reads partitions 0 and 1, and
partition 2 is added while the group is stopped. "latest" would skip all records that it has got since. So the group's
offsets in the other partitions are fetched. They come with the number of the first partition that was added later, and
the partitions from that number on begin at "earliest".
"""

from __future__ import annotations

from zbroker.client.consumer.consumer_settings import StartPosition
from zbroker.client.consumer.fetcher import Fetcher
from zbroker.client.records import TopicPartition
from zbroker.protocol.added_partitions import first_added_of
from zbroker.protocol.messages import FetchOffsetsReply


class GroupStarts:
    """Keeps `"latest"` from skipping the records of partitions that were added while a group was stopped."""

    def __init__(self, fetcher: Fetcher) -> None:
        self._fetcher = fetcher
        self._first_added: dict[str, int] = {}
        """By topic id."""

    def needs_other_offsets(self, tp: TopicPartition) -> bool:
        """Returns whether a partition's start depends on the group's offsets in other partitions."""
        return self._fetcher.start_position(tp) == "latest" and tp not in self._fetcher.settings.starts

    def on_offsets(self, reply: FetchOffsetsReply) -> None:
        """Takes note of committed offsets."""
        for one in reply.offsets:
            if first_added := first_added_of(one):
                self._first_added[one.topic_id] = first_added

    def choose(self, tp: TopicPartition, topic_id: str) -> StartPosition:
        """Returns the start of a partition without a committed offset."""
        if not self.needs_other_offsets(tp):
            return self._fetcher.start_position(tp)
        is_added = topic_id in self._first_added and tp.partition >= self._first_added[topic_id]
        return "earliest" if is_added else "latest"

"""Where a member begins in a partition without a committed offset. Pure."""

from __future__ import annotations

from zbroker.client.consumer.consumer_settings import StartPosition
from zbroker.client.consumer.fetcher import Fetcher
from zbroker.client.records import TopicPartition
from zbroker.protocol.added_partitions import first_added_of, format_mark
from zbroker.protocol.messages import FetchOffsetsReply


class GroupStarts:
    """Keeps `"latest"` from skipping the records of partitions that were added while a group was stopped."""

    def __init__(self, fetcher: Fetcher) -> None:
        self._fetcher = fetcher
        self._first_added: dict[str, int] = {}
        """By topic id."""
        self._writes_marks = True

    def needs_other_offsets(self, tp: TopicPartition) -> bool:
        """Returns whether a partition's start depends on the group's offsets in other partitions."""
        return self._fetcher.start_position(tp) == "latest" and tp not in self._fetcher.settings.starts

    def on_offsets(self, reply: FetchOffsetsReply) -> None:
        """Takes note of committed offsets."""
        self._writes_marks = not reply.keeps_first_added
        for one in reply.offsets:
            if first_added := first_added_of(one):
                self._first_added[one.topic_id] = first_added

    def choose(self, tp: TopicPartition, topic_id: str) -> StartPosition:
        """Returns the start of a partition without a committed offset."""
        if not self.needs_other_offsets(tp):
            return self._fetcher.start_position(tp)
        is_added = topic_id in self._first_added and tp.partition >= self._first_added[topic_id]
        return "earliest" if is_added else "latest"

    def metadata_of(self, tp: TopicPartition, topic_id: str) -> str:
        """Returns the metadata to commit with an offset: a mark, if an older coordinator needs one."""
        if tp.partition != 0 or not self._writes_marks:
            return ""
        first_added = self._first_added.get(topic_id)
        if first_added is None and self._fetcher.settings.start in ("earliest", "latest"):
            first_added = self._fetcher.first_partition_count(tp.topic)
        return "" if first_added is None else format_mark(first_added)

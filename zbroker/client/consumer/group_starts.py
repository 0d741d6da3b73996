"""Where a member begins in a partition without a committed offset, and when it warns of skipped records. Pure."""

from __future__ import annotations

from zbroker.base.text import command_line
from zbroker.client.consumer.consumer_settings import StartPosition
from zbroker.client.consumer.fetcher import Fetcher
from zbroker.client.logger import log
from zbroker.client.records import TopicPartition
from zbroker.protocol.added_partitions import first_added_of, format_mark
from zbroker.protocol.messages import FetchOffsetsReply
from zbroker.shared.topics import APP_TOPIC_PREFIX


class GroupStarts:
    """Keeps `"latest"` from silently skipping the records that arrived while a group was stopped."""

    def __init__(self, group: str, fetcher: Fetcher) -> None:
        self._group = group
        self._fetcher = fetcher
        self._first_added: dict[str, int] = {}
        """By topic id."""
        self._has_read = False
        self._writes_marks = True
        self._unexpected: set[TopicPartition] = set()
        """Partitions that begin at their end, although the application may expect their records."""

    def needs_other_offsets(self, tp: TopicPartition) -> bool:
        """Returns whether a partition's start depends on the group's offsets in other partitions."""
        return self._fetcher.start_position(tp) == "latest" and tp not in self._fetcher.settings.starts

    def on_offsets(self, reply: FetchOffsetsReply) -> None:
        """Takes note of committed offsets."""
        self._has_read |= reply.has_deleted_offsets
        self._writes_marks = not reply.keeps_first_added
        for one in reply.offsets:
            # Without an offset in partition 0, the first members may still be starting.
            self._has_read |= one.partition == 0 and one.offset >= 0
            if first_added := first_added_of(one):
                self._first_added[one.topic_id] = first_added

    def choose(self, tp: TopicPartition, topic_id: str) -> StartPosition:
        """Returns the start of a partition without a committed offset."""
        if not self.needs_other_offsets(tp):
            return self._fetcher.start_position(tp)
        if topic_id in self._first_added:
            return "earliest" if tp.partition >= self._first_added[topic_id] else "latest"
        # A stream app's workers use their group only to share tasks, and read no records through it.
        is_task = tp.topic.startswith(f"{APP_TOPIC_PREFIX}{self._group}.")
        if not is_task and (self._has_read or self._fetcher.settings.until_end):
            self._unexpected.add(tp)
        return "latest"

    def on_start_found(self, tp: TopicPartition, offset: int) -> None:
        """Warns if a start skips records that the application may expect."""
        if tp in self._unexpected and offset > 0:
            reset = command_line(
                "group reset", self._group, topic=tp.topic, partition=tp.partition, to="earliest", yes=True
            )
            log.warning(
                "group %s has no offset in %s/%d, and starts at the latest offset, %d; to read the earlier records, "
                "stop the group's consumers and run `%s`",
                self._group, *tp, offset, reset,
            )  # fmt: skip
        self._unexpected.discard(tp)

    def metadata_of(self, tp: TopicPartition, topic_id: str) -> str:
        """Returns the metadata to commit with an offset: a mark, if an older coordinator needs one."""
        if tp.partition != 0 or not self._writes_marks:
            return ""
        first_added = self._first_added.get(topic_id)
        if first_added is None and self._fetcher.settings.start in ("earliest", "latest"):
            first_added = self._fetcher.first_partition_count(tp.topic)
        return "" if first_added is None else format_mark(first_added)

"""Where a URL starts in a partition of `--topic` for which its group has no offset."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Iterable

from zbroker import Admin, Consumer, TopicPartition
from zbroker.client.records import GroupOffset, TopicDescription
from zbroker.errors import UnknownGroup, UnknownTopic, ZBrokerError
from zbroker.notify.context import Context
from zbroker.notify.shared_ledger import FirstTopicIds, ledger_topic

Offsets = dict[tuple[str, int], int]

EXPIRED = "the group's offsets have expired, so alarms may be missing"
RECREATED = "the topic was deleted and created again, so alarms may be missing"


class AlarmStarts:
    """Skips only a topic's *history*: the records from before the named group was first used for the topic."""

    def __init__(self, context: Context, group: str) -> None:
        self._context = context
        self._group = group
        self._histories: dict[str, TopicDescription | None] = {}
        """Each topic at this copy's start; None if it has no history to skip."""
        self._forbidden_since_ms: dict[str, int] = {}
        """For topics whose end could not be seen at this copy's start."""
        self._original_ids: dict[str, str] = {}
        """The first real id that any copy has seen of each topic."""

    def prepare(self, allowed: Collection[str]) -> None:
        """Finds the end of each topic's history, unless that is known already."""
        for topic in self._context.settings.topics:
            if topic in self._histories:
                continue
            if topic in allowed:
                self._histories[topic] = self._find_history(topic)
            else:
                self._forbidden_since_ms.setdefault(topic, int(time.time() * 1000))

    def _find_history(self, topic: str) -> TopicDescription | None:
        present = self._describe(topic)
        present_id = present.id if present else ""
        commits = _commits(self._context.admin, self._group)
        was_read = any(commit.topic == topic for commit in commits)
        first_id = present_id
        try:
            first_id = self._first_id(topic, present_id)
        except ZBrokerError as error:
            if not was_read:
                self._context.warn(f"records that {topic} got while no copy ran may be skipped: {error}")
        if present is None or was_read or first_id != present_id:
            return None
        last_commit_ms = max((commit.time or 0 for commit in commits), default=0)
        if last_commit_ms and not any(self._context.admin.offsets(topic, ("time", last_commit_ms)).values()):
            return None  # even its first records are younger than the group's last commit
        return present

    def _first_id(self, topic: str, present_id: str) -> str:
        table = ledger_topic(self._context.cluster_id or self._context.admin.cluster().id)
        with contextlib.closing(FirstTopicIds(self._context, table, f"topic/{self._group}/{topic}")) as row:
            ids = row.note(present_id)
        self._original_ids[topic] = ids[-1]
        return ids[0]

    def _was_recreated(self, topic: str) -> bool:
        present = self._describe(topic)
        if present is None:
            return False
        if not self._original_ids.get(topic):
            self._original_ids[topic] = present.id
            with contextlib.suppress(ZBrokerError):  # the senders warn of a table that cannot be used
                self._first_id(topic, present.id)
        return self._original_ids[topic] != present.id

    def seek(self, consumer: Consumer, group: str, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, str]:
        """Moves partitions without a committed offset to the named group's offset, or else past the history.

        Returns a notice for the partitions whose offset was lost. These have no history to skip.
        """
        committed = consumer.committed()
        new = [place for place in partitions if place not in committed]
        if not new:
            return {}
        admin = self._context.admin
        inherited = committed_offsets(admin, self._group)
        expired = admin.expired_offsets(group) | admin.expired_offsets(self._group)
        self._seek_new(consumer, [place for place in new if place in inherited or place not in expired], inherited)
        firsts = [place for place in new if place.partition == 0 and place not in inherited]  # one notice for a topic
        notices = {place: RECREATED for place in firsts if self._was_recreated(place.topic)}
        return notices | {place: EXPIRED for place in new if place in expired}

    def _seek_new(self, consumer: Consumer, new: list[TopicPartition], inherited: Offsets) -> None:
        topics = {topic: self._describe(topic) for topic in {place.topic for place in new}}
        history_ends: Offsets = {}
        for topic, number in new:
            history = self._histories[topic]
            present = topics[topic]
            if present is None or number >= len(present.partitions):
                continue
            start = inherited.get((topic, number))
            if start is None:
                if history is None or history.id != present.id or number >= len(history.partitions):
                    continue  # all its records are new
                start = history.partitions[number].high_watermark
                if since_ms := self._forbidden_since_ms.get(topic):
                    start = self._context.admin.offsets(topic, ("time", since_ms), [number])[number]
                if start is not None:
                    history_ends[topic, number] = start
            if start is None:
                consumer.seek(topic, number, "latest")
            elif start != present.partitions[number].start_offset:  # the reader reports deleted records
                consumer.seek(topic, number, start)
        # This cannot wait for a delivery: a restart would take the undelivered records for history.
        if history_ends:
            try:
                consumer.commit(history_ends)
            except ZBrokerError as error:
                self._context.warn(f"a restart before the first delivery may skip records: {error}")

    def _describe(self, topic: str) -> TopicDescription | None:
        with contextlib.suppress(UnknownTopic):
            return self._context.admin.describe_topic(topic)
        return None


def committed_offsets(admin: Admin, group: str) -> Offsets:
    """Returns a group's offsets. A group that does not exist has no offsets."""
    return {(commit.topic, commit.partition): commit.offset or 0 for commit in _commits(admin, group)}


def _commits(admin: Admin, group: str) -> list[GroupOffset]:
    with contextlib.suppress(UnknownGroup):
        return [commit for commit in admin.describe_group(group).offsets if commit.offset is not None]
    return []

"""Decides where `zbroker notify --topic` starts to read a partition in which a URL's group has no offset.

Starting at the beginning would send years of old alarms. Starting at the end would lose the alarms that came while the
topic could not be read yet, for example for lack of a right. So the table that the command's processes, its *copies*,
share has one *start* for each topic: the time at which a copy first ran with that `--topic`.

The offset of the group that `--group` names is used if there is one. Otherwise only the records that the partition's
leader is sure to have had at the start are skipped. In doubt, a record is sent.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterable

from zbroker.client.admin.admin import Admin
from zbroker.client.consumer.consumer import Consumer
from zbroker.client.records import TopicDescription, TopicPartition
from zbroker.errors import Forbidden, UnknownGroup, UnknownTopic, ZBrokerError
from zbroker.operations.notify.context import Context
from zbroker.operations.notify.shared_ledger import SavedStarts, Start, ledger_topic

Offsets = dict[tuple[str, int], int]

ANSWER_MAX_S = 1.0
"""A slower answer may be about a later moment than the start, since the request has waited."""
EXPIRED = "the group's offsets have expired, so alarms may be missing"
RECREATED = "the topic was deleted and created again, or restored, so alarms may be missing"


class AlarmStarts:
    """The starts of one copy's topics. Thread-safe."""

    def __init__(self, context: Context, group: str) -> None:
        self._context = context
        self._group = group
        self._started_at = time.monotonic()
        self._mutex = threading.Lock()
        self._starts: dict[str, Start] = {}

    def save(self) -> None:
        """Loads the starts, and saves this copy's start for a topic without one, even if it is missing or forbidden."""
        context = self._context
        with self._mutex, contextlib.suppress(ZBrokerError):  # the senders warn of a table that cannot be used
            table = ledger_topic(context.cluster_id or context.admin.cluster().id)
            with contextlib.closing(SavedStarts(context, table, self._group)) as row:
                self._starts = row.read()
                if self._completed(row, self._starts) != self._starts:
                    with row.lock():
                        starts = self._completed(row, row.read())
                        row.write(starts)
                        self._starts = starts

    def _completed(self, row: SavedStarts, saved: dict[str, Start]) -> dict[str, Start]:
        """Returns the saved starts with the topics and ids that they lack."""
        starts = dict(saved)
        for topic in self._context.settings.topics:
            start = saved.get(topic) or row.read_released(topic) or self._new_start(topic, is_first=not saved)
            if not start.topic_id and (described := self._describe(topic)):
                start = start._replace(topic_id=described.id)
            starts[topic] = start
        return starts

    def _new_start(self, topic: str, *, is_first: bool) -> Start:
        read_topics = {name for name, _ in committed_offsets(self._context.admin, self._group)}
        if topic in read_topics or (is_first and read_topics):
            return Start(None, "")  # a release without starts has used the group, and may have waited for the topic
        return Start(int((time.time() - self._running_s()) * 1000), "")

    def seek(self, consumer: Consumer, group: str, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, str]:
        """Moves partitions without a committed offset to the named group's offset, or else to their topic's start.

        Returns a notice for the partitions whose offset was lost.
        """
        committed = consumer.committed()
        new = [place for place in partitions if place not in committed]
        if not new:
            return {}
        self.save()
        admin = self._context.admin
        inherited = committed_offsets(admin, self._group)
        expired = admin.expired_offsets(group) | admin.expired_offsets(self._group)
        topics = {topic: self._describe(topic) for topic in {place.topic for place in new}}
        notices = {place: EXPIRED for place in new if place in expired}
        for place in new:
            topic = topics[place.topic]
            start = self._starts.get(place.topic, Start(None, ""))
            if topic is None or place.partition >= len(topic.partitions):
                continue
            partition = topic.partitions[place.partition]
            offset = inherited.get(place)
            if offset is None and start.topic_id not in ("", topic.id):
                if place.partition == 0:  # one notice for a topic
                    notices.setdefault(place, RECREATED)
            elif offset is None and partition.high_watermark is not None:  # waiting would hold up other partitions
                offset = self._end_at(start, place)
            if offset not in (None, partition.start_offset):  # the reader reports deleted records
                consumer.seek(*place, offset)
        return notices

    def _end_at(self, start: Start, place: TopicPartition) -> int | None:
        """Returns where readers of a partition ended at a start, or None if that is in doubt."""
        if start.time_ms is None:
            return None
        # A start in the future, or after this copy's own, shows that a clock was set.
        ago_s = max(abs(time.time() - start.time_ms / 1000), self._running_s())
        asked_at = time.monotonic()
        end = self._context.admin.past_end(*place, ago_s)
        return end.offset if end.is_measured and time.monotonic() - asked_at < ANSWER_MAX_S else None

    def _running_s(self) -> float:
        return time.monotonic() - self._started_at

    def _describe(self, topic: str) -> TopicDescription | None:
        with contextlib.suppress(Forbidden, UnknownTopic):
            return self._context.admin.describe_topic(topic)
        return None


def committed_offsets(admin: Admin, group: str) -> Offsets:
    """Returns a group's offsets. A group that does not exist has no offsets."""
    with contextlib.suppress(UnknownGroup):
        commits = admin.describe_group(group).offsets
        return {(commit.topic, commit.partition): commit.offset for commit in commits if commit.offset is not None}
    return {}

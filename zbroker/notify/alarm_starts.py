"""Where a URL starts in a partition of `--topic` for which its group has no offset."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Iterable
from typing import Literal

from zbroker import Admin, Consumer, TopicPartition
from zbroker.client.records import GroupOffset, TopicDescription
from zbroker.errors import UnknownGroup, UnknownTopic, ZBrokerError
from zbroker.notify.context import Context
from zbroker.notify.shared_ledger import FirstTopicIds, RefusedStart, ledger_topic

Offsets = dict[tuple[str, int], int]

ANSWER_MAX_S = 1.0
"""The most by which a slow request may move the end of a history."""
EXPIRED = "the group's offsets have expired, so alarms may be missing"
RECREATED = "the topic was deleted and created again, so alarms may be missing"


class AlarmStarts:
    """Skips only a topic's *history*: what could be read before the named group was first used for the topic."""

    def __init__(self, context: Context, group: str) -> None:
        self._context = context
        self._group = group
        self._histories: dict[str, TopicDescription | None] = {}
        """Each topic when this copy first saw it; None if it has no history to skip."""
        self._started_at = time.monotonic()
        self._original_ids: dict[str, str] = {}
        """The first real id that any copy has seen of each topic."""
        self._earlier_starts: dict[str, int | None] = {}
        """For each topic, the start time in ms of an earlier copy that was forbidden to read it."""
        self._warned: set[str] = set()

    def save_start(self, forbidden: Iterable[str]) -> None:
        """Saves this copy's start time for topics in which it may not commit an offset."""
        for topic in set(forbidden) - self._earlier_starts.keys() - self._histories.keys():
            try:
                with self._refused_start(topic) as row:
                    self._earlier_starts[topic] = row.note(_wall_clock_ms(self._since_first_start_s(topic)))
            except ZBrokerError as error:
                if topic not in self._warned:
                    self._context.warn(f"a restart before {topic} can be read may skip its records: {error}")
                self._warned.add(topic)

    def _load_earlier_start(self, topic: str) -> None:
        if topic not in self._earlier_starts:
            with self._refused_start(topic) as row:
                self._earlier_starts[topic] = row.read()

    def _refused_start(self, topic: str) -> contextlib.closing[RefusedStart]:
        return contextlib.closing(RefusedStart(self._context, self._table(), f"refused/{self._group}/{topic}"))

    def _table(self) -> str:
        return ledger_topic(self._context.cluster_id or self._context.admin.cluster().id)

    def prepare(self, allowed: Collection[str]) -> None:
        """Finds out whether each topic has a history, unless that is known already."""
        for topic in allowed:
            if topic not in self._histories:
                self._histories[topic] = self._find_history(topic)

    def _find_history(self, topic: str) -> TopicDescription | None:
        present = self._describe(topic)
        present_id = present.id if present else ""
        commits = _commits(self._context.admin, self._group)
        was_read = any(commit.topic == topic for commit in commits)
        first_id = present_id
        try:
            first_id = self._first_id(topic, present_id)
            if not was_read:
                self._load_earlier_start(topic)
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
        with contextlib.closing(FirstTopicIds(self._context, self._table(), f"topic/{self._group}/{topic}")) as row:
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
                if present.partitions[number].high_watermark is None:
                    # Waiting for a leader here would hold up the other partitions.
                    consumer.seek(topic, number, self._first_start_time(topic))
                    continue
                start = self._history_end(topic, number)
                history_ends[topic, number] = start
            if start != present.partitions[number].start_offset:  # the reader reports deleted records
                consumer.seek(topic, number, start)
        # This cannot wait for a delivery: a restart would take the undelivered records for history.
        if history_ends:
            try:
                consumer.commit(history_ends)
            except ZBrokerError as error:
                self._context.warn(f"a restart before the first delivery may skip records: {error}")

    def _history_end(self, topic: str, partition: int) -> int:
        """Returns the first offset that could not be read at the first start. It precedes open transactions."""
        admin = self._context.admin
        asked_at = time.monotonic()
        past = admin.past_end(topic, partition, self._since_first_start_s(topic))
        is_first_copy = self._earlier_starts.get(topic) is None
        if is_first_copy and past.is_measured and time.monotonic() - asked_at < ANSWER_MAX_S:
            return past.offset
        # The answer may be too late: a clock was set or the leader has started since, or the request was delayed.
        return min(past.offset, admin.offsets(topic, self._first_start_time(topic), [partition])[partition])

    def _first_start_time(self, topic: str) -> tuple[Literal["time"], int]:
        """Returns the start of the first copy that tried to read the topic."""
        return "time", _wall_clock_ms(self._since_first_start_s(topic))

    def _since_first_start_s(self, topic: str) -> float:
        own_s = time.monotonic() - self._started_at
        earlier_ms = self._earlier_starts.get(topic)
        return own_s if earlier_ms is None else max(own_s, time.time() - earlier_ms / 1000)

    def _describe(self, topic: str) -> TopicDescription | None:
        with contextlib.suppress(UnknownTopic):
            return self._context.admin.describe_topic(topic)
        return None


def _wall_clock_ms(ago_s: float) -> int:
    """Returns a past moment by the present wall clock, which may have been set since."""
    return max(0, int((time.time() - ago_s) * 1000))


def committed_offsets(admin: Admin, group: str) -> Offsets:
    """Returns a group's offsets. A group that does not exist has no offsets."""
    return {(commit.topic, commit.partition): commit.offset or 0 for commit in _commits(admin, group)}


def _commits(admin: Admin, group: str) -> list[GroupOffset]:
    with contextlib.suppress(UnknownGroup):
        return [commit for commit in admin.describe_group(group).offsets if commit.offset is not None]
    return []

"""Decides which partitions a consumer reads and where each begins, and reports errors that concern whole topics.

It watches the metadata, since topics and partitions may be added, deleted or created again while the consumer runs. It
keeps a `PartitionFetcher` for each partition, which sends the requests and fills the shared `PrefetchBuffer`. It is
pure, runs on the client's thread, and leaves decoding to the application's thread. The *first look* is the first time
that it sees the metadata, after the first poll.

Which partitions are read:

=============== ========================================================== ==========================================
consumer        reads                                                      a partition begins
=============== ========================================================== ==========================================
without a group every partition of its topics, of those that come to match at `start`; one that appears after the
                its patterns, too; or those chosen                         first look at its first record
in a group      what `open` names, until `close`                           where `open` says
=============== ========================================================== ==========================================

A topic that matched a pattern may disappear, because it was deleted or the user may no longer read it. Its partitions
are closed once the application has had their buffered records. Only their positions are kept, for `GONE_TOPICS_KEPT`,
since the topic may become readable again, or be created again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from itertools import takewhile

import msgspec

from zbroker.base.units import Address
from zbroker.client.consumer.consumer_settings import (
    ConsumerSettings,
    StartPosition,
    counts_from_end,
)
from zbroker.client.consumer.first_poll_ends import FirstPollEnds
from zbroker.client.consumer.partition_fetcher import FetchContext, PartitionFetcher
from zbroker.client.consumer.prefetch_buffer import CompletedFetch, PrefetchBuffer
from zbroker.client.consumer.subscription import SubscriptionState
from zbroker.client.lineage import shared_ends
from zbroker.client.network.metadata import MetadataCache, TopicView
from zbroker.client.network.network_client import Body, NetworkClient
from zbroker.client.records import TopicPartition
from zbroker.client.topic_patterns import is_pattern, matches
from zbroker.errors import ZBrokerError, no_partition
from zbroker.protocol import messages
from zbroker.protocol.erasures import erasures_after, last_erasure_id
from zbroker.protocol.messages import NO_TOPICS

GONE_TOPICS_KEPT = 7 * 86_400.0
"""Seconds. A topic that comes back later is read like a new topic."""


class _Bookmark(msgspec.Struct, frozen=True, gc=False):
    """Where a partition is read from, if its topic comes back."""

    topic_id: str
    start: StartPosition
    epoch: int


class Fetcher:
    """Every decision of one consumer, but for those of its group."""

    def __init__(
        self,
        settings: ConsumerSettings,
        network: NetworkClient,
        metadata: MetadataCache,
        subscription: SubscriptionState,
        random: Callable[[], float],
    ) -> None:
        self.settings = settings
        self.network = network
        self.subscription = subscription
        self.buffer = PrefetchBuffer(settings.buffer_bytes)
        self.ready = self.buffer.ready
        self.partitions: dict[TopicPartition, PartitionFetcher] = {}
        self.begun = False
        self._first_poll_at = 0.0
        """When the first poll began."""
        self.ended = False
        """Whether every partition has reached its end, with `until_end`."""
        self.is_spare = False
        """Whether the other members of the group have everything that there is to read."""
        self._metadata = metadata
        self.context = FetchContext(settings, network, metadata, self.buffer, random, self.check_ended)
        self._first_poll_ends = FirstPollEnds(network, metadata, settings.request_timeout)
        self._topic_names = tuple(topic for topic in settings.topics if not is_pattern(topic) and topic != NO_TOPICS)
        self._patterns = tuple(topic for topic in settings.topics if is_pattern(topic))
        self._seen_updates = -1
        self._first_partition_counts: dict[str, int] = {}
        """Partitions that each topic had at the first look: those beyond are new."""
        self._erasure_ids: dict[str, str] = {}
        """Each topic's last erasure at the last look."""
        self._has_metadata = False
        """Whether there has been a first look."""
        self._early_seeks: set[TopicPartition] = set()
        """Partitions that the application has sought before it was known whether they exist."""
        self._reported_errors: set[str] = set()
        """Topics that are missing, or lack a partition, and the application knows it."""
        self._partitions_by_id: dict[tuple[str, int], PartitionFetcher] = {}
        self._gone_topics: dict[str, float] = {}
        """Topics that matched a pattern and went away, and when; the oldest first."""
        self._bookmarks: dict[str, dict[int, _Bookmark]] = {}
        self._draining: set[TopicPartition] = set()
        """Partitions of such topics that the application may still have to do with."""

    # What the application asks for, on the client's thread ---

    def begin(self, now: float, first_poll_at: float | None = None) -> None:
        """The first poll, which began at `first_poll_at`. Records that were committed since then are new."""
        if not self.begun:
            self.begun = True
            self._first_poll_at = now if first_poll_at is None else first_poll_at
            if self._patterns:
                self._metadata.track_all(now)
            for topic in self._topic_names:
                self._metadata.track(topic, now)

    def apply_position(self, tp: TopicPartition) -> None:
        """The application has sought, paused or resumed a partition."""
        fetcher, partition = self.partitions.get(tp), self.subscription.get(tp)
        target = None if partition is None else partition.fetch_position
        if fetcher is not None and target is not None and target is not fetcher.fetch_position:
            self.ended = False  # before the fetcher has the position by which the application knows it
            fetcher.apply_position(target)
            if target.paused:
                self.check_ended()  # nothing else will happen to it
        elif fetcher is None and not self.settings.grouped:
            self._early_seeks.add(tp)
            view = self._metadata.topics.get(tp.topic)
            if view is not None:
                self._check_partitions_exist(view)

    def resume_after_errors(self, now: float, raised: Collection[TopicPartition]) -> None:
        """The application has seen errors and calls again: their partitions are fetched again.

        Args:
            raised: partitions, and topics as their partition -1. Of others an error waits still.
        """
        for tp, fetcher in self.partitions.items():
            if tp in raised or (tp.topic, -1) in raised:
                fetcher.resume_after_error()
        for topic in [topic for topic, partition in raised if partition < 0]:
            self._reported_errors.discard(topic)
            self._seen_updates = -1
            if topic not in self._metadata.topics:
                self._metadata.track(topic, now)

    # What the group decides ---

    def on_joining(self, now: float) -> None:
        """Has the leaders asked where the partitions end, if the consumer may have to start there."""
        if self.begun and counts_from_end(self.settings.start):
            views = (self._metadata.topics.get(topic) for topic in self._topics())
            self._first_poll_ends.ask(filter(None, views), self._first_poll_at, now)

    def open(self, tp: TopicPartition, topic_id: str, start: StartPosition, epoch: int = -1) -> None:
        """Reads a partition from now on, where the application has set no other position.

        Args:
            epoch: the leader epoch before `start`, where that is an offset and its epoch is known.
        """
        partition = self.subscription.get(tp)
        assert partition is not None
        self._set_topic_id(tp, topic_id)
        self.ended = False
        if self.context.unreached is not None:
            self.context.unreached.add(tp)
        fetcher = PartitionFetcher(
            self.context, tp, topic_id, start, epoch=epoch, latest_at=self._first_poll_at,
            fetch_position=partition.fetch_position,
            is_resumed=isinstance(start, int) and start > 0 and start == self.start_position(tp),
        )  # fmt: skip
        fetcher.first_poll_end = self._first_poll_ends.answer(topic_id, tp.partition)
        self.partitions[tp] = self._partitions_by_id[(topic_id, tp.partition)] = fetcher

    def _set_topic_id(self, tp: TopicPartition, topic_id: str) -> None:
        view = self._metadata.topics.get(tp.topic)
        ancestors = view.ancestors if view is not None and view.topic_id == topic_id else ()
        self.subscription.set_topic_id(tp, topic_id, shared_ends(ancestors, tp.partition))

    def close(self, tp: TopicPartition) -> None:
        """Reads a partition no more."""
        if self.context.unreached is not None:
            self.context.unreached.discard(tp)
        fetcher = self.partitions.pop(tp, None)
        if fetcher is not None:
            fetcher.close()
            self._partitions_by_id.pop((fetcher.topic_id, tp.partition), None)

    def start_position(self, tp: TopicPartition) -> StartPosition:
        """Where a partition begins that has no committed offset, or is read without a group.

        A partition that was created after the first poll has only new records, so it begins at "earliest". With
        "latest", that is left to the leader, which knows that the partition was empty at that time. This client's
        metadata may have come from a node that had not heard of an old topic yet. The exceptions are a topic that a
        node has reported as unknown, and one that had disappeared: these begin at "earliest" with any `start`.
        A start that the application has given for this very partition always applies.
        """
        if tp in self.settings.starts:
            return self.settings.starts[tp]
        start = self.settings.start
        was_missing = tp.topic in self._metadata.once_unknown or tp.topic in self._gone_topics
        is_new = was_missing or (start != "latest" and self._is_new(tp))
        return "earliest" if is_new else start

    def _is_new(self, tp: TopicPartition) -> bool:
        """Whether a partition, or its topic, appeared after the first look."""
        count = self._first_partition_counts.get(tp.topic)
        if count is None:
            return self._has_metadata and tp.topic not in self._topic_names
        return tp.partition >= count

    # What the thread calls ---

    def step(self, now: float) -> float | None:
        """Does all that is due; answers when it wants to be called again, though nothing arrives."""
        if not self.begun:
            return None
        if self._seen_updates != self._metadata.update_count:
            self._seen_updates = self._metadata.update_count
            self._on_metadata_change(now)
        if self._draining:
            self._forget_drained()
        wake_times = [fetcher.step(now) for fetcher in self.partitions.values() if fetcher.state != "stopped"]
        return min([due for due in wake_times if due is not None], default=None)

    def on_push(self, sender: Address | None, push: messages.Push, body: Body, now: float) -> bool:
        """A node has pushed a batch or a beacon of a partition. Returns True if `step` has nothing to do about it."""
        fetcher = self._partitions_by_id.get((push.topic_id, push.partition))
        if fetcher is None or fetcher.take_next_batch(sender, push, body, now):
            return True
        fetcher.on_push(sender, push, body, now)
        return False

    # Topics and partitions ---

    def _on_metadata_change(self, now: float) -> None:
        self._expire_gone_topics(now)
        for topic in self._topics():
            view = self._metadata.topics.get(topic)
            if view is not None:
                self._follow_erasures(view)
                if not self.settings.grouped:
                    self._on_topic_found(view)
                is_new = self._has_metadata and topic not in self._topic_names
                count = self._first_partition_counts.get(topic, 0 if is_new else len(view.leaders))
                # A topic that was created again may have fewer partitions.
                self._first_partition_counts[topic] = min(count, len(view.leaders))
            elif topic not in self._topic_names:
                self._on_match_gone(topic, now)
            elif topic in self._metadata.unknown_topics:
                self._on_topic_missing(topic, self._metadata.unknown_topics[topic])
        self._has_metadata = self._has_metadata or self._metadata.update_count > 0
        self.check_ended()

    def _follow_erasures(self, view: TopicView) -> None:
        known = self._erasure_ids.pop(view.name, "")
        if view.erasures:
            self._erasure_ids[view.name] = last_erasure_id(view.erasures)
            if new := erasures_after(view.erasures, known):
                self.buffer.on_erasures(view.name, new)

    def _topics(self) -> dict[str, None]:
        """The named topics, and all that match the patterns, now or at the last look."""
        found = dict.fromkeys(self._topic_names)
        if self._patterns:
            known = (*self._metadata.topics, *self._first_partition_counts)
            found.update(dict.fromkeys(topic for topic in known if matches(self._patterns, topic)))
        return found

    def _on_topic_found(self, view: TopicView) -> None:
        chosen = self.settings.partitions
        for number in range(len(view.leaders)):
            tp = TopicPartition(view.name, number)
            if chosen is not None and tp not in chosen:
                continue
            fetcher = self.partitions.get(tp)
            if fetcher is None:
                fetcher = self._open_found(tp, view.topic_id)
            elif tp in self._draining:
                self._draining.remove(tp)
                fetcher.resume_after_error()
            if fetcher.topic_id != view.topic_id:
                self._partitions_by_id.pop((fetcher.topic_id, number), None)
                self._partitions_by_id[(view.topic_id, number)] = fetcher
                self._set_topic_id(tp, view.topic_id)
                fetcher.on_topic_recreated(view.topic_id, is_restored=bool(view.ancestors))
        if view.name not in self._reported_errors:
            self._check_partitions_exist(view)

    def _open_found(self, tp: TopicPartition, topic_id: str) -> PartitionFetcher:
        """Opens a partition. If its topic was gone, it is opened as it was left, with the topic id of that time."""
        bookmark = self._bookmarks.get(tp.topic, {}).pop(tp.partition, None)
        if bookmark is None:
            self.open(tp, topic_id, self.start_position(tp))
        else:
            self.open(tp, bookmark.topic_id, bookmark.start, bookmark.epoch)
        return self.partitions[tp]

    def _check_partitions_exist(self, view: TopicView) -> None:
        early_seeks = {tp for tp in self._early_seeks if tp.topic == view.name}
        self._early_seeks -= early_seeks  # the error is reported once
        for tp in sorted({*(self.settings.partitions or ()), *early_seeks}):
            if tp.topic == view.name and tp.partition >= len(view.leaders):
                self._report_error(view.name, no_partition(view.name, len(view.leaders), tp.partition))
                return

    def _on_topic_missing(self, topic: str, error: ZBrokerError) -> None:
        if self.settings.grouped and topic in self._first_partition_counts:
            return  # it was there: the coordinator takes its partitions away
        for fetcher in self.partitions.values():
            if fetcher.tp.topic == topic:
                fetcher.suspend()
        self._report_error(topic, error)

    def _on_match_gone(self, topic: str, now: float) -> None:
        """A topic that matched a pattern was deleted, or may not be read any more. That is no error."""
        del self._first_partition_counts[topic]
        self._gone_topics.pop(topic, None)
        self._gone_topics[topic] = now
        if self.settings.grouped:
            return  # the coordinator takes its partitions away
        for tp, fetcher in self.partitions.items():
            if tp.topic == topic:
                fetcher.suspend()
                self._draining.add(tp)

    def _forget_drained(self) -> None:
        # The application takes a batch in hand before it removes it from the buffer, so the buffer is looked at first.
        buffered = {fetch.tp for fetch in self.ready.copy()}
        for tp in self._draining - buffered:
            if (partition := self.subscription.forget(tp)) is not None:
                fetcher = self.partitions[tp]
                start, epoch = partition.position or (fetcher.start, fetcher.start_epoch)
                if tp.topic in self._gone_topics:
                    bookmarks = self._bookmarks.setdefault(tp.topic, {})
                    bookmarks[tp.partition] = _Bookmark(fetcher.topic_id, start, epoch)
                self._draining.remove(tp)
                self.close(tp)

    def _expire_gone_topics(self, now: float) -> None:
        gone = self._gone_topics
        expired = set(takewhile(lambda topic: now - gone[topic] >= GONE_TOPICS_KEPT, gone))
        for topic in expired:
            del gone[topic]
            self._bookmarks.pop(topic, None)
        if expired:
            self.subscription.forget_withdrawn(expired - self._metadata.topics.keys())

    def _report_error(self, topic: str, error: ZBrokerError) -> None:
        if topic not in self._reported_errors:
            self._reported_errors.add(topic)
            self.buffer.append(CompletedFetch(TopicPartition(topic, -1), None, -1, error=error))

    def check_ended(self) -> None:
        """Looks whether everything has been read, with `until_end`."""
        if not self.settings.until_end:
            return
        if self.settings.grouped:
            known = all(tp in self.partitions for tp in self.subscription.assignment())
            if known and not self.partitions and not self.is_spare:
                return  # what it had been given was read, or not, before it was taken away
        else:
            known = self._has_metadata and all(topic in self._first_partition_counts for topic in self._topic_names)
        self.ended = known and all(
            fetcher.has_ended() for fetcher in self.partitions.values() if not self._is_deleted(fetcher.tp.topic)
        )

    def _is_deleted(self, topic: str) -> bool:
        """Whether a topic that matched a pattern was deleted. A named topic that is missing is an error instead."""
        return topic not in self._metadata.topics and topic in self._gone_topics

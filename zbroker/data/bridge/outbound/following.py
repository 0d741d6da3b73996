"""Has a table or a mirror follow its topics' erasures, and tells the bridge's group how far it has got.

Records that are erased in a topic must leave its copies too. The group stores a `Followed` with each offset: the last
applied erasure, and any *obstacle*, which is the reason why the sink could not apply the next. `cluster status` reports
the copies that are behind. After an obstacle, the bridge tries again from time to time.

The order of steps keeps an erased record from arriving after its erasure. The reader waits for the records in flight,
drops what it has read ahead, and pauses the partition. The sink then says where to go on, which is called *placing* the
partition, and applies the erasure. Only then does the reader go on.

An erasure may come with tombstones and a request for compaction. It counts as followed only once the sink has also got
the records before that request; see `Following.advance`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from time import monotonic

from msgspec.structs import replace

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.consumer.consumer import Consumer
from zbroker.client.outcomes import reportable
from zbroker.client.records import TopicPartition
from zbroker.data.bridge.client_links import known_erasures, refresh_metadata
from zbroker.data.bridge.endpoint import BridgeRun, CannotFollow, CopySink, NotFollowed
from zbroker.data.bridge.outbound.resuming import find_open_topic
from zbroker.data.bridge.outbound.shared_group import describe_copy
from zbroker.errors import UnknownGroup, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.copies import pending_erasures
from zbroker.protocol.erasures import Rule, last_erasure_id
from zbroker.protocol.features import FOLLOW_LEVEL

WARNING_S = 3600.0
UPGRADE_LOOK_S = 60.0
RETRY_S = 10.0
"""The least time between two attempts of a sink that could not follow."""
RETRY_FACTOR = 20
"""An attempt may read the whole sink, and must leave most of the time for copying."""


class UpgradeWatch:
    """Notices `finish-upgrade`, before which a group drops `Followed`. A quiet bridge has to commit it again then."""

    def __init__(self, admin: BatchClient) -> None:
        self._admin = admin
        self._is_finished = False
        self._look_at = -inf

    def note(self, topic: messages.Topic) -> None:
        """Concludes that the upgrade is finished if a topic's last erasure reaches copies.

        The next request for the feature level may be a minute away, which is too late to report on that erasure.
        """
        self._is_finished |= bool(topic.erasures) and topic.erasures[-1].reaches_copies

    def is_finished(self) -> bool:
        """Returns whether groups store `Followed`. It asks the cluster once a minute until they do."""
        if not self._is_finished and monotonic() >= self._look_at:
            with contextlib.suppress(ZBrokerError):  # the work itself tells of an outage
                self._is_finished = self._admin.feature_level() >= FOLLOW_LEVEL
                self._look_at = monotonic() + UPGRADE_LOOK_S
        return self._is_finished


@dataclass
class _Partition:
    """One of the bridge's partitions.

    Attributes:
        topic: as it was when the reader last dropped what it had read ahead.
        offset: the group's, when the bridge got the partition; -1 without any.
        awaits_tombstones: the sink has applied all erasures, and has yet to get the records before a compaction.
    """

    topic: messages.Topic
    state: messages.Followed
    offset: int
    awaits_tombstones: bool = False


class Following:
    """What the copy has applied in each of the bridge's partitions."""

    def __init__(self, job: BridgeRun, admin: BatchClient, sink: CopySink) -> None:
        self._job = job
        self._admin = admin
        self._sink = sink
        self._partitions: dict[TopicPartition, _Partition] = {}
        self._retry_at = inf
        self._upgrade = UpgradeWatch(admin)
        self._is_stored = False

    @property
    def states(self) -> dict[TopicPartition, messages.Followed]:
        """What the group's offsets are to say."""
        return {
            tp: one.state if (proof := self._sink.proof(tp)) is None else replace(one.state, proof=proof)
            for tp, one in self._partitions.items()
            if self._is_stored
        }

    @property
    def obstacle(self) -> str:
        """Why the copy has not followed an erasure; empty if nothing keeps it from that."""
        return max((one.state.obstacle for one in self._partitions.values()), default="")

    def held_offsets(self) -> dict[TopicPartition, int]:
        """Returns an offset with which to commit each obstacle, for a bridge that stops before it has read anything."""
        return {tp: max(one.offset, 0) for tp, one in self._partitions.items() if one.state.obstacle}

    def due(self, consumer: Consumer) -> set[TopicPartition]:
        """Returns the partitions to place again: they have a new erasure, or it is time for another attempt."""
        last = known_erasures(consumer)
        is_retry = monotonic() >= self._retry_at
        if is_retry:
            self._retry_at = inf
        return {
            tp
            for tp, one in self._partitions.items()
            if last.get(tp.topic) not in (None, last_erasure_id(one.topic.erasures))
            or (is_retry and one.state.obstacle)
        }

    def find_topics(self, consumer: Consumer, partitions: Iterable[TopicPartition]) -> dict[str, messages.Topic] | None:
        """Returns the topics of paused partitions, or None until the consumer knows the same erasures.

        A consumer that lacks one could still get its records from a leader that lacks it too.
        """
        known = known_erasures(consumer)
        topics = {name: find_open_topic(self._admin, name) for name in sorted({tp.topic for tp in partitions})}
        if any(known.get(name, "") != last_erasure_id(topic.erasures) for name, topic in topics.items()):
            refresh_metadata(consumer)
            return None
        return topics

    def apply(self, topics: Mapping[str, messages.Topic], partitions: Sequence[TopicPartition]) -> None:
        """Has the sink apply the erasures in paused partitions, once it has said where they go on."""
        for topic in topics.values():
            self._upgrade.note(topic)
        self._is_stored = self._upgrade.is_finished()
        known = {tp: one.topic.topic_id for tp, one in self._partitions.items()}
        self._add(topics, [tp for tp in partitions if known.get(tp) != topics[tp.topic].topic_id])
        for name, topic in topics.items():
            self._apply(topic, {tp.partition: self._partitions[tp] for tp in partitions if tp.topic == name})

    def advance(self, positions: Mapping[TopicPartition, int]) -> None:
        """Notes the erasures as followed where the sink has got the tombstones that came with them."""
        self._is_stored = bool(self._partitions) and self._upgrade.is_finished()
        for tp, one in self._partitions.items():
            if not (one.awaits_tombstones and tp in positions):
                continue
            pending = pending_erasures(one.state.kind, one.topic.erasures, one.state.erasure) or ()
            last = next((erasure for erasure in reversed(pending) if erasure.is_compaction), None)
            if last is not None:
                if positions[tp] < Rule(last, tp.partition).end:
                    continue
                self._sink.follow_compaction(one.topic, tp.partition, last)
            one.state = replace(one.state, erasure=last_erasure_id(one.topic.erasures))
            one.awaits_tombstones = False

    def forget(self, partitions: Iterable[TopicPartition]) -> None:
        """Forgets partitions that the bridge no longer has."""
        for tp in partitions:
            self._partitions.pop(tp, None)

    def _add(self, topics: Mapping[str, messages.Topic], partitions: Sequence[TopicPartition]) -> None:
        stored: dict[tuple[str, int], messages.GroupOffset] = {}
        if partitions:
            with contextlib.suppress(UnknownGroup):
                offsets = self._admin.committed(self._job.settings.group or "")
                stored = {(one.topic_id, one.partition): one for one in offsets}
        kind, name = self._sink.kind, describe_copy(self._job.settings)
        for tp in partitions:
            found = stored.get((topics[tp.topic].topic_id, tp.partition), messages.GroupOffset())
            state = replace(found.followed or messages.Followed(kind), kind=kind, name=name)
            self._partitions[tp] = _Partition(topics[tp.topic], state, found.offset)

    def _apply(self, topic: messages.Topic, partitions: Mapping[int, _Partition]) -> None:
        copy_id, began = self._sink.copy_id(topic.name), monotonic()
        for one in partitions.values():
            one.topic, one.awaits_tombstones = topic, False
            if one.state.copy_id != copy_id:
                one.state = replace(one.state, erasure="", copy_id=copy_id)
        try:
            with self._job.calling("sink"):
                self._sink.follow(topic, {number: one.state.erasure for number, one in partitions.items()})
        except (CannotFollow, NotFollowed) as error:
            for one in partitions.values():
                one.state = replace(one.state, obstacle=reportable(str(error)))
            if isinstance(error, CannotFollow):
                raise
            self._job.warn_seldom(f"erasing {topic.name}", f"{error}; the bridge goes on copying", WARNING_S)
            self._retry_at = monotonic() + max(RETRY_S, RETRY_FACTOR * (monotonic() - began))
            return
        for one in partitions.values():
            # A new reader needs no old tombstones, and `cluster status` is not to name it while it catches up.
            is_new = one.offset < 0 and not one.state.erasure
            applied = last_erasure_id(topic.erasures) if is_new else one.state.erasure
            one.state = replace(one.state, erasure=applied, obstacle="")
            one.offset, one.awaits_tombstones = max(one.offset, 0), True

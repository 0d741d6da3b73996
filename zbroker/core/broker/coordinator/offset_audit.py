"""Compares the groups' committed offsets with the logs, so that a log that has lost its end is noticed.

If a log loses committed records, as after a disk failure, no replica may be left that knows of them. But a group's
offset still does: an offset with a leader epoch proves that the log had a record of that epoch before the offset. So
the group's coordinator sends the partition's leader a fetch of no bytes at that offset and epoch, as the consumer
would.

A log can lose committed records only when its leader epoch changes. So the leader is asked whenever the topic's
metadata change, and when this node becomes the coordinator. An offset that was committed without an epoch gets the
epoch from the leader's answer.

Never moves an offset. A leader that answers `Diverged` reports the loss itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from zbroker.core.broker.coordinator.group_shard import GroupShard
from zbroker.core.broker.interfaces import Response
from zbroker.core.groups.records import OffsetKey, OffsetValue
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import Diverged, OffsetOutOfRange
from zbroker.protocol.batch import Buffer
from zbroker.protocol.messages import Fetch, FetchReply

if TYPE_CHECKING:
    from zbroker.core.broker.coordinator.queue_shard import AskLeader

QUESTIONS_PER_TICK = 50
RETRY_MS = 1000


class _Question(NamedTuple):
    shard: GroupShard
    value: OffsetValue
    due: int = 0


class OffsetAudit:
    """The offsets that this node coordinates and has yet to compare."""

    def __init__(self, metadata: Callable[[], ClusterState], ask_leader: AskLeader) -> None:
        self._metadata = metadata
        self._ask_leader = ask_leader
        self._questions: dict[OffsetKey, _Question] = {}

    def add(self, shard: GroupShard, key: OffsetKey, value: OffsetValue) -> None:
        """Schedules a comparison. A waiting offset with an epoch stays, since a later commit may hide the loss."""
        waiting = self._questions.get(key)
        if value.offset > 0 and (waiting is None or waiting.value.leader_epoch < 0):
            self._questions[key] = _Question(shard, value)

    def add_topics(self, shard: GroupShard, topic_ids: Iterable[str]) -> None:
        """Schedules a comparison of all offsets that a shard's groups have in these topics."""
        wanted = set(topic_ids)
        for group in shard.state.groups.values():
            for topic_id in filter(wanted.__contains__, group.offsets):
                for number, value in group.offsets[topic_id].items():
                    self.add(shard, OffsetKey(group.name, topic_id, number), value)

    def on_tick(self, now: int, wall: int) -> None:
        """Asks the next questions. Each question goes to the end of the line until it is answered."""
        metadata = self._metadata()
        for key, question in list(islice(self._questions.items(), QUESTIONS_PER_TICK)):
            del self._questions[key]
            topic = metadata.topics.get(key.topic_id)
            if topic is None or question.shard.coordinator is None:
                continue
            leader = topic.partitions[key.partition].leader if key.partition < len(topic.partitions) else None
            if leader is None or now < question.due:
                self._questions[key] = question
                continue
            self._questions[key] = question._replace(due=now + RETRY_MS)
            request = Fetch(
                topic_id=key.topic_id,
                partition=key.partition,
                offset=question.value.offset,
                last_fetched_epoch=question.value.leader_epoch,
                max_bytes=0,
            )
            self._ask_leader(leader, request, False, partial(self._on_answer, key, question.value, wall), now)

    def _on_answer(self, key: OffsetKey, value: OffsetValue, wall: int, answer: Response, _: Buffer, now: int) -> None:
        question = self._questions.get(key)
        if question is None or question.value is not value:
            return
        if not isinstance(answer, FetchReply | Diverged | OffsetOutOfRange):
            return
        del self._questions[key]
        if isinstance(answer, FetchReply) and value.leader_epoch < 0 and value.offset <= answer.high_watermark:
            # The answer may have passed over blanks into a later epoch. That epoch also ends behind the offset.
            question.shard.add_epoch(key, value, answer.last_fetched_epoch, now, wall)

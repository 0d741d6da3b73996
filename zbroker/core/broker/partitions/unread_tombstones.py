"""Keeps compaction from removing the tombstones that a consumer group has yet to read.

A group that has read a key's value, and misses its tombstone, would keep the key for ever. So a tombstone whose grace
is over, a *ripe* one, stays until every group with an offset in its partition has passed it.

The metadata do not say which groups read a topic, and a group's offset can also go back. So nothing is stored. A
replica with ripe tombstones asks the coordinators for the lowest committed offsets (`GroupFloorsRequest`), and needs
the answer of every partition of `__groups`. Followers ask too, since each replica compacts for itself and may lead.

At most one question is open at a time. A partition removes no tombstone before it has a complete answer, or if the
record before the answer's offset has been truncated since.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, repeat
from typing import NamedTuple

from zbroker.core.broker.cluster.peer_connections import PeerConnections
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.protocol.peer_messages import GroupFloorsReply, GroupFloorsRequest
from zbroker.shared.mqtt.routes import STATE_TOPIC
from zbroker.shared.topics import APP_TOPIC_PREFIX, GROUPS_TOPIC, is_bookkeeping

ANSWERS_MS = 5000
"""How long a question waits for its answers, before it is asked anew."""
AGAIN_MS = 30_000
"""How often a partition asks while a group holds its tombstones."""
NO_LIMIT = 1 << 62

Answer = Callable[[GroupFloorsRequest, Callable[[GroupFloorsReply], None], int], None]


class _Question(NamedTuple):
    """One question to all coordinators.

    Attributes:
        ripe: the offset below which the grace was over in each partition. The answers say nothing of later tombstones.
        awaited: the partitions of `__groups` that have not answered.
        offsets: offsets with their leader epochs and groups, by topic id and partition.
    """

    asked_at: int
    ripe: dict[Partition, int]
    awaited: set[int]
    offsets: dict[tuple[str, int], list[tuple[int, int, str]]]


class _Limit(NamedTuple):
    """What the answers have allowed. `epoch` is that of the record before `offset`, and shows a truncation.

    `group` has read the least.
    """

    offset: int
    epoch: int
    ripe: int
    answered_at: int
    group: str


class UnreadTombstones:
    """Knows from which offset each of a node's compacted partitions has to keep its tombstones.

    Attributes:
        answer: asks a coordinator on this node, which calls back unless it cannot be sure. Set by the broker.
    """

    answer: Answer

    def __init__(self, node: str, quorum: MetadataQuorum, peers: PeerConnections) -> None:
        self._node = node
        self._quorum = quorum
        self._peers = peers
        self._limits: dict[Partition, _Limit] = {}
        self._due: dict[Partition, int] = {}
        """As `_Question.ripe`, for the next question."""
        self._question: _Question | None = None

    def kept_from(self, partition: Partition) -> int:
        """Returns the offset from which a partition keeps its tombstones for groups."""
        if not self._waits_for_groups(partition):
            return NO_LIMIT
        limit = self._limits.get(partition)
        return limit.offset if limit is not None and partition.log.epoch_at(limit.offset - 1) == limit.epoch else 0

    def held_erasures(self) -> Iterator[tuple[str, str]]:
        """Yields each topic with a group that holds tombstones from before its last erasure, although they are ripe."""
        for partition, limit in self._limits.items():
            last, state = partition.log.eraser.last, partition.log.cleaner.state
            is_held = limit.group and partition.leads and partition.log.settings.compact and state.tombstone_count
            if last and is_held and max(limit.offset, state.tombstones_removed_below) < last.end <= limit.ripe:
                yield partition.topic, limit.group

    def _waits_for_groups(self, partition: Partition) -> bool:
        """Returns False for zbroker's own topics, which must stay small even if a group's pattern fits them."""
        name = partition.topic
        is_own = is_bookkeeping(name) or name == STATE_TOPIC or name.startswith(APP_TOPIC_PREFIX)
        return not is_own and GROUPS_TOPIC in self._quorum.cluster_state.topic_ids

    def forget(self, partition: Partition) -> None:
        """Forgets a partition that is gone."""
        self._limits.pop(partition, None)
        self._due.pop(partition, None)
        if self._question is not None:
            self._question.ripe.pop(partition, None)

    def on_second(self, partitions: Iterable[Partition], now: int) -> None:
        """Asks for those of some partitions that have tombstones whose grace is over."""
        for partition in partitions:
            if partition.log.settings.compact and partition.state == "open" and self._waits_for_groups(partition):
                self._note_if_due(partition, now)
        if self._question is not None and now >= self._question.asked_at + ANSWERS_MS:
            self._question = None
        if self._due and self._question is None:
            self._ask(now)

    def _note_if_due(self, partition: Partition, now: int) -> None:
        cleaner, limit = partition.log.cleaner, self._limits.get(partition)
        ripe = cleaner.ripe_below(partition.cluster_clock.run_time)
        is_answered = limit is not None and limit.ripe == ripe and now < limit.answered_at + AGAIN_MS
        if ripe > cleaner.state.tombstones_removed_below and not is_answered:
            self._due[partition] = ripe

    def _ask(self, now: int) -> None:
        state = self._quorum.cluster_state
        shards = state.topics[state.topic_ids[GROUPS_TOPIC]].partitions
        ripe, self._due = self._due, {}
        self._question = _Question(now, ripe, set(range(len(shards))), {})
        topic_ids = sorted({partition.topic_id for partition in ripe})
        for number, shard in enumerate(shards):
            self._send(shard.leader, GroupFloorsRequest(now, number, topic_ids), now)

    def _send(self, node: str | None, message: GroupFloorsRequest | GroupFloorsReply, now: int) -> None:
        if node == self._node:
            self.on_message(node, message, now)
        elif node is not None:
            self._peers.send(node, message)

    def on_message(self, sender: str, message: GroupFloorsRequest | GroupFloorsReply, now: int) -> None:
        """Takes a replica's question, or a coordinator's answer."""
        if isinstance(message, GroupFloorsRequest):
            self.answer(message, lambda reply: self._send(sender, reply, now), now)
            return
        question = self._question
        if question is None or question.asked_at != message.asked_at:
            return
        for (topic_id, number, offset, epoch), group in zip(
            message.floors, chain(message.groups, repeat("")), strict=False
        ):
            question.offsets.setdefault((topic_id, number), []).append((offset, epoch, group))
        question.awaited.discard(message.shard)
        if not question.awaited:
            self._question = None
            for partition, ripe in question.ripe.items():
                self._due.pop(partition, None)
                if partition.state == "open":
                    offset, group = _read_by_all(
                        partition, ripe, question.offsets.get((partition.topic_id, partition.number), ())
                    )
                    self._limits[partition] = _Limit(offset, partition.log.epoch_at(offset - 1), ripe, now, group)


def _read_by_all(partition: Partition, ripe: int, offsets: Iterable[tuple[int, int, str]]) -> tuple[int, str]:
    """Returns the offset below which tombstones are ripe and every group has read them, and the slowest group."""
    log = partition.log
    # A log can lose its end, and get other records at those offsets.
    lowest, group = min(
        ((offset if epoch < 0 else min(offset, log.end_of_epoch(epoch)[1]), name) for offset, epoch, name in offsets),
        default=(ripe, ""),
    )
    if lowest >= log.producers.end_before_markers(ripe):  # a client that commits behind its last record stays there
        return ripe, ""
    # Whole steps only, since otherwise each commit of a slow group would have the log written again.
    return max((each.below for each in log.cleaner.state.tombstone_horizons if each.below <= lowest), default=0), group

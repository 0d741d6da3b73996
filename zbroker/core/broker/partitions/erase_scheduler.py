"""Schedules the removal of erased records from a node's disk, and reports to the other nodes which erasures are done.

Each log's `Eraser` knows the steps; this module decides when it may take them. One segment is rewritten at a time on
the node. The new files wait beside the old ones until they are *swapped* in, and take at most a quarter of the free
space together.

A cheap SD card confirms a flush before it has done it, so a power cut soon after a swap can lose the segment. That must
not happen on all replicas at once. So each replica of a partition has a *time slot* of `swap_delay_ms` for its swaps,
and then nobody has one for as long. With three replicas and five minutes, they swap in the minutes 0 to 5, 10 to 15 and
20 to 25 of each half hour. The slots follow from the cluster's run time, so they need no message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from zbroker.core.broker.cluster.peer_connections import PeerConnections
from zbroker.core.broker.partitions.partition import Partition, partition_folder
from zbroker.core.groups.records import partition_of
from zbroker.core.log import cut_off
from zbroker.core.log.erasing.eraser import Conditions
from zbroker.core.log.erasing.rewriting import RemoveTails
from zbroker.core.log.journal.journal import Journal
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.state import PartitionState, TopicState
from zbroker.protocol.erasures import last_erasure_id
from zbroker.shared.topics import QUEUES_TOPIC

SLOT_MIN_MS = 1500
"""A time slot outlasts the time between two calls of `on_second`."""
WAITING_SHARE = 4
WAITING_PLAIN_BYTES_MAX = 8 << 30
"""The indexes of waiting files are in memory."""
PATIENCE_MS = 60_000
"""How long a replica may make no progress, beyond its delays and a round of time slots."""


def has_slot(node: str, state: PartitionState, run_time: int, swap_delay_ms: int) -> bool:
    """Returns whether a node may replace segments of a partition now. Nobody may during a move, which changes slots."""
    if state.target is not None or node not in state.replicas:
        return False
    if len(state.replicas) == 1 or not swap_delay_ms:
        return True
    return run_time // max(swap_delay_ms, SLOT_MIN_MS) % (2 * len(state.replicas)) == 2 * sorted(state.replicas).index(
        node
    )


class _Progress(NamedTuple):
    """`Eraser.progress`, and when it last grew or had a good reason not to."""

    steps: int
    at: int


class _Seen(NamedTuple):
    """A topic's last erasure, when this node heard of it, and whether it had known the topic without it."""

    erasure_id: str
    at: int
    is_new: bool


class EraseScheduler:
    """The erasures of one node.

    Args:
        free_bytes: returns the disk's free space, or None if that is not known.

    Attributes:
        copied: returns the ids of the topics whose erased records may be in this node's files of `__queues`.
    """

    def __init__(
        self, node: str, quorum: MetadataQuorum, peers: PeerConnections, journal: Journal, *,
        free_bytes: Callable[[], int | None], swap_delay_ms: int,
    ) -> None:  # fmt: skip
        self.copied: Callable[[], set[str]] = set
        self._node = node
        self._quorum = quorum
        self._peers = peers
        self._journal = journal
        self._free_bytes = free_bytes
        self._swap_delay_ms = swap_delay_ms
        self._has_controller = False
        self._pending: dict[Partition, _Progress] = {}
        self._rewriting: Partition | None = None
        self._queue: dict[Partition, None] = {}
        """The partitions that wait for the rewrite of another."""
        self._waiting_bytes: dict[Partition, tuple[int, int]] = {}
        """The stored and the plain bytes of the files that wait."""
        self._seen: dict[str, _Seen] = {}
        """By topic id, also for topics without an erasure."""
        self._erased_topics: dict[str, None] = {}
        self._unswept: dict[str, None] = {}
        """The ids of the topics whose former replicas may have left tails here."""

    # What happens ---

    def on_topic(self, topic: TopicState, now: int) -> None:
        """Takes a topic whose metadata may have changed."""
        last, seen = last_erasure_id(topic.erasures), self._seen.get(topic.topic_id)
        if seen is None or seen.erasure_id != last:
            self._seen[topic.topic_id] = _Seen(last, now, is_new=seen is not None)
            if last:
                self._erased_topics[topic.topic_id] = self._unswept[topic.topic_id] = None

    def on_topic_deleted(self, topic_id: str) -> None:
        """Forgets a topic."""
        self._seen.pop(topic_id, None)
        self._erased_topics.pop(topic_id, None)

    def on_event(self, partition: Partition, now: int) -> None:
        """Notes a partition that may have a pending erasure: after new metadata, its opening or a truncation."""
        eraser = partition.log.eraser
        if eraser.pending and not partition.log.end_offset:
            state = self._state_of(partition)
            if state and state.leader and state.leader != self._node and state.epoch == partition.replica.epoch:
                eraser.on_leader_knows((self._erased_by(state.leader) or {}).get(partition.topic_id, ""))
        if eraser.pending and partition not in self._pending:
            self._pending[partition] = _Progress(eraser.progress, now)

    def on_erasing_request(self, partition: Partition, now: int) -> None:
        """Goes on at once after a request of a partition's eraser."""
        if partition in self._pending and not partition.log.eraser.is_rewriting:
            self._advance(partition, now)
            while self._queue and self._may_rewrite():
                self._advance(next(iter(self._queue)), now)

    def forget(self, partition: Partition) -> None:
        """Drops a partition that is gone. Its tails are not."""
        self._drop(partition)
        if partition.erasures:
            self._unswept[partition.topic_id] = None

    def _drop(self, partition: Partition) -> None:
        self._pending.pop(partition, None)
        self._queue.pop(partition, None)
        self._waiting_bytes.pop(partition, None)
        if partition is self._rewriting:
            self._rewriting = None

    def on_second(self, now: int, kept: Mapping[str, Mapping[int, Partition]], *, has_controller: bool) -> None:
        """Lets each pending erasure go on, and tells the other nodes what is finished.

        Args:
            kept: the partitions on this node, by topic id and number.
        """
        self._has_controller = has_controller
        for partition in list(self._pending):
            self._advance(partition, now)
        self._sweep_former_replicas(kept)
        unfinished = {partition.topic_id for partition in self._pending}
        if self._erased_topics:
            unfinished |= self.copied()
        erased = {each: self._seen[each].erasure_id for each in self._erased_topics if each not in unfinished}
        if erased != self._peers.erased:
            self._peers.erased = erased
            self._peers.handshake_all()

    # Steps ---

    def _state_of(self, partition: Partition) -> PartitionState | None:
        topic = self._quorum.cluster_state.topics.get(partition.topic_id)
        return topic.partitions[partition.number] if topic and partition.number < len(topic.partitions) else None

    def _advance(self, partition: Partition, now: int) -> None:
        eraser, state = partition.log.eraser, self._state_of(partition)
        self._queue.pop(partition, None)
        self._note_waiting(partition)
        if state is not None and partition.state == "open":
            run_time = self._quorum.cluster_clock.run_time
            given = Conditions(
                now, partition.high_watermark, is_in_sync=self._node in state.isr, may_rewrite=self._may_rewrite(),
                has_slot=self._has_controller and has_slot(self._node, state, run_time, self._swap_delay_ms),
                swap_delay_ms=self._swap_delay_ms,
            )  # fmt: skip
            eraser.advance(given, self._journal)
            if not partition.log.is_idle:
                partition.resume_ticks()
            if eraser.wants_rewrite:
                self._queue[partition] = None
        if eraser.is_rewriting:
            self._rewriting = partition
        is_served = (eraser.is_rewriting or partition in self._queue) and not eraser.obstacle
        if not eraser.pending:
            self._drop(partition)
        elif is_served or eraser.progress != self._pending[partition].steps:
            self._pending[partition] = _Progress(eraser.progress, now)

    def _note_waiting(self, partition: Partition) -> None:
        self._waiting_bytes.pop(partition, None)
        if segments := partition.log.eraser.waiting_segments():
            stored = sum(each.packed_size or each.size for each in segments)
            self._waiting_bytes[partition] = (stored, sum(each.size for each in segments))

    def _may_rewrite(self) -> bool:
        if self._rewriting is not None and self._rewriting.log.eraser.is_rewriting:
            return False
        free, waiting = self._free_bytes(), self._waiting_bytes.values()
        stored, plain = sum(each[0] for each in waiting), sum(each[1] for each in waiting)
        return plain < WAITING_PLAIN_BYTES_MAX and (free is None or stored * WAITING_SHARE <= free)

    def _sweep_former_replicas(self, kept: Mapping[str, Mapping[int, Partition]]) -> None:
        """Removes what erased topics' partitions have left that are not on this node: tails, and old frames."""
        topics = self._quorum.cluster_state.topics
        folders = [
            partition_folder(topic_id, number)
            for topic_id in self._unswept
            for number in range(len(topics[topic_id].partitions) if topic_id in topics else 0)
            if number not in kept.get(topic_id, ())
        ]
        if folders:
            self._journal.drain()
            self._journal.submit(RemoveTails(owner=cut_off.FOLDER, lane="compaction", folders=folders))
        self._unswept.clear()

    # What is reported ---

    def erasing_nodes(self, topic: TopicState) -> tuple[str, ...]:
        """Returns a topic's nodes that are not known to have finished its last erasure."""
        if not (topic.erasures and topic.erasures[-1].ends):  # those without ends come first, from a restore
            return ()
        last = last_erasure_id(topic.erasures)
        nodes = {node for partition in topic.partitions for node in partition.replicas} | self._copying_nodes(topic)
        return tuple(node for node in sorted(nodes) if (self._erased_by(node) or {}).get(topic.topic_id) != last)

    def _copying_nodes(self, topic: TopicState) -> set[str]:
        """Returns the nodes that may have a queue's copies of a topic's records.

        A node that is up tells that itself. A node that is down counts only if the topic has a queue that makes copies.
        """
        cluster = self._quorum.cluster_state
        shards = cluster.topic_by_name(QUEUES_TOPIC)
        if shards is None:
            return set()
        nodes = {node for partition in shards.partitions for node in partition.replicas if cluster.is_up(node)}
        for queue in cluster.queues.values():
            if topic.topic_id in queue.topics and queue.settings.holds and topic.settings.retention is not None:
                nodes.update(shards.partitions[partition_of(queue.name, len(shards.partitions))].replicas)
        return nodes

    def _erased_by(self, node: str) -> Mapping[str, str] | None:
        """Returns `Handshake.erased` as a node has last sent it, even if it has died; None if it was never heard."""
        if node == self._node:
            return self._peers.erased
        peer = self._peers.by_name.get(node)
        return None if peer is None or peer.handshake is None else peer.handshake.erased

    def _patience_ms(self, replicas: int) -> int:
        return (2 * replicas + 2) * max(self._swap_delay_ms, SLOT_MIN_MS) + PATIENCE_MS

    def overdue(self, now: int) -> Iterator[tuple[str, str, str]]:
        """Yields the topic, the node and the cause for this node's and dead nodes' replicas that are overdue."""
        for partition, progress in self._pending.items():
            state = self._state_of(partition)
            if state is not None and now >= progress.at + self._patience_ms(len(state.replicas)):
                cause = partition.log.eraser.obstacle or self._wait_of(partition, state)
                yield partition.topic, self._node, f"in partition {partition.number}, {cause}"
        cluster = self._quorum.cluster_state
        if all(map(cluster.is_up, cluster.nodes)):
            return
        for topic in (cluster.topics[each] for each in self._erased_topics if each in cluster.topics):
            seen = self._seen[topic.topic_id]
            if now >= seen.at + self._patience_ms(topic.settings.replicas):
                for node in self.erasing_nodes(topic):
                    if not cluster.is_up(node) and (seen.is_new or self._erased_by(node)):
                        yield topic.name, node, "the node is down"

    def _wait_of(self, partition: Partition, state: PartitionState) -> str:
        if state.target is not None:
            return "it waits for the end of a move"
        if not self._has_controller:
            return "it waits for a controller"
        if partition.log.cleaner.forced_below > partition.last_stable_offset:
            return "it waits for the end of a transaction"
        return "it has made no progress; look at the node's log, and at the disk's free space"

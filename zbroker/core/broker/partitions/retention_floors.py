"""Keeps retention by age from deleting the records that queues still need.

A queue's *retention floor* in a partition is the offset of its first unfinished or dead job whose record it has not
copied. The queue's coordinator sends the floor to the partition's leader, and followers delete only what their leader
has deleted. In any doubt the records stay: the metadata say which queues hold a topic, and a leader that has not heard
the floor of one of them deletes nothing by age. So floors need not be stored.

A floor only rises, so one that is old, or from a deposed coordinator, is safe. But a log can lose its end, and get
other records at those offsets. So a floor comes with its cursor's leader epoch, and counts only up to that epoch's end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from zbroker.core.broker.cluster.peer_connections import PeerConnections
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.groups.records import partition_of
from zbroker.core.metadata.health.queue_report import HeldPartition, QueueReport
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.records import QueueState
from zbroker.protocol.features import COPY_LEVEL
from zbroker.protocol.peer_messages import FloorsWanted, QueueFloors
from zbroker.shared.topics import QUEUES_TOPIC

SEND_MS = 5000
HELD_MS = 3 * SEND_MS
"""For how long one segment is kept beyond its age before that is a finding. Until then the floor may be on its way."""


class _AwaitedStart(NamedTuple):
    """A request that waits until a queue has cursors in some partitions, each a topic id and a number."""

    queue: QueueState
    partitions: list[tuple[str, int]]
    on_done: Callable[[bool], None]
    deadline: int


class RetentionFloors:
    """The floors that one node sends as a coordinator, and those that it has heard as a leader.

    Attributes:
        reports: gives the queues that this node coordinates.
    """

    def __init__(self, node: str, quorum: MetadataQuorum, peers: PeerConnections) -> None:
        self.reports: Callable[[], Iterable[QueueReport]] = tuple
        self._node = node
        self._quorum = quorum
        self._peers = peers
        self._queues: dict[str, QueueState] = {}
        self._holders: dict[str, list[QueueState]] = {}
        """By topic id, as of `_queues`."""
        self._heard: dict[str, dict[tuple[str, int], tuple[int, int]]] = {}
        """By queue id, as in `QueueReport.floors`."""
        self._causes: dict[str, dict[tuple[str, int], str]] = {}
        """Likewise, as in `QueueReport.causes`."""
        self._held: dict[Partition, tuple[int, int]] = {}
        """Where a floor keeps a segment: the log start offset, and since when it has been that."""
        self._awaited: list[_AwaitedStart] = []
        self._now = self._send_at = 0

    # As a coordinator ---

    def _send_floors(self) -> None:
        state = self._quorum.cluster_state
        for report in self.reports():
            queue = state.queues.get(report.name)
            if queue is None or not queue.settings.holds:
                continue
            by_leader: dict[str | None, list[tuple[str, int, int, int]]] = {}
            for floor in self._floors_in(report):
                by_leader.setdefault(state.topics[floor[0]].partitions[floor[1]].leader, []).append(floor)
            for leader, floors in by_leader.items():
                message = QueueFloors(queue_id=report.queue_id, floors=floors)
                if state.feature_level >= COPY_LEVEL:
                    message.causes = [report.causes.get(floor[:2], "") for floor in floors]
                self._send(leader, message)

    def _floors_in(self, report: QueueReport) -> list[tuple[str, int, int, int]]:
        """Returns a report's floors, without those in topics that were deleted since the report was made."""
        topics = self._quorum.cluster_state.topics
        return [(topic_id, number, *floor) for (topic_id, number), floor in report.floors.items() if topic_id in topics]

    def _send(self, node: str | None, message: QueueFloors | FloorsWanted) -> None:
        if node == self._node:
            self.on_message(node, message)
        elif node is not None:
            self._peers.send(node, message)

    def on_message(self, sender: str, message: QueueFloors | FloorsWanted) -> None:
        """A coordinator tells floors, or a node asks for all floors of a queue."""
        if isinstance(message, FloorsWanted):
            for report in self.reports():
                if report.queue_id == message.queue_id:
                    self._send(sender, QueueFloors(queue_id=report.queue_id, floors=self._floors_in(report)))
            return
        self._follow_queues()
        heard = self._heard.setdefault(message.queue_id, {})
        heard.update({(topic_id, number): (offset, epoch) for topic_id, number, offset, epoch in message.floors})
        causes = zip((floor[:2] for floor in message.floors), message.causes, strict=False)
        self._causes.setdefault(message.queue_id, {}).update(causes)
        self._complete_awaited()

    # As a leader ---

    def floor_of(self, partition: Partition) -> int | None:
        """The offset from which age deletes nothing in a partition; None if no queue holds it."""
        holders = self._holders_of(partition.topic_id)
        return min(self._floor(queue, partition) for queue in holders) if holders else None

    def _floor(self, queue: QueueState, partition: Partition) -> int:
        offset, epoch = self._heard.get(queue.queue_id, {}).get((partition.topic_id, partition.number), (0, -1))
        return offset if epoch < 0 or not partition.serves else min(offset, partition.log.end_of_epoch(epoch)[1])

    def _holders_of(self, topic_id: str) -> Sequence[QueueState]:
        self._follow_queues()
        return self._holders.get(topic_id, ())

    def _follow_queues(self) -> None:
        """Finds the holders of each topic, and forgets the floors of deleted queues and of topics that have left."""
        queues = self._quorum.cluster_state.queues
        if queues is self._queues:
            return
        self._heard = {each.queue_id: self._heard.get(each.queue_id, {}) for each in queues.values()}
        self._causes = {queue_id: self._causes.get(queue_id, {}) for queue_id in self._heard}
        self._holders = {}
        for queue in queues.values():
            before = self._queues.get(queue.name, queue)
            changed = {
                topic_id
                for topic_id, count in queue.removals.items()
                if before.removals.get(topic_id) != count or topic_id not in before.topics
            }
            if changed:  # a topic that is added again begins anew, so its floor goes back
                heard = self._heard[queue.queue_id]
                self._heard[queue.queue_id] = {place: heard[place] for place in heard if place[0] not in changed}
            for held in queue.topics if queue.settings.holds else ():
                self._holders.setdefault(held, []).append(queue)
        self._queues = queues

    def on_retention(self, partition: Partition) -> None:
        """Notes since when a floor has kept a partition's first segment. Call it after each check of retention."""
        start = partition.log.start_offset
        if partition.log.retention.held_until is not None and self._held.get(partition, (-1, 0))[0] != start:
            self._held[partition] = (start, self._now)

    def held_partitions(self) -> list[HeldPartition]:
        """Each queue that has kept a partition, which is led here, beyond its retention for some time."""
        found = []
        for partition, (start, since) in list(self._held.items()):
            until = partition.log.retention.held_until
            if until is None or not partition.serves or partition.log.start_offset != start:
                del self._held[partition]
            elif self._now - since >= HELD_MS:
                found += [
                    HeldPartition(
                        queue.name, partition.topic, partition.number, max(floor, start), self._cause(queue, partition)
                    )
                    for queue in self._holders_of(partition.topic_id)
                    if (floor := self._floor(queue, partition)) < until
                ]
        return found

    def _cause(self, queue: QueueState, partition: Partition) -> str:
        if self._quorum.cluster_state.feature_level < COPY_LEVEL:
            return "old_level"
        return self._causes.get(queue.queue_id, {}).get((partition.topic_id, partition.number), "")

    # As the node that a queue is declared at ---

    def when_started(
        self, queue: QueueState, topic_ids: Iterable[str], on_done: Callable[[bool], None], deadline: int
    ) -> None:
        """Calls back once those cursors of some topics that start at the end are committed, or with False if late."""
        partitions = [(each, number) for each in topic_ids for number in range(queue.topics.get(each, 0))]
        self._awaited.append(_AwaitedStart(queue, partitions, on_done, deadline))
        self._complete_awaited()

    def _complete_awaited(self) -> None:
        self._follow_queues()
        awaited, self._awaited = self._awaited, []
        for each in awaited:
            heard = self._heard.get(each.queue.queue_id, {})
            is_started = all(place in heard for place in each.partitions)
            if is_started or self._now >= each.deadline:
                each.on_done(is_started)
            else:
                self._awaited.append(each)

    def on_tick(self, now: int) -> None:
        """About every 100 ms."""
        self._now = now
        state = self._quorum.cluster_state
        if now >= self._send_at and state.queues:
            self._send_at = now + SEND_MS
            self._send_floors()
        if self._awaited:
            self._complete_awaited()
            shards = state.topics[state.topic_ids[QUEUES_TOPIC]].partitions
            for queue_id, name in {each.queue.queue_id: each.queue.name for each in self._awaited}.items():
                self._send(shards[partition_of(name, len(shards))].leader, FloorsWanted(queue_id=queue_id))

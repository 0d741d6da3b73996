"""Delivers the marker that commits or aborts a transaction to each partition and group that took part in it.

This module has both ends: it sends markers for the transaction's coordinator, and writes them where this node leads the
partition or coordinates the group. A marker is repeated until each target has confirmed it, or is gone.

A late copy of a marker must not end the producer's next transaction, and a partition can recognize the copy only while
it remembers the producer. So the repeating ends after `REPEAT_FOR_MS`, and the coordinator has to prove that it still
is the coordinator before it sends the marker again.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import msgspec

from zbroker.core.broker.backlog import Backlog, Job
from zbroker.core.broker.cluster.controller_channel import ControllerChannel
from zbroker.core.broker.cluster.peer_connections import PeerConnections
from zbroker.core.broker.coordinator.group_service import GroupService
from zbroker.core.broker.interfaces import OnMarked
from zbroker.core.broker.partitions.replica_manager import ReplicaManager
from zbroker.core.broker.requests.transactional_produce import append_marker
from zbroker.core.groups.records import partition_of
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.state import PartitionState
from zbroker.errors import NotLeader, ZBrokerError
from zbroker.protocol.peer_messages import GROUP, Marker, MarkersWritten, Target, WriteMarkers
from zbroker.shared.topics import GROUPS_TOPIC

REPEAT_MS = 1000
"""How long a marker may be unanswered. One that is refused, or whose leader may be another, goes with the next tick."""
REPEAT_FOR_MS = 30_000
"""How long a marker is repeated on a coordinator's word: far less than `ProducerStates.ENDED_MS`."""
MARKER_US = 150
"""About what it costs to append one."""


class _Delivery(msgspec.Struct):
    """One marker. `waiting`: the targets that have not confirmed it, each with the node to which it is on its way."""

    waiting: dict[Target, str | None]
    on_done: Callable[[bool, int], None]
    repeat_at: int
    deadline: int
    is_catching_up: bool = False


class TransactionMarkers:
    """See the module."""

    def __init__(
        self,
        node: str,
        quorum: MetadataQuorum,
        controller_channel: ControllerChannel,
        replica_manager: ReplicaManager,
        *,
        peers: PeerConnections,
        groups: GroupService,
        backlog: Backlog,
        now: Callable[[], int],
        wall: Callable[[int], int],
    ) -> None:
        self._node, self._quorum, self._controller_channel = node, quorum, controller_channel
        self._replica_manager, self._peers, self._groups, self._backlog = replica_manager, peers, groups, backlog
        self._now, self._wall = now, wall
        self._deliveries: dict[Marker, _Delivery] = {}

    # As a coordinator ---

    def send(self, marker: Marker, targets: list[Target], on_done: Callable[[bool, int], None], now: int) -> None:
        """Calls `on_done`, perhaps before this returns: whether all targets have the marker on disk, and the time."""
        delivery = _Delivery(dict.fromkeys(targets), on_done, now + REPEAT_MS, now + REPEAT_FOR_MS)
        self._deliveries[marker] = delivery
        self._send(marker, delivery, now)
        self.on_written(MarkersWritten(marker=marker))

    def on_tick(self, now: int) -> None:
        """About every 100 ms."""
        for marker, delivery in list(self._deliveries.items()):
            if now >= delivery.deadline:
                self._deliveries.pop(marker, None)
                delivery.on_done(False, now)
                continue
            if now >= delivery.repeat_at:
                delivery.waiting, delivery.repeat_at = dict.fromkeys(delivery.waiting), now + REPEAT_MS
            self._send(marker, delivery, now)

    def _send(self, marker: Marker, delivery: _Delivery, now: int) -> None:
        by_node: dict[str, list[Target]] = {}
        unknown = []
        for target, sent_to in delivery.waiting.items():
            if (state := self._partition_of(target)) is None:
                unknown.append(target)
            elif state.leader not in (None, sent_to):
                delivery.waiting[target] = state.leader
                by_node.setdefault(state.leader or "", []).append(target)
        own = by_node.pop(self._node, None)
        for node, targets in by_node.items():
            self._peers.send(node, WriteMarkers(marker=marker, targets=targets))
        if own:
            self.write(marker, own, self.on_written, now)

        def caught_up(error: ZBrokerError | None) -> None:
            delivery.is_catching_up = False
            gone = [target for target in unknown if error is None and self._partition_of(target) is None]
            self.on_written(MarkersWritten(marker=marker, confirmed=gone))

        if unknown and not delivery.is_catching_up:  # a topic is deleted, or newer than the metadata here
            delivery.is_catching_up = True
            self._controller_channel.when_caught_up(caught_up, now)

    def _partition_of(self, target: Target) -> PartitionState | None:
        metadata, (name, number) = self._quorum.cluster_state, target
        topic = metadata.topic_by_name(GROUPS_TOPIC) if number == GROUP else metadata.topics.get(name)
        if topic is None or number >= len(topic.partitions):
            return None
        return topic.partitions[partition_of(name, len(topic.partitions)) if number == GROUP else number]

    def on_written(self, message: MarkersWritten) -> None:
        """A node answers."""
        if (delivery := self._deliveries.get(message.marker)) is not None:
            for target in message.confirmed:
                delivery.waiting.pop(target, None)
            delivery.waiting.update({target: None for target in message.refused if target in delivery.waiting})
            if not delivery.waiting:
                del self._deliveries[message.marker]
                delivery.on_done(True, self._now())

    # As a leader ---

    def write(self, marker: Marker, targets: list[Target], respond: Callable[[MarkersWritten], None], now: int) -> None:
        """Writes a marker to targets that are led here, in steps, and answers once for all of them."""
        answer = MarkersWritten(marker=marker)

        def on_done(target: Target, error: ZBrokerError | None) -> None:
            (answer.confirmed if error is None else answer.refused).append(target)
            if len(answer.confirmed) + len(answer.refused) == len(targets):
                respond(answer)

        def job() -> Job:
            for target in targets:
                self._write_one(marker, target, partial(on_done, target), max(now, self._backlog.now))
                yield MARKER_US

        self._backlog.add(b"markers of %d" % marker.producer_id, job(), now, self._wall(now))

    def _write_one(self, marker: Marker, target: Target, on_done: OnMarked, now: int) -> None:
        if target[1] == GROUP:
            self._groups.apply_marker(target[0], marker, on_done, now, self._wall(now))
        elif (partition := self._replica_manager.find(*target)) is None:
            on_done(NotLeader("the partition is not kept here", leader=None))
        else:
            append_marker(partition, marker, on_done, now, self._wall(now))

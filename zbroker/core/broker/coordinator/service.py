"""Finds the coordinator of a group, a queue or a transactional id.

Here, a *service* is the part of the broker for one of these three kinds, and no program that nodes start. This module
has their base class.

Each name hashes to one partition of an internal topic, and that partition's leader is its coordinator. A request for a
name goes to that partition's shard if this node leads it, and is otherwise refused with the leader's name. A client
that asks who the coordinator is waits here until there is one, since the topic is created only when it is first needed.

Some requests, such as a heartbeat, wait for news for many seconds. They are *parked*: they no longer
count towards the node's limit of unanswered requests, which thousands of idle members would otherwise use up.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Generic, TypeVar, cast

import msgspec

from zbroker.core.broker.cluster.controller_channel import ControllerChannel
from zbroker.core.broker.coordinator.replicated_state import ReplicatedState, StateMachine
from zbroker.core.broker.interfaces import BrokerSettings, RequestContext, Response
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.partitions.replica_manager import ReplicaManager
from zbroker.core.broker.request_channel import RequestChannel
from zbroker.core.groups.records import partition_of
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.state import ClusterState, TopicState
from zbroker.errors import NotCoordinator, NotReady
from zbroker.protocol.messages import FindCoordinatorReply
from zbroker.protocol.peer_messages import CreateInternalTopic

FIND_COORDINATOR_MS = 10_000
"""How long a request waits for a coordinator to be there."""
PARKED_MAX = 100_000
"""Requests held for news that do not count as in flight; beyond that they do."""

Shard = TypeVar("Shard", bound=StateMachine)


class Requester:
    """A request to a coordinator: where the reply goes, and whether it is counted as in flight."""

    __slots__ = ("counted", "member", "to")

    def __init__(self, to: RequestContext) -> None:
        self.to = to
        self.counted = True
        self.member: tuple[str, str] | None = None
        """The group and the member, if the request is a heartbeat."""


class _CoordinatorLookup(msgspec.Struct):
    """A client that waits until a name has a coordinator."""

    to: RequestContext
    name: str
    deadline: int


class CoordinatorService(Generic[Shard]):
    """See the module. A shard is the state machine on one partition of the topic."""

    def __init__(
        self,
        settings: BrokerSettings,
        quorum: MetadataQuorum,
        replica_manager: ReplicaManager,
        request_channel: RequestChannel,
        *,
        topic: str,
        kind: str,
        creates_with: ControllerChannel | None = None,
    ) -> None:
        """
        Args:
            kind: what is coordinated, in the singular, for sentences.
            creates_with: where to ask for the topic when it is first needed, unless the controller makes it by itself.
        """
        self._settings = settings
        self._quorum = quorum
        self._replica_manager = replica_manager
        self._request_channel = request_channel
        self._topic, self._kind = topic, kind
        self._creates_with, self._is_creating_topic = creates_with, False
        self._parked = 0
        self._lookups: list[_CoordinatorLookup] = []

    def _create_topic(self, now: int) -> None:
        """Asks the controller to create the internal topic, unless that is under way or not this service's job."""

        def created(_: object) -> None:
            self._is_creating_topic = False

        if self._creates_with is not None and not self._is_creating_topic:
            self._is_creating_topic = True
            self._creates_with.ask(CreateInternalTopic(name=self._topic), created, now, timeout=FIND_COORDINATOR_MS)

    # Shards ---

    def shards(self) -> Iterator[Shard]:
        """Yields the shards of the topic's partitions on this node, whether it leads them or not."""
        topic = self._quorum.cluster_state.topic_by_name(self._topic)
        if topic is not None:
            for partition in self._replica_manager.partitions.get(topic.topic_id, {}).values():
                if (state := _state_of(partition)) is not None:
                    yield cast(Shard, state.machine)

    def _find_shard(self, name: str, now: int) -> Shard:
        """The shard that has a name, led here.

        Raises:
            NotCoordinator, NotReady: another node leads it, or none does yet.
        """
        topic = self._quorum.cluster_state.topic_by_name(self._topic)
        if topic is None:
            self._create_topic(now)
            raise NotReady(f"{self._topic}, where {self._kind}s are kept, is being created; try again in a moment")
        return self._led_shard(topic, partition_of(name, len(topic.partitions)), f"{self._kind} {name!r}")

    def _led_shard(self, topic: TopicState, number: int, what: str) -> Shard:
        partition = self._replica_manager.find(topic.topic_id, number)
        if partition is not None and partition.leads and (state := _state_of(partition)) is not None:
            return cast(Shard, state.machine)
        leader = topic.partitions[number].leader
        if leader == self._settings.node:
            raise NotReady(f"this node is about to coordinate {what}; try again in a moment")
        coordinates = "no node coordinates" if leader is None else f"node {leader!r} coordinates"
        raise NotCoordinator(f"{coordinates} {what} now", leader=leader)

    # Answers ---

    def _park(self, requester: Requester) -> None:
        """Stops counting a waiting request as unanswered, unless `PARKED_MAX` requests are parked already."""
        if self._parked < PARKED_MAX:
            self._parked += 1
            requester.counted = False
            self._request_channel.release(requester.to)

    def _respond(self, requester: Requester, response: Response) -> None:
        if requester.counted:
            self._request_channel.reply(requester.to, response)
        else:
            self._parked -= 1
            self._request_channel.send(requester.to, response)

    # Finding ---

    def _add_lookup(self, to: RequestContext, name: str, now: int) -> None:
        self._lookups.append(_CoordinatorLookup(to, name, now + FIND_COORDINATOR_MS))
        self.complete_lookups(now)

    def complete_lookups(self, now: int) -> None:
        """Answers the clients whose names have a coordinator by now. Called when metadata changed, or time passed."""
        if not self._lookups:
            return
        metadata = self._quorum.cluster_state
        topic = metadata.topic_by_name(self._topic)
        if topic is None:
            self._create_topic(now)
        lookups, self._lookups = self._lookups, []
        for lookup in lookups:
            found = None if topic is None else self._look_up(metadata, topic, lookup)
            if found is not None:
                self._request_channel.reply(lookup.to, found)
            elif now >= lookup.deadline:
                error = NotReady(f"no node coordinates {self._kind} {lookup.name!r} for now")
                self._request_channel.reply(lookup.to, error)
            else:
                self._lookups.append(lookup)

    def _look_up(
        self, metadata: ClusterState, topic: TopicState, lookup: _CoordinatorLookup
    ) -> FindCoordinatorReply | None:
        number = partition_of(lookup.name, len(topic.partitions))
        state = topic.partitions[number]
        if state.leader is None or state.leader not in metadata.nodes:
            return None
        if state.leader == self._settings.node:
            replicated = _state_of(self._replica_manager.find(topic.topic_id, number))
            if replicated is None or not replicated.is_loaded:
                return None
        host, port = metadata.nodes[state.leader].client_address
        return FindCoordinatorReply(node=state.leader, host=host, port=port, leader_epoch=state.epoch)


def _state_of(partition: Partition | None) -> ReplicatedState | None:
    state = None if partition is None else partition.listener
    return state if isinstance(state, ReplicatedState) else None

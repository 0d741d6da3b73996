"""Requests of consumer groups: finds a group's coordinator, and takes each request to the partition with the group.

Owns the way from a group's name to its coordinator, the making of `__groups` when a group is first asked for, what
coordinators know of topics, and the clients that wait for a coordinator. Never decides anything about a group.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

import msgspec

from zbroker.broker.backlog import ITEM_US
from zbroker.broker.cluster.controller_channel import ControllerChannel
from zbroker.broker.coordinator.group_shard import GroupShard, Requester
from zbroker.broker.coordinator.replicated_state import ReplicatedState
from zbroker.broker.interfaces import BrokerSettings, ReportEvent, RequestContext, Response
from zbroker.broker.partitions.partition import Partition
from zbroker.broker.partitions.replica_manager import ReplicaManager
from zbroker.broker.request_channel import RequestChannel
from zbroker.errors import NotCoordinator, NotReady, UnknownPartition, UnknownTopic, ZBrokerError
from zbroker.groups import offsets
from zbroker.groups.coordinator import GroupRequest
from zbroker.groups.records import TOPIC, partition_of
from zbroker.groups.topic_catalog import CatalogTopic, TopicCatalog
from zbroker.groups.validation import check_group
from zbroker.metadata.quorum import MetadataQuorum
from zbroker.metadata.state import ClusterState, TopicState
from zbroker.protocol.messages import (
    CommitOffsets,
    FetchOffsets,
    FindCoordinator,
    FindCoordinatorReply,
    GroupHeartbeat,
    ListGroups,
    ListGroupsReply,
)
from zbroker.protocol.peer_messages import CreateInternalTopic

FIND_COORDINATOR_MS = 10_000
"""How long a request waits for a coordinator to be there."""
PARKED_MAX = 100_000
"""Requests held for news that do not count as in flight; beyond that they do."""
LAGS_MAX = 10_000
"""Positions for which lag is computed."""


class GroupLag(NamedTuple):
    """How far a group is behind in one partition that is led here."""

    group: str
    topic: str
    partition: int
    lag: int


class _CoordinatorLookup(msgspec.Struct):
    """A client that waits until a group has a coordinator."""

    to: RequestContext
    group: str
    deadline: int


class GroupService:
    """What one node does for groups.

    Attributes:
        commits: positions committed by requests here.
    """

    def __init__(
        self,
        settings: BrokerSettings,
        quorum: MetadataQuorum,
        controller_channel: ControllerChannel,
        replica_manager: ReplicaManager,
        *,
        request_channel: RequestChannel,
        report: ReportEvent,
    ) -> None:
        self.commits = 0
        self._settings = settings
        self._quorum = quorum
        self._controller_channel = controller_channel
        self._replica_manager = replica_manager
        self._request_channel = request_channel
        self._report = report
        self._parked = 0
        self._is_creating_topic = False
        self._lookups: list[_CoordinatorLookup] = []
        self._views: dict[str, CatalogTopic] = {}
        self._catalog = TopicCatalog()
        self._stale: dict[str, None] = {}
        """Topics whose view is out of date."""
        self._nodes_stale = False

    # Requests ---

    def find_coordinator(self, to: RequestContext, request: FindCoordinator, now: int, _wall: int) -> None:
        """Answers with the coordinator of a group, once there is one."""
        check_group(request.group)
        self._lookups.append(_CoordinatorLookup(to, request.group, now + FIND_COORDINATOR_MS))
        self.complete_lookups(now)

    def handle(self, to: RequestContext, request: GroupRequest, now: int, wall: int) -> None:
        """Takes a request to the coordinator of its group, which answers it now or later."""
        check_group(request.group)
        self._refresh_catalog()
        requester = Requester(to)
        if isinstance(request, GroupHeartbeat):
            request.max_wait = min(request.max_wait, self._settings.wait_max)
        if isinstance(request, CommitOffsets | FetchOffsets) and not offsets.are_topics_known(request, self._catalog):
            self._handle_when_caught_up(to, request, now, wall)
        else:
            self._find_shard(request.group, now).handle(requester, request, now, wall)
        if isinstance(request, CommitOffsets):
            self.commits += len(request.offsets)

    def list_groups(self, to: RequestContext, request: ListGroups, now: int, wall: int) -> None:
        """The groups of one partition are asked for."""
        requester = Requester(to)
        self._refresh_catalog()
        topic = self._quorum.cluster_state.topic_by_name(TOPIC)
        if to.client in self._request_channel.releases.first:
            self._request_channel.reply(to, self._all_groups())
            return
        if topic is None:
            raise UnknownTopic(f"there is no topic {TOPIC}: no group has been asked for yet")
        if request.partition >= len(topic.partitions):
            raise UnknownPartition(f"{TOPIC} has {len(topic.partitions)} partitions")
        shard = self._led_shard(topic, request.partition, "the groups")
        shard.handle(requester, request, now, wall)

    def _all_groups(self) -> ListGroupsReply:
        """The groups of every partition that is led here, which is what the first release's clients ask for."""
        found = []
        for shard in self.shards():
            if shard.coordinator is not None:
                found += shard.coordinator.listings()
            elif shard.partition.leads:
                raise NotReady("this node is still reading the groups that it coordinates")
        return ListGroupsReply(groups=sorted(found, key=lambda listing: listing.group))

    def _handle_when_caught_up(
        self, to: RequestContext, request: CommitOffsets | FetchOffsets, now: int, wall: int
    ) -> None:
        """Takes a request with a topic that is not known here: it may have been made a moment ago."""
        requester, client = Requester(to), to.client

        def caught_up(error: ZBrokerError | None) -> None:
            try:
                if error is not None:
                    raise error
                self._refresh_catalog()
                self._find_shard(request.group, now).handle(requester, request, now, wall)
            except ZBrokerError as refused:
                self._respond(requester, refused)

        # All requests that have waited for the controller come back in one turn.
        call, cost = self._request_channel.backlog.call, ITEM_US * offsets.count_named(request)
        self._controller_channel.when_caught_up(lambda error: call(client, partial(caught_up, error), cost), now)

    def _find_shard(self, group: str, now: int) -> GroupShard:
        """The partition that has a group, led here.

        Raises:
            NotCoordinator, NotReady: another node leads it, or none does yet.
        """
        topic = self._quorum.cluster_state.topic_by_name(TOPIC)
        if topic is None:
            self._create_topic(now)
            raise NotReady(f"{TOPIC}, where groups are kept, is being made; try again in a moment")
        number = partition_of(group, len(topic.partitions))
        return self._led_shard(topic, number, f"group {group!r}")

    def _led_shard(self, topic: TopicState, number: int, what: str) -> GroupShard:
        shard = _shard_of(self._replica_manager.find(topic.topic_id, number))
        leader = topic.partitions[number].leader
        if shard is not None and shard.partition.leads:
            return shard
        if leader == self._settings.node:
            raise NotReady(f"this node is about to coordinate {what}; try again in a moment")
        coordinates = "no node coordinates" if leader is None else f"node {leader!r} coordinates"
        raise NotCoordinator(f"{coordinates} {what} now", leader=leader)

    # Answers ---

    def attach_shard(self, partition: Partition) -> None:
        """A partition of `__groups` is opened here."""
        GroupShard(
            partition, catalog=lambda: self._catalog, respond=self._respond, park=self._park,
            on_loaded=self.complete_lookups, report=self._report,
            offsets_retention=self._settings.offsets_retention,
            feature_level=lambda: self._quorum.cluster_state.feature_level,
        )  # fmt: skip

    def _park(self, requester: Requester) -> None:
        """A request is held for as long as its sender likes: it is not in flight meanwhile."""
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

    def complete_lookups(self, now: int) -> None:
        """Answers the clients whose groups have a coordinator by now. Called when metadata changed, or time passed."""
        if not self._lookups:
            return
        metadata = self._quorum.cluster_state
        topic = metadata.topic_by_name(TOPIC)
        if topic is None:
            self._create_topic(now)
        lookups, self._lookups = self._lookups, []
        for lookup in lookups:
            found = None if topic is None else self._look_up(metadata, topic, lookup)
            if found is not None:
                self._request_channel.reply(lookup.to, found)
            elif now >= lookup.deadline:
                self._request_channel.reply(lookup.to, NotReady(f"no node coordinates group {lookup.group!r} for now"))
            else:
                self._lookups.append(lookup)

    def _look_up(
        self, metadata: ClusterState, topic: TopicState, lookup: _CoordinatorLookup
    ) -> FindCoordinatorReply | None:
        number = partition_of(lookup.group, len(topic.partitions))
        state = topic.partitions[number]
        if state.leader is None or state.leader not in metadata.nodes:
            return None
        if state.leader == self._settings.node:
            shard = _shard_of(self._replica_manager.find(topic.topic_id, number))
            if shard is None or shard.coordinator is None:
                return None
        host, port = metadata.nodes[state.leader].client_address
        return FindCoordinatorReply(node=state.leader, host=host, port=port, leader_epoch=state.epoch)

    def _create_topic(self, now: int) -> None:
        if self._is_creating_topic:
            return
        self._is_creating_topic = True

        def created(_: Any) -> None:
            self._is_creating_topic = False

        self._controller_channel.ask(CreateInternalTopic(name=TOPIC), created, now, timeout=FIND_COORDINATOR_MS)

    # Topics and time ---

    def on_metadata(self, touched: Iterable[str], *, nodes: bool) -> None:
        """Topics or nodes changed."""
        self._stale.update(dict.fromkeys(touched))
        self._nodes_stale = self._nodes_stale or nodes

    def _refresh_catalog(self) -> None:
        """Tells the coordinators which topics have changed."""
        if not self._stale and not self._nodes_stale:
            return
        metadata = self._quorum.cluster_state
        renewed, changed, deleted = self._nodes_stale, False, False
        for topic_id in self._stale:
            topic, before = metadata.topics.get(topic_id), self._views.get(topic_id)
            if topic is None:
                deleted = self._views.pop(topic_id, None) is not None or deleted
                continue
            leaders = tuple(each.leader for each in topic.partitions)
            view = CatalogTopic(topic_id, topic.name, leaders, topic.restoring)
            if before != view:
                self._views[topic_id] = view
                renewed = True
                changed = (
                    changed
                    or before is None
                    or len(before.leaders) != len(leaders)
                    or before.restoring != view.restoring
                )
        self._stale, self._nodes_stale = {}, False
        changed = changed or deleted
        if not (renewed or changed):
            return
        racks = {name: node.rack for name, node in metadata.nodes.items()}
        self._catalog = TopicCatalog(self._views.values(), racks)
        for shard in self.shards():
            shard.on_topics_changed(self._catalog, changed=changed, deleted=deleted)

    def on_tick(self, now: int) -> None:
        """About every 100 ms, before the partitions'."""
        self._refresh_catalog()
        self.complete_lookups(now)

    # What others may know ---

    def shards(self) -> Iterator[GroupShard]:
        """The partitions of `__groups` that this node keeps."""
        topic = self._quorum.cluster_state.topic_by_name(TOPIC)
        if topic is not None:
            for partition in self._replica_manager.partitions.get(topic.topic_id, {}).values():
                shard = _shard_of(partition)
                if shard is not None:
                    yield shard

    def count(self) -> tuple[int, int, int]:
        """Groups and members coordinated here, and targets made since the start."""
        led = [each.coordinator for each in self.shards() if each.coordinator is not None]
        return (
            sum(len(each.state.groups) for each in led),
            sum(len(each.sessions) for each in led),
            sum(each.rebalances for each in self.shards()),
        )

    def lags(self) -> list[GroupLag]:
        """How far groups are behind in the partitions led here, as far as this node knows their positions."""
        found: list[GroupLag] = []
        for shard in self.shards():
            for group in shard.state.groups.values():
                for topic_id, positions in group.offsets.items():
                    partitions = self._replica_manager.partitions.get(topic_id, {})
                    for number, position in positions.items() if partitions else ():
                        partition = partitions.get(number)
                        if partition is not None and partition.serves:
                            lag = max(0, partition.high_watermark - max(position.offset, partition.log.start_offset))
                            found.append(GroupLag(group.name, partition.topic, number, lag))
                    if len(found) >= LAGS_MAX:
                        return found
        return found


def _shard_of(partition: Partition | None) -> GroupShard | None:
    """The groups that live on a partition."""
    state = None if partition is None else partition.listener
    machine = state.machine if isinstance(state, ReplicatedState) else None
    return machine if isinstance(machine, GroupShard) else None

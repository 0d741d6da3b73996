"""Coordinates the groups of Kafka's classic protocol in the gateway, and makes sure that only one gateway has each.

zbroker's nodes do not speak that protocol, so a gateway runs the rebalances itself (`ClassicGroup`). Two gateways must
not do so for one group, or a partition could get two owners. So the gateway joins zbroker's group of the same name,
which admits only one such member (`core.groups.classic`). This is called *holding* the group. The gateway counts as the
holder until `SESSION_TIMEOUT` after it has sent its last answered heartbeat. It commits the members' offsets under that
membership.

Its heartbeats also store the members' ids and the generation in zbroker's group. When the gateway dies or loses the
group, the members go on with these, here or at another gateway. A group that was stable needs no rebalance for that.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import secrets
from time import monotonic
from typing import Literal

from msgspec.structs import replace

from zbroker.base.text import command_line
from zbroker.client.network.request_size import LIST_BYTES_MAX
from zbroker.errors import GroupNotEmpty, ZBrokerError
from zbroker.gateways.kafka.classic_group import ClassicGroup, Member
from zbroker.gateways.kafka.client.cluster_client import ClusterClient
from zbroker.gateways.kafka.consumer_protocol import CONSUMER, read_assignment
from zbroker.gateways.kafka.errors import Code, KafkaError
from zbroker.gateways.kafka.log import warn
from zbroker.protocol.frames import encode
from zbroker.protocol.messages import (
    NO_TOPICS,
    DescribeGroup,
    FetchOffsets,
    GroupHeartbeat,
    GroupMember,
    KafkaMember,
    TopicPartitions,
)

SESSION_TIMEOUT = 6.0
"""Seconds after which the groups of a dead gateway are free for another."""
HEARTBEAT_INTERVAL = 1.0
TICK = 0.1
GROUPS_MAX = 2000
METADATA_BYTES_MAX = 128 << 20
"""What all members together may have stored here."""
MEMBER_OVERHEAD = 2000
SHOWN_BYTES_MAX = 64 << 10
"""Of a group's assignments and subscriptions, which are decoded for each heartbeat. More would hardly fit into it."""


class HeldGroup:
    """A classic group, and the gateway's membership for it.

    Attributes:
        client: that of the member that was heard last, whose user has the right on the group.
        member_id: the gateway's; empty while it is no member.
        size: about how many bytes the members have stored.
        is_closing: the members are gone from here, but go on at another gateway.
    """

    def __init__(self, name: str, gateway: str, client: ClusterClient) -> None:
        self.group = ClassicGroup()
        self.client = client
        self.member_id, self.epoch = "", 0
        self.commit_numbers = itertools.count()
        self.size = 0
        self.is_closing = False
        self.lock = asyncio.Lock()
        self._name, self._gateway = name, gateway
        self._renewed_at = 0.0
        self._shown: object = None
        self._topic_ids: dict[str, str] = {}
        """The last known id of each topic that the members have subscribed to."""
        self._committed_topics: set[str] = set()
        """The topics with committed offsets at a takeover. They stand in for the unknown subscriptions."""

    @property
    def is_held(self) -> bool:
        """Whether no other gateway can have the group by now."""
        return bool(self.member_id) and monotonic() - self._renewed_at < SESSION_TIMEOUT

    async def confirm(self) -> bool:
        """Returns `is_held`, if need be after the heartbeat that is on its way.

        A heartbeat waits for the group's commits, and so for the disks. A refusal meanwhile makes librdkafka connect
        again and repeat its commits, which delays the next heartbeat too.
        """
        if self.is_held:
            return True
        async with self.lock:
            return self.is_held

    async def acquire(self) -> None:
        """Holds the group. Raises `KafkaError` or `ZBrokerError`."""
        async with self.lock:
            if self.is_held:
                return
            self._lose()
            join = GroupHeartbeat(
                group=self._name, member_id=secrets.token_hex(16), instance_id=self._gateway, assignor="classic",
                subscribed_topics=[NO_TOPICS], session_timeout=int(SESSION_TIMEOUT * 1000), client_id="Kafka gateway",
            )  # fmt: skip
            try:
                sent_at, reply = monotonic(), await self.client.ask(join)
            except GroupNotEmpty as error:
                code = Code.NOT_COORDINATOR if "gateway" in error.details else Code.INCONSISTENT_GROUP_PROTOCOL
                raise KafkaError(code, str(error)) from None
            if kept := (await self.client.ask(DescribeGroup(group=self._name))).classic_generation:
                committed = await self.client.ask(FetchOffsets(group=self._name))
                self._committed_topics = {offset.topic for offset in committed.offsets}
                self.group.take_over(kept.generation, kept.members, monotonic(), kept.protocol_type)
            self.member_id, self.epoch, self._renewed_at = join.member_id, reply.member_epoch, sent_at

    async def renew(self) -> None:
        """Expires members. Sends a heartbeat if one is due or the group has changed; leaves if it is unused."""
        async with self.lock:
            group = self.group
            group.on_tick(monotonic())
            shown = (group.state, group.generation, list(group.members), group.is_unused)
            if not self.member_id or (shown == self._shown and monotonic() - self._renewed_at < HEARTBEAT_INTERVAL):
                return
            self._warn_of_new_topics()
            self._shown, self.size = shown, sum(map(_size_of, group.members.values()))
            beat = GroupHeartbeat(group=self._name, member_id=self.member_id, member_epoch=self.epoch)
            try:
                if group.is_unused:
                    self._lose()
                    await self.client.ask(
                        replace(beat, member_epoch=-1, classic_members=None if self.is_closing else [])
                    )
                else:
                    sent_at = monotonic()
                    beat = replace(beat, classic_members=self._members_to_show(), protocol_type=group.protocol_type)
                    reply = await self.client.ask(beat)
                    self.epoch, self._renewed_at = reply.member_epoch, sent_at
            except ZBrokerError as error:
                if group.members:
                    sentence = f"group {self._name!r} is given up until its members reach a gateway: {error}"
                    warn("group_lost", sentence, is_temporary=True)  # a join that is refused is a warning
                self._lose()

    def _warn_of_new_topics(self) -> None:
        """Logs topics that have a new id. Kafka's protocol cannot tell a consumer that its position is void."""
        subscribed = {name for member in self.group.members.values() for name in member.join.topics or ()}
        if self.group.is_taken_over and self.group.members:
            subscribed |= self._committed_topics
        self._topic_ids = {name: known for name, known in self._topic_ids.items() if name in subscribed}
        for name in sorted(subscribed & self.client.topics.keys()):
            topic_id = self.client.topics[name].topic_id
            if self._topic_ids.get(name, topic_id) != topic_id:
                reset = command_line("group reset", self._name, topic=name, to="earliest")
                is_restored = self.client.topics[name].restored_from
                cause = "restored from a backup" if is_restored else "created again"
                skipped = "the first records that are written after the restore" if is_restored else "its first records"
                warn(
                    "topic_changed",
                    f"topic {name} was {cause} while group {self._name} was reading it; Kafka's consumers keep "
                    f"their positions, and may skip {skipped}; to read all that the topic has, stop the "
                    f"group's consumers and run `{reset}`",
                )
            self._topic_ids[name] = topic_id

    def _lose(self) -> None:
        self.member_id, self._shown = "", None
        self.group.abandon(monotonic())

    def _members_to_show(self) -> list[GroupMember]:
        """The members, with as much about them as fits into a request."""
        members = self.group.members.values()
        if sum(len(member.assignment) + 4 * len(member.join.topics or ()) for member in members) <= SHOWN_BYTES_MAX:
            described = [self._describe(member) for member in members]
            if len(encode(described)) <= LIST_BYTES_MAX:
                return described
        named = [
            GroupMember(
                member_id=member.id, instance_id=member.join.instance_id, member_epoch=self.group.generation,
                state=self._member_state,
            )
            for member in members
        ]  # fmt: skip
        if len(encode(named)) <= LIST_BYTES_MAX:
            return named
        return [GroupMember(member_id=member.id[:16], state=self._member_state) for member in members]

    @property
    def _member_state(self) -> Literal["stable", "waiting"]:
        return "stable" if self.group.state == "Stable" else "waiting"

    def _describe(self, member: Member) -> GroupMember:
        group, topics = self.group, self.client.topics
        owned = read_assignment(member.assignment) if group.protocol_type == CONSUMER else {}
        assignment = [
            TopicPartitions(topic_id=topics[name].topic_id, topic=name, partitions=sorted(known))
            for name, numbers in sorted(owned.items())
            if name in topics
            and (known := {number for number in numbers if 0 <= number < len(topics[name].partitions)})
        ]
        return GroupMember(
            member_id=member.id, instance_id=member.join.instance_id, client_id=member.join.client_id,
            member_epoch=group.generation, state=self._member_state,
            subscribed_topics=sorted(member.join.topics or ()), assignment=assignment, target=assignment,
            since_heartbeat=int((monotonic() - member.heard_at) * 1000),
            kafka_member=KafkaMember(host=member.join.host),
        )  # fmt: skip


class ClassicCoordinator:
    """All classic groups of one gateway. `name` is the gateway's in zbroker's groups."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.groups: dict[str, HeldGroup] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}

    async def acquire(self, name: str, client: ClusterClient) -> HeldGroup:
        """The group for a member that joins, or comes from another gateway. Raises `KafkaError` or `ZBrokerError`."""
        held = self.groups.get(name)
        if held is None:
            if len(self.groups) >= GROUPS_MAX:
                raise KafkaError(Code.GROUP_MAX_SIZE_REACHED, f"a gateway has at most {GROUPS_MAX} classic groups")
            held = self.groups[name] = HeldGroup(name, self.name, client)
            self._tasks[name] = asyncio.create_task(self._keep(name, held))
        held.client = client
        await held.acquire()
        if self.groups.get(name) is not held:
            raise KafkaError(Code.COORDINATOR_LOAD_IN_PROGRESS)
        return held

    def reserve(self, held: HeldGroup, size: int) -> None:
        """Counts bytes that a member is about to store. Raises `KafkaError` if there is no room."""
        if size + sum(other.size for other in self.groups.values()) > METADATA_BYTES_MAX:
            raise KafkaError(
                Code.GROUP_MAX_SIZE_REACHED, "the metadata of all classic members fill the gateway's limit"
            )
        held.size += size + MEMBER_OVERHEAD

    async def close(self, timeout: float) -> None:
        """Leaves all groups, so that other gateways need not wait for the sessions to end."""
        for held in self.groups.values():
            held.is_closing = True
            held.group.abandon(monotonic())
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*self._tasks.values()), timeout)

    async def _keep(self, name: str, held: HeldGroup) -> None:
        try:
            while held.member_id or held.lock.locked():
                await asyncio.sleep(TICK)
                await held.renew()
        finally:
            held.group.abandon(monotonic())
            del self.groups[name], self._tasks[name]


def _size_of(member: Member) -> int:
    return MEMBER_OVERHEAD + len(member.assignment) + member.join.size

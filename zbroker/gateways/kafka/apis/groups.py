"""Listing, describing and deleting groups. A group with native members is one of the consumer protocol.

Kafka has two protocols for groups. The *consumer protocol* (KIP-848) works as zbroker's own groups do, so both are
described from the node's data. A group of the *classic* protocol is *held* by one gateway, which runs its rebalances
and knows its members best.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from zbroker.errors import Forbidden, UnknownTopic
from zbroker.gateways.kafka.apis.acls import GROUP, authorized_operations
from zbroker.gateways.kafka.apis.membership import describe, group_name
from zbroker.gateways.kafka.classic_group import ClassicGroup
from zbroker.gateways.kafka.consumer_protocol import (
    CONSUMER,
    SHORT_BYTES,
    encode_assignment,
    encode_subscription,
    read_assignment,
    read_subscription,
)
from zbroker.gateways.kafka.errors import REFUSALS, Code, KafkaError, group_failure
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages
from zbroker.shared.topics import GROUPS_TOPIC

CLASSIC_STATES = {"empty": "Empty", "stable": "Stable", "assigning": "PreparingRebalance"}
CONSUMER_STATES = CLASSIC_STATES | {"assigning": "Reconciling"}
CONSUMER_MEMBER = 1
AWAY = -2
"""The epoch of a static member between two starts."""


async def _for_each(
    session: Session, names: list[str], step: Callable[[Session, str], Awaitable[Fields]]
) -> list[Fields]:
    results = []
    async for name in paced(dict.fromkeys(names)):
        try:
            results.append({"group_id": name, **await step(session, name)})
        except REFUSALS as error:
            results.append({"group_id": name, **group_failure(error)})
    return results


def _with_operations(session: Session, request: Message, groups: list[Fields]) -> Fields:
    allowed = {"authorized_operations": authorized_operations(session, GROUP, request.include_authorized_operations)}
    return {"groups": [group if "error_code" in group else group | allowed for group in groups]}


async def list_groups(session: Session, request: Message) -> Fields:
    try:
        groups = await _own_groups(session)
    except REFUSALS as error:
        return group_failure(error)
    for field, allowed in (("group_state", request.states_filter), ("group_type", request.types_filter)):
        if wanted := {text.lower() for text in allowed}:
            groups = [group for group in groups if group[field].lower() in wanted]
    return {"groups": groups}


async def coordinators(session: Session, name: str) -> list[messages.Partition]:
    """The partitions of an internal topic, each with a leader, if it exists. Raises `KafkaError` or `ZBrokerError`."""
    (topic,) = (await session.client.ask(messages.Metadata(topics=[name]))).topics
    if topic.error not in (None, UnknownTopic.code, Forbidden.code) or not all(
        partition.leader for partition in topic.partitions
    ):
        raise KafkaError(Code.COORDINATOR_NOT_AVAILABLE)
    return list(topic.partitions)


async def _own_groups(session: Session) -> list[Fields]:
    """Clients ask every broker, so each lists the groups that it coordinates."""
    client, brokers = session.client, session.gateway.monitor.brokers
    groups = []
    for partition in await coordinators(session, GROUPS_TOPIC):
        reply = await client.ask(messages.ListGroups(partition=partition.partition), partition.leader)
        for group in reply.groups:
            if brokers.for_node(group.gateway or partition.leader or "") == brokers.own:
                groups.append(_listing(session, group))
    return groups


def _listing(session: Session, found: messages.GroupListing) -> Fields:
    held, is_classic = session.gateway.classic.groups.get(found.group), found.assignor in ("", "classic")
    state = (CLASSIC_STATES if is_classic else CONSUMER_STATES)[found.state]
    return {
        "group_id": found.group,
        "group_type": "classic" if is_classic else "consumer",
        "group_state": held.group.state if held and held.is_held else state,
        "protocol_type": _protocol_type(held.group) if held and held.is_held else CONSUMER if found.assignor else "",
    }


async def describe_groups(session: Session, request: Message) -> Fields:
    return _with_operations(session, request, await _for_each(session, request.groups, _describe_as_classic))


async def _describe_as_classic(session: Session, name: str) -> Fields:
    group = await describe(session, name)
    if group is None:
        return {"group_state": "Dead"}
    if (held := session.gateway.classic.groups.get(name)) and held.is_held:
        described = _describe_held(held.group)
        if session.gateway.settings.key and held.group.protocol_type == CONSUMER:
            await _hide_unreadable(session, name, described["members"])
        return described
    members = [
        {
            "member_id": member.member_id,
            "group_instance_id": member.instance_id,
            "client_id": member.client_id,
            "client_host": _host_of(member),
            "member_metadata": encode_subscription(_topics_of(member)),
            "member_assignment": encode_assignment({topic.topic: topic.partitions for topic in member.assignment}),
        }
        async for member in paced(group.members)
    ]
    return {
        "group_state": CLASSIC_STATES[group.state],
        "protocol_type": CONSUMER if group.group_epoch else "",
        "protocol_data": _assignor(group),
        "members": members,
    }


def _protocol_type(group: ClassicGroup) -> str:
    """The type to show. A generation that was stored before 0.11 has none, and tools list only groups of consumers."""
    return group.protocol_type or (CONSUMER if group.is_taken_over else "")


def _describe_held(group: ClassicGroup) -> Fields:
    protocol = group.protocol if group.state == "Stable" else ""
    members = [
        {
            "member_id": member.id,
            "group_instance_id": member.join.instance_id,
            "client_id": member.join.client_id,
            "client_host": f"/{member.join.host}",
            "member_metadata": member.join.protocols.get(protocol, b""),
            "member_assignment": member.assignment,
        }
        for member in group.members.values()
    ]
    return {
        "group_state": group.state,
        "protocol_type": _protocol_type(group),
        "protocol_data": protocol,
        "members": members,
    }


async def _hide_unreadable(session: Session, group: str, members: list[Fields]) -> None:
    """Leaves only the topics that the user may read. What else the members' bytes hold may name topics too."""
    hidden: set[str] = set()
    checked: set[str] = set()
    async for member in paced(members):
        metadata, assignment = member["member_metadata"], member["member_assignment"]
        run = partial(session.gateway.decoding.run, is_long=len(metadata) + len(assignment) > SHORT_BYTES)
        topics = await run(partial(read_subscription, metadata)) or frozenset()
        owned = await run(partial(read_assignment, assignment))
        hidden |= await session.client.unreadable(group, (topics | owned.keys()) - checked)
        checked.update(topics, owned)
        if metadata:
            member["member_metadata"] = await run(partial(encode_subscription, sorted(topics - hidden)))
        if assignment:
            shown = {name: numbers for name, numbers in owned.items() if name not in hidden}
            member["member_assignment"] = await run(partial(encode_assignment, shown))


async def consumer_group_describe(session: Session, request: Message) -> Fields:
    return _with_operations(session, request, await _for_each(session, request.group_ids, _describe_as_consumer))


async def _describe_as_consumer(session: Session, name: str) -> Fields:
    group = await describe(session, name)
    if group is None or group.assignor == "classic" or not group.group_epoch:  # clients then send DescribeGroups
        raise KafkaError(Code.GROUP_ID_NOT_FOUND, f"there is no group {name!r} with the consumer protocol")
    members = [
        {
            "member_id": member.member_id,
            "instance_id": member.instance_id,
            "member_epoch": AWAY if member.state == "away" else member.member_epoch,
            "member_type": CONSUMER_MEMBER,
            "client_id": member.client_id,
            "client_host": _host_of(member),
            "rack_id": member.rack,
            "subscribed_topic_names": _topics_of(member),
            "subscribed_topic_regex": member.kafka_member.regex if member.kafka_member else "",
            "assignment": _assignment(member.assignment),
            "target_assignment": _assignment(member.target),
        }
        for member in group.members
    ]
    epochs = {"group_epoch": group.group_epoch, "assignment_epoch": group.group_epoch}
    return {
        "group_state": CONSUMER_STATES[group.state],
        "assignor_name": _assignor(group) or "uniform",
        "members": members,
        **epochs,
    }


def _host_of(member: messages.GroupMember) -> str:
    return f"/{member.kafka_member.host}" if member.kafka_member else ""


def _topics_of(member: messages.GroupMember) -> list[str]:
    return [name for name in member.subscribed_topics if name != messages.NO_TOPICS]


def _assignor(group: messages.DescribeGroupReply) -> str:
    return {"sticky": "uniform"}.get(group.assignor, group.assignor) if group.members else ""


def _assignment(topics: list[messages.TopicPartitions]) -> Fields:
    return {
        "topic_partitions": [
            {"topic_id": topic.topic_id, "topic_name": topic.topic, "partitions": topic.partitions} for topic in topics
        ]
    }


async def delete_groups(session: Session, request: Message) -> Fields:
    return {"results": await _for_each(session, request.groups_names, _delete)}


async def _delete(session: Session, name: str) -> Fields:
    if held := session.gateway.classic.groups.get(name):
        await held.renew()  # the last member's session may have ended just now
    await session.client.ask(messages.DeleteGroup(group=group_name(name)))
    return {}

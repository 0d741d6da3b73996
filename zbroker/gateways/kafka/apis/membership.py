"""FindCoordinator, and the requests of members in both of Kafka's group protocols.

In the *classic* protocol (JoinGroup, SyncGroup, Heartbeat, LeaveGroup), the members compute the assignment themselves.
zbroker's nodes do not speak it, so one gateway *holds* such a group and acts as its coordinator; see
`classic_coordinator`. FindCoordinator sends all members to that gateway.

The *consumer protocol* (KIP-848) works as zbroker's own groups do. So each ConsumerGroupHeartbeat becomes a heartbeat
to the node that coordinates the group, and any gateway can pass it on.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable
from functools import partial
from time import monotonic

from msgspec.structs import replace

from zbroker.errors import UnknownGroup, UnknownTopic
from zbroker.gateways.kafka.brokers import Broker
from zbroker.gateways.kafka.classic_coordinator import HeldGroup
from zbroker.gateways.kafka.classic_group import Join, Respond
from zbroker.gateways.kafka.consumer_protocol import CONSUMER, SHORT_BYTES, read_subscription
from zbroker.gateways.kafka.errors import REFUSALS, Code, KafkaError, group_failure, transaction_failure
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.kafka.subscriptions import SESSION_TIMEOUT
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages
from zbroker.shared.topics import TRANSACTIONS_TOPIC

GROUP, TRANSACTION = 0, 1
"""Types of coordinators."""
SESSION_TIMEOUTS_MS = range(1000, 1_800_001)
HEARTBEAT_INTERVAL_MS = 2500
"""Members learn of a new assignment only by a heartbeat. But librdkafka also takes this as the heartbeat's timeout."""
REBALANCE_TIMEOUT_MAX_MS = 86_400_000
NAME_MAX = 255
ASSIGNORS_MAX = 32
HEARTBEAT_CODES = {Code.UNKNOWN_MEMBER_ID: Code.FENCED_MEMBER_EPOCH, Code.NON_EMPTY_GROUP: Code.INVALID_REQUEST}
"""Where members of the consumer protocol need another code than usual."""


def _is_name(name: str) -> bool:
    return 0 < len(name) <= NAME_MAX and min(name) >= " " and "\x7f" not in name


def group_name(name: str) -> str:
    """Returns a name that a group may have. Raises `KafkaError`."""
    if not _is_name(name):
        raise KafkaError(Code.INVALID_GROUP_ID, f"group.id has 1 to {NAME_MAX} characters, and no control characters")
    return name


def transactional_id(name: str) -> str:
    """Returns a name that a transactional producer may have. Raises `KafkaError`."""
    if not _is_name(name):
        # librdkafka repeats on other codes until its timeout, and never says why. Kafka too refuses an empty id.
        code = Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED if name else Code.INVALID_REQUEST
        raise KafkaError(code, f"transactional.id has 1 to {NAME_MAX} characters, and no control characters")
    return name


async def describe(session: Session, name: str) -> messages.DescribeGroupReply | None:
    """zbroker's group, if it exists. Raises `KafkaError` or `ZBrokerError`."""
    try:
        reply: messages.DescribeGroupReply = await session.client.ask(messages.DescribeGroup(group=group_name(name)))
    except UnknownGroup:
        return None
    return reply


async def find_coordinator(session: Session, request: Message) -> Fields:
    found = []
    async for key in paced(dict.fromkeys(request.coordinator_keys if session.version >= 4 else [request.key])):
        try:
            found.append({"key": key, **(await _coordinator(session, request.key_type, key))._asdict()})
        except REFUSALS as error:
            refusal = transaction_failure(error, key) if request.key_type == TRANSACTION else group_failure(error)
            found.append({"key": key, "node_id": -1, "port": -1, **refusal})
            if request.key_type == TRANSACTION and refusal["error_code"] != Code.COORDINATOR_NOT_AVAILABLE:
                session.warn("transaction", str(error))  # Java drops the sentence
    return {"coordinators": found} if session.version >= 4 else found[0]


async def _coordinator(session: Session, kind: int, name: str) -> Broker:
    """The gateway that holds the group, or else that of the node that coordinates it; for a transactional id, this one.

    A producer of librdkafka that is given a dead broker, or none, may never ask again. So a live one is named.
    """
    if kind == TRANSACTION:
        question = messages.FindCoordinator(transactional_id=transactional_id(name))
        (topic,) = (await session.client.ask(messages.Metadata(topics=[TRANSACTIONS_TOPIC]))).topics
        if topic.error != UnknownTopic.code:  # else the question would create the topic, and tools ask it too
            await session.client.ask(question)
        return session.gateway.monitor.brokers.own
    if kind != GROUP:
        raise KafkaError(Code.INVALID_REQUEST, "only groups and transactions have coordinators that clients can ask")
    group, monitor = await describe(session, name), session.gateway.monitor
    if group is not None and group.gateway in monitor.brokers.live.keys() - {""}:
        return monitor.brokers.live[group.gateway]
    reply = await session.client.ask(messages.FindCoordinator(group=name))
    return monitor.brokers.for_node(reply.node)


# The classic protocol ---


async def check_right(session: Session, name: str) -> None:
    """Has the node check the user's right on a group."""
    await session.client.ask(messages.FetchOffsets(group=name, partitions=[]))


async def held_group(session: Session, name: str) -> HeldGroup:
    """The classic group of a request from one of its members. Raises `KafkaError` or `ZBrokerError`."""
    held = session.gateway.classic.groups.get(group_name(name))
    if held is not None and held.client is not session.client:  # the gateway's heartbeats check that user all the time
        await check_right(session, name)
        held = session.gateway.classic.groups.get(name)
    if held is None or not held.member_id:
        group = await describe(session, name)
        is_elsewhere = group is not None and group.gateway not in ("", session.gateway.classic.name)
        if is_elsewhere or group is None or group.classic_generation is None:
            raise KafkaError(Code.NOT_COORDINATOR if is_elsewhere else Code.UNKNOWN_MEMBER_ID)
        held = await session.gateway.classic.acquire(name, session.client)
    if not await held.confirm():
        raise KafkaError(Code.COORDINATOR_NOT_AVAILABLE)
    return held


async def _answer(ask: Callable[[Respond], None]) -> Fields:
    answer: asyncio.Future[Fields] = asyncio.get_running_loop().create_future()
    ask(lambda response: None if answer.done() else answer.set_result(response))
    return await answer


async def join_group(session: Session, request: Message) -> Fields:
    classic = session.gateway.classic
    session.has_joined = True
    session.lost_group = ""
    try:
        join = await _read_join(session, request)
        await check_right(session, group_name(request.group_id))
        held = await classic.acquire(request.group_id, session.client)
        classic.reserve(held, join.size)
        # Assignors sort the members by id, so that static members get the same partitions again.
        new_id = f"{join.instance_id or join.client_id}-{uuid.uuid4()}"
        return await _answer(lambda respond: held.group.join(join, new_id, respond, monotonic()))
    except REFUSALS as error:
        response = {"member_id": request.member_id, **group_failure(error)}
        code = response["error_code"]
        if code not in (Code.MEMBER_ID_REQUIRED, Code.UNKNOWN_MEMBER_ID):
            # A standalone gateway cannot send the member on to the gateway that holds its group.
            is_sent_on = code == Code.NOT_COORDINATOR and bool(session.gateway.settings.node)
            is_temporary = is_sent_on or code in (Code.COORDINATOR_NOT_AVAILABLE, Code.COORDINATOR_LOAD_IN_PROGRESS)
            session.warn("join_refused", f"cannot join group {request.group_id!r}: {error}", is_temporary=is_temporary)
        return response


async def _read_join(session: Session, request: Message) -> Join:
    if request.session_timeout_ms not in SESSION_TIMEOUTS_MS:
        raise KafkaError(Code.INVALID_SESSION_TIMEOUT, "session.timeout.ms is from 1 second to 30 minutes")
    if (
        max(len(request.group_instance_id or ""), len(request.protocol_type)) > NAME_MAX
        or len(request.protocols) > ASSIGNORS_MAX
    ):
        raise KafkaError(Code.INVALID_REQUEST, "group.instance.id is too long, or there are too many assignors")
    topics = None
    if request.protocol_type == CONSUMER and request.protocols:
        metadata = request.protocols[0].metadata
        topics = await session.gateway.decoding.run(
            partial(read_subscription, metadata), is_long=len(metadata) > SHORT_BYTES
        )
    return Join(
        member_id=request.member_id, instance_id=request.group_instance_id, protocol_type=request.protocol_type,
        protocols={protocol.name: protocol.metadata for protocol in request.protocols},
        topics=topics, session_timeout=request.session_timeout_ms / 1000,
        rebalance_timeout=(request.rebalance_timeout_ms if session.version else request.session_timeout_ms) / 1000,
        client_id=session.client_id, host=session.host, version=session.version,
    )  # fmt: skip


async def sync_group(session: Session, request: Message) -> Fields:
    try:
        held = await held_group(session, request.group_id)
        await held.renew()  # the next gateway must not go on with the generation before
        group, assignments = held.group, {given.member_id: given.assignment for given in request.assignments}
        member = group.heartbeat(request.member_id, request.group_instance_id, request.generation_id, monotonic())
        fits = request.protocol_type in (None, group.protocol_type) and request.protocol_name in (None, group.protocol)
        if not fits and not group.is_taken_over:
            raise KafkaError(Code.INCONSISTENT_GROUP_PROTOCOL)
        session.gateway.classic.reserve(held, sum(map(len, assignments.values())))
        response = await _answer(lambda respond: group.sync(member, assignments, respond, monotonic()))
        await held.renew()  # once a member reads, the next gateway must know that the rebalance is over
        return response
    except REFUSALS as error:
        return group_failure(error)


async def heartbeat(session: Session, request: Message) -> Fields:
    try:
        held = await held_group(session, request.group_id)
        member = held.group.heartbeat(request.member_id, request.group_instance_id, request.generation_id, monotonic())
        if held.group.is_taken_over:  # the member has never said who it is here
            member.join = replace(member.join, client_id=session.client_id, host=session.host)
        held.client = session.client
        held.group.refuse_in("PreparingRebalance")
    except REFUSALS as error:
        response = group_failure(error)
        session.note_refusal(request.group_id, response["error_code"])
        return response
    return {}


async def leave_group(session: Session, request: Message) -> Fields:
    named = request.members if session.version >= 3 else [Message(member_id=request.member_id, group_instance_id=None)]
    results = []
    try:
        held, others = await _members_of(session, request.group_id)
        async for member in paced(named):
            try:
                if held is None:
                    await _remove_member(session, request.group_id, others, member)
                else:
                    held.group.leave(member.member_id, member.group_instance_id, monotonic())
                results.append(vars(member))
            except KafkaError as error:
                results.append(vars(member) | group_failure(error))
    except REFUSALS as error:
        return group_failure(error)
    if held is not None:
        await held.renew()  # the group can be reset or deleted as soon as its last member has closed
    return {"members": results} if session.version >= 3 else results[0]


async def _members_of(session: Session, name: str) -> tuple[HeldGroup | None, dict[str, messages.GroupMember]]:
    """The classic group, or else the members of the consumer protocol by id."""
    try:
        return await held_group(session, name), {}
    except KafkaError as error:
        if error.code != Code.UNKNOWN_MEMBER_ID:
            raise
    group = await describe(session, name)
    return None, {} if group is None or group.gateway else {member.member_id: member for member in group.members}


async def _remove_member(
    session: Session, group: str, members: dict[str, messages.GroupMember], named: Message
) -> None:
    """An administrator removes a member of the consumer protocol, a static one by its instance."""
    member = members.get(named.member_id)
    if named.group_instance_id is not None:
        member = next((each for each in members.values() if each.instance_id == named.group_instance_id), None)
    if member is None:
        raise KafkaError(Code.UNKNOWN_MEMBER_ID)
    if named.member_id not in ("", member.member_id):
        raise KafkaError(Code.FENCED_INSTANCE_ID)
    await session.client.ask(messages.GroupHeartbeat(group=group, member_id=member.member_id, member_epoch=-1))
    del members[member.member_id]


# The consumer protocol, which is zbroker's own ---


async def consumer_group_heartbeat(session: Session, request: Message) -> Fields:
    member_id = request.member_id or uuid.uuid4().hex
    key = (session.client.metadata.user, request.group_id, member_id)
    try:
        beat = await _native_heartbeat(session, key, request)
        reply = await session.client.ask(beat)
    except REFUSALS as error:
        if isinstance(error, KafkaError) or not error.retriable:
            session.gateway.subscriptions.forget(key)
        response = group_failure(error)
        if response["error_code"] in (Code.UNKNOWN_MEMBER_ID, Code.FENCED_MEMBER_EPOCH):
            session.rejoining_group = request.group_id
        return response | {"error_code": HEARTBEAT_CODES.get(response["error_code"], response["error_code"])}
    session.gateway.subscriptions.on_reply(key, beat.owned, reply)
    topics = [{"topic_id": topic.topic_id, "partitions": topic.partitions} for topic in reply.assignment or ()]
    return {
        "member_id": member_id,
        "member_epoch": request.member_epoch if request.member_epoch < 0 else reply.member_epoch,
        "heartbeat_interval_ms": HEARTBEAT_INTERVAL_MS,
        "assignment": None if reply.assignment is None else {"topic_partitions": topics},
    }


async def _native_heartbeat(session: Session, key: tuple[str, str, str], request: Message) -> messages.GroupHeartbeat:
    session.lost_group = ""
    beat = messages.GroupHeartbeat(group=group_name(key[1]), member_id=key[2], member_epoch=request.member_epoch)
    if request.member_epoch < 0:
        session.gateway.subscriptions.forget(key)
        return beat
    if request.member_epoch == 0 and request.subscribed_topic_names is request.subscribed_topic_regex is None:
        raise KafkaError(Code.INVALID_REQUEST, "a member joins with topics or a regular expression")
    if request.member_epoch == 0 and request.instance_id is not None:
        await _check_instance(session, beat, request.instance_id)
    _check_complete(session, key, request)
    found = session.gateway.subscriptions.update(key, request, monotonic())
    beat.subscribed_topics = await found.topics(session.client.topics)
    beat.instance_id, beat.rack, beat.assignor = found.instance_id, found.rack, found.assignor
    beat.session_timeout = int(SESSION_TIMEOUT * 1000)
    # zbroker counts from its decision. The member needs one heartbeat to learn of that, and one to confirm.
    beat.rebalance_timeout = min(found.rebalance_timeout + 2 * HEARTBEAT_INTERVAL_MS, REBALANCE_TIMEOUT_MAX_MS)
    beat.client_id, beat.owned = session.client_id, found.owned
    beat.kafka_member = messages.KafkaMember(host=session.host, regex=found.regex)
    if request.topic_partitions is not None:
        beat.owned = [messages.TopicPartitions(**vars(topic)) async for topic in paced(request.topic_partitions)]
    return beat


def _check_complete(session: Session, key: tuple[str, str, str], request: Message) -> None:
    """Has a member that comes from another gateway repeat its subscription. Raises `KafkaError`.

    After an error, a member's next heartbeat has all fields (KIP-848). This error leaves it its partitions. A fenced
    member would drop them without a commit, so only one that does not follow the rule is fenced.
    """
    was_asked = session.incomplete_member == key
    session.incomplete_member = None
    if session.gateway.subscriptions.can_complete(key, request):
        return
    if was_asked:
        raise KafkaError(Code.FENCED_MEMBER_EPOCH, "the member is new to this gateway, and has to join again")
    session.incomplete_member = key
    raise KafkaError(Code.COORDINATOR_NOT_AVAILABLE, "the member is new to this gateway, and has to send all fields")


async def _check_instance(session: Session, beat: messages.GroupHeartbeat, instance_id: str) -> None:
    """Kafka's members join again when they are fenced. So two with one name would replace each other for ever."""
    group = await describe(session, beat.group)
    for member in () if group is None else group.members:
        if member.instance_id == instance_id and member.member_id != beat.member_id and member.state != "away":
            raise KafkaError(Code.UNRELEASED_INSTANCE_ID, f"another member has the group.instance.id {instance_id!r}")

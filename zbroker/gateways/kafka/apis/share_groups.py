"""Share groups (KIP-932), each of which is the queue of its name: their members' heartbeats, and their configs.

Every member is assigned every partition of its topics. So no member needs to know of another, and a gateway remembers
only what a connection has subscribed to.
"""

from __future__ import annotations

from zbroker.errors import Forbidden, ZBrokerError
from zbroker.gateways.kafka.apis.changes import CHANGE_TIMEOUT
from zbroker.gateways.kafka.apis.membership import check_right, group_name
from zbroker.gateways.kafka.errors import REFUSALS, Code, KafkaError, failure
from zbroker.gateways.kafka.gateway import Session, ShareMember
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages
from zbroker.shared.kafka.configs import INT, STRING
from zbroker.shared.queue_settings import QueueSettings

JOIN, LEAVE = 0, -1
"""Epochs of members."""
HEARTBEAT_INTERVAL_MS = 5000
NAMES_MAX = 10_000
"""Characters of a subscription. Each `work` has the names twice, beside the receipts."""
AS_KAFKA: dict[str, int | str] = {"start": "latest", "backoff": "0s", "hold_retention": "no"}
"""The settings of a queue that Kafka's clients bring about."""
DEFAULTS = QueueSettings().changed(AS_KAFKA)
CONFIGS = {
    "share.auto.offset.reset": "start",
    "share.delivery.count.limit": "attempts",
    "share.record.lock.duration.ms": "lease",
}
"""The queue's setting for each config."""
ISOLATION, READ_COMMITTED = "share.isolation.level", "read_committed"


async def share_group_heartbeat(session: Session, request: Message) -> Fields:
    response = {"member_id": request.member_id, "member_epoch": request.member_epoch}
    if request.member_epoch == LEAVE:
        session.share_member = None
        return response
    try:
        member = _member(session, request)
        if request.member_epoch != JOIN:  # it learns that its right is gone, or its queue, and does not revive that
            await session.client.ask(messages.FindCoordinator(queue=member.queue))
        assignment = await _assign(session, member)
    except REFUSALS as error:
        if isinstance(error, ZBrokerError) and not error.retriable:  # librdkafka shows only the code
            session.warn("join_refused", f"cannot be a member of share group {request.group_id!r}: {error}")
        return failure(error, Code.COORDINATOR_NOT_AVAILABLE)
    topics = [{"topic_id": key, "partitions": list(range(count))} for key, count in assignment.items()]
    is_new, member.assignment = assignment != member.assignment, assignment
    return response | {
        "member_epoch": request.member_epoch or 1,
        "heartbeat_interval_ms": HEARTBEAT_INTERVAL_MS,
        "assignment": {"topic_partitions": topics} if is_new else None,
    }


def _member(session: Session, request: Message) -> ShareMember:
    """Clients name their topics when these change, and after a broken connection. Raises `KafkaError`."""
    names, member = request.subscribed_topic_names, session.share_member
    if not request.group_id or not request.member_id or request.member_epoch < 0:
        raise KafkaError(Code.INVALID_REQUEST, "a heartbeat has the ids of a group and of a member, and its epoch")
    if request.member_epoch == JOIN and not names:
        raise KafkaError(Code.INVALID_REQUEST, "a member joins with topics")
    if names is not None:
        if sum(map(len, names)) + len(names) > NAMES_MAX:
            raise KafkaError(Code.INVALID_REQUEST, f"the names of a member's topics may have {NAMES_MAX:,} characters")
        topics = list(dict.fromkeys(names))
        member = session.share_member = ShareMember(group_name(request.group_id), request.member_id, topics)
    if member is None or (member.queue, member.member_id) != (request.group_id, request.member_id):
        raise KafkaError(Code.UNKNOWN_MEMBER_ID, "the member is new to this connection, and has to join again")
    return member


async def _assign(session: Session, member: ShareMember) -> dict[str, int]:
    """The number of partitions by topic id. The topics are in the queue by then. Raises `ZBrokerError`."""
    client = session.client
    for error in (await client.look_up(member.topics)).values():
        if isinstance(error, Forbidden):
            raise error
    topics = [client.topics[name] for name in member.topics if name in client.topics]
    assignment = {topic.topic_id: len(topic.partitions) for topic in topics}
    if member.assignment is None or not assignment.keys() <= member.assignment.keys():
        queue = await _find_queue(session, member.queue)
        missing = [topic.name for topic in topics if queue is None or topic.name not in queue.topics]
        if queue is None or missing:  # declaring may need more rights than working
            await _declare(session, member.queue, missing, {})
    return assignment


async def _find_queue(session: Session, name: str) -> messages.Queue | None:
    reply: messages.MetadataReply = await session.client.ask(messages.Metadata(topics=[], include_queues=True))
    return next((queue for queue in reply.queues if queue.name == name), None)


async def _declare(session: Session, name: str, topics: list[str], settings: dict[str, int | str]) -> None:
    message = messages.DeclareQueue(queue=name, topics=topics, settings=settings, initial_settings=AS_KAFKA)
    for warning in (await session.client.ask(message, timeout=CHANGE_TIMEOUT)).warnings:
        session.warn("share_group", f"share group {name!r}: {warning}")


async def group_configs(session: Session, name: str) -> list[tuple[str, int, str, bool]]:
    """Name, type and value of each config, and whether that is the default. Raises `KafkaError` or `ZBrokerError`."""
    await check_right(session, group_name(name))
    queue = await _find_queue(session, name)
    settings = DEFAULTS if queue is None else DEFAULTS.changed(queue.settings)
    values = [(config, getattr(settings, setting), getattr(DEFAULTS, setting)) for config, setting in CONFIGS.items()]
    return [
        (config, INT if isinstance(value, int) else STRING, str(value), value == default)
        for config, value, default in [*values, (ISOLATION, READ_COMMITTED, READ_COMMITTED)]
    ]


async def alter_group(session: Session, name: str, given: dict[str, str | None], validate_only: bool) -> None:
    """Sets configs, or with None their defaults. Raises `KafkaError` or `ZBrokerError`."""
    settings: dict[str, int | str] = {}
    for config, text in given.items():
        if (setting := CONFIGS.get(config)) is not None:
            default = DEFAULTS.to_strings()[setting]
            settings[setting] = default if text is None else text.strip() + ("ms" if setting == "lease" else "")
        elif config != ISOLATION:
            raise KafkaError(Code.INVALID_CONFIG, f"a group's configs are {', '.join(CONFIGS)} and {ISOLATION}")
        elif text is not None and text.strip() != READ_COMMITTED:
            raise KafkaError(Code.INVALID_CONFIG, f"{ISOLATION} is always {READ_COMMITTED}")
    DEFAULTS.changed(settings)
    if validate_only or not settings:
        await check_right(session, group_name(name))
    else:
        await _declare(session, group_name(name), [], settings)

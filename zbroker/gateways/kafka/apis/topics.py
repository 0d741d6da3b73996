"""Answers Kafka's CreateTopics, CreatePartitions, DeleteTopics and DeleteRecords with zbroker's own requests.

zbroker places replicas itself. So an assignment of replicas is accepted only if it names all brokers, and so leaves no
choice. Kafka's configs for a new topic become the nearest settings; see `topic_configs`.
"""

from __future__ import annotations

from functools import partial

from zbroker.gateways.kafka.apis import changes, configs
from zbroker.gateways.kafka.client.cluster_client import ClusterClient
from zbroker.gateways.kafka.errors import REFUSALS, Code, KafkaError
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.kafka.topic_configs import TopicConfigs, resolve
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages
from zbroker.shared.topics import check_name


def _name_of(topic: Message) -> Fields:
    return {"name": topic.name}


def _check_placement(session: Session, assignments: list[Message]) -> None:
    every = sorted(session.gateway.monitor.brokers.ids.values())
    if any(sorted(assignment.broker_ids) != every for assignment in assignments):
        raise KafkaError(Code.INVALID_REPLICA_ASSIGNMENT, "zbroker places replicas itself; see `zbroker topic move`")


async def create_topics(session: Session, request: Message) -> Fields:
    step = partial(_create, session, request.validate_only)
    return {"topics": await changes.change_each(session, request.topics, _name_of, step)}


async def _create(session: Session, validate_only: bool, wanted: Message) -> Fields:
    name = check_name(wanted.name)
    try:
        message, topic = _plan(session, wanted, await configs.batch_max_for(session, wanted.configs))
    except REFUSALS:
        # Tools create their topics at every start, with whatever their own defaults are.
        await session.client.check_manage_right(name)
        await _check_new(session, name)
        raise
    if validate_only:
        await changes.validate(session, message)
        await _check_new(session, name)
    else:
        topic = (await changes.send(session, message)).topic
    return {
        "topic_id": topic.topic_id,
        "num_partitions": topic.settings["partitions"],
        "replication_factor": topic.settings["replicas"],
        "configs": configs.describe_topic(session, topic),
    }


async def _check_new(session: Session, name: str) -> None:
    if name not in await session.client.look_up([name]):
        raise KafkaError(Code.TOPIC_ALREADY_EXISTS, f"topic {name!r} exists")


def _plan(session: Session, wanted: Message, batch_max: int) -> tuple[messages.CreateTopic, messages.Topic]:
    """The request for a node, and the topic that would come of it. Raises `KafkaError` or `InvalidSetting`."""
    client, name, counts = session.client, wanted.name, _counts(session, wanted)
    if missing := [config.name for config in wanted.configs if config.value is None]:
        raise KafkaError(Code.INVALID_CONFIG, f"{missing[0]} has no value")

    def topic_with(settings: dict[str, messages.SettingText], kept: dict[str, str]) -> messages.Topic:
        resolved = resolve(settings, client.topic_defaults, len(client.metadata.nodes))
        return messages.Topic(name=name, settings=resolved.to_strings(), kafka_configs=kept)

    plain = TopicConfigs(topic_with(counts, {}), client.topic_defaults)
    change = plain.change({config.name: config.value for config in wanted.configs}, batch_max)
    settings = change.settings | counts
    kept = {config: text for config, text in change.kafka_configs.items() if text is not None}
    return messages.CreateTopic(name=name, settings=settings, kafka_configs=kept), topic_with(settings, kept)


def _counts(session: Session, wanted: Message) -> dict[str, messages.SettingText]:
    given = {"partitions": wanted.num_partitions, "replicas": wanted.replication_factor}
    counts = {setting: count for setting, count in given.items() if count != -1}
    if not wanted.assignments:
        return counts
    if counts:
        raise KafkaError(Code.INVALID_REQUEST, "with an assignment, the numbers of partitions and replicas are -1")
    _check_placement(session, wanted.assignments)
    if sorted(each.partition_index for each in wanted.assignments) != list(range(len(wanted.assignments))):
        raise KafkaError(Code.INVALID_REPLICA_ASSIGNMENT, "partitions are numbered from 0, without gaps")
    return {"partitions": len(wanted.assignments), "replicas": len(wanted.assignments[0].broker_ids)}


async def delete_topics(session: Session, request: Message) -> Fields:
    wanted = [Message(name=name, topic_id="") for name in request.topic_names] + list(request.topics)
    return {"responses": await changes.change_each(session, wanted, vars, partial(_delete, session))}


async def _delete(session: Session, wanted: Message) -> Fields:
    name, topic_id = wanted.name, wanted.topic_id
    if (name is None) == (not topic_id):
        raise KafkaError(Code.INVALID_REQUEST, "expected either a topic's name or its id")
    if name is None:
        name = next((topic.name for topic in session.client.topics.values() if topic.topic_id == topic_id), None)
        if name is None:
            raise KafkaError(Code.UNKNOWN_TOPIC_ID, "no topic has this id")
    await session.client.topic(name)
    reply = await changes.send(session, messages.DeleteTopic(name=name, topic_id=topic_id or None))
    return {"name": name, "topic_id": reply.topic_id}


async def create_partitions(session: Session, request: Message) -> Fields:
    step = partial(_extend, session, request.validate_only)
    return {"results": await changes.change_each(session, request.topics, _name_of, step)}


async def _extend(session: Session, validate_only: bool, wanted: Message) -> None:
    topic = await session.client.topic(wanted.name)
    if wanted.count <= len(topic.partitions):
        raise KafkaError(
            Code.INVALID_PARTITIONS, f"the topic has {len(topic.partitions)} partitions, and can only get more"
        )
    if wanted.assignments and len(wanted.assignments) != wanted.count - len(topic.partitions):
        raise KafkaError(Code.INVALID_REPLICA_ASSIGNMENT, "expected one assignment for each new partition")
    _check_placement(session, wanted.assignments or [])
    message = messages.AlterTopic(name=topic.name, topic_id=topic.topic_id, settings={"partitions": wanted.count})
    await changes.alter(session, message, validate_only)


async def delete_records(session: Session, request: Message) -> Fields:
    async def one(name: str, each: Message) -> Fields:
        step = _delete_records(session.client, name, each.partition_index, each.offset)
        return await changes.result(
            step, Code.NOT_LEADER_OR_FOLLOWER, partition_index=each.partition_index, low_watermark=-1
        )

    await changes.refresh(session)  # a topic may just have become a compacted one
    return {
        "topics": [
            {"name": topic.name, "partitions": [await one(topic.name, partition) for partition in topic.partitions]}
            async for topic in paced(request.topics)
        ]
    }


async def _delete_records(client: ClusterClient, name: str, number: int, offset: int) -> Fields:
    topic = client.find(name, await client.look_up([name]), number)
    if topic.settings["cleanup"] == "compact":
        await client.check_manage_right(name)
        raise KafkaError(Code.POLICY_VIOLATION, "records are deleted only if cleanup.policy includes delete")
    if offset == -1:
        offset = (await client.ask(messages.ListOffsets(topic=name, partition=number), (name, number))).offset
    if offset < 0:
        raise KafkaError(Code.OFFSET_OUT_OF_RANGE)
    message = messages.DeleteRecords(topic=name, topic_id=topic.topic_id, partition=number, before_offset=offset)
    reply = await client.ask(message, (name, number))
    if tail := client.tails.by_id.get((topic.topic_id, number)):
        tail.last.log_start_offset = reply.log_start_offset
    return {"low_watermark": reply.log_start_offset}

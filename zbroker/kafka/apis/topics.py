"""Creating, extending and deleting topics, deleting records, and topics' configs."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Iterator
from itertools import islice
from typing import Any

from zbroker.errors import ZBrokerError
from zbroker.kafka.client.cluster_client import ClusterClient
from zbroker.kafka.errors import REFUSALS, Code, KafkaError, failure
from zbroker.kafka.gateway import Session
from zbroker.kafka.pacing import paced
from zbroker.kafka.topic_configs import CONFIGS, IGNORED, LIST, STRING, resolve, to_configs, to_settings
from zbroker.kafka.wire import Fields, Message
from zbroker.protocol import messages
from zbroker.topics import check_name

CHANGE_TIMEOUT = 25.0
CHANGES_MAX = 16
TOPIC, BROKER = 2, 4
"""Types of resources."""
FROM_TOPIC, FROM_FILE, FROM_DEFAULT = 1, 4, 5
"""Sources of configs."""
SET, DELETE, APPEND, SUBTRACT = range(4)
ANY_NODES = 255
"""The size of the cluster for settings that are in force already."""


async def _result(step: Awaitable[Fields | None], temporary: Code = Code.REQUEST_TIMED_OUT, /, **names: Any) -> Fields:
    """The response for one element of a request."""
    try:
        return names | (await step or {})
    except REFUSALS as error:
        return names | failure(error, temporary)
    finally:
        await asyncio.sleep(0)  # a request may have thousands of elements


async def _in_waves(steps: Iterator[Awaitable[Fields]]) -> list[Fields]:
    """Several changes at a time share the controller's writes."""
    results = []
    while wave := list(islice(steps, CHANGES_MAX)):
        results += await asyncio.gather(*wave)
    return results


async def _change(
    client: ClusterClient, message: messages.CreateTopic | messages.AlterTopic | messages.DeleteTopic
) -> Any:
    """Changes a topic so that the client's next request sees it."""
    message.request_id = secrets.token_hex(16)
    reply = await client.ask(message, timeout=CHANGE_TIMEOUT)
    with contextlib.suppress(ZBrokerError):
        await client.refresh()
    return reply


def _settings_for(session: Session, topic: str, configs: dict[str, str | None]) -> dict[str, messages.SettingText]:
    if ignored := [name for name, value in configs.items() if IGNORED.get(name, value) != value]:
        session.warn("ignored_config", f"topic {topic!r}: zbroker ignores {', '.join(ignored)}")
    return to_settings(configs)


def _check_placement(session: Session, assignments: list[Message]) -> None:
    every = sorted(session.gateway.monitor.brokers.ids.values())
    if any(sorted(assignment.broker_ids) != every for assignment in assignments):
        raise KafkaError(Code.INVALID_REPLICA_ASSIGNMENT, "zbroker places replicas itself; see `zbroker topic move`")


async def create_topics(session: Session, request: Message) -> Fields:
    steps = (_result(_create(session, topic, request.validate_only), name=topic.name) for topic in request.topics)
    return {"topics": await _in_waves(steps)}


async def _create(session: Session, wanted: Message, validate_only: bool) -> Fields:
    client, name = session.client, check_name(wanted.name)
    settings = _settings_for(session, name, {config.name: config.value for config in wanted.configs})
    counts = {"partitions": wanted.num_partitions, "replicas": wanted.replication_factor}
    if wanted.assignments:
        _check_placement(session, wanted.assignments)
        counts = {"partitions": len(wanted.assignments), "replicas": len(wanted.assignments[0].broker_ids)}
    settings |= {setting: count for setting, count in counts.items() if count != -1}
    if validate_only:
        await client.check_manage_right(name)
        if name not in await client.look_up([name]):
            raise KafkaError(Code.TOPIC_ALREADY_EXISTS, f"topic {name!r} exists")
        resolved = resolve(settings, client.topic_defaults, len(client.metadata.nodes))
        topic = messages.Topic(name=name, settings=resolved.to_strings())
    else:
        topic = (await _change(client, messages.CreateTopic(name=name, settings=settings))).topic
    return {
        "topic_id": topic.topic_id,
        "num_partitions": topic.settings["partitions"],
        "replication_factor": topic.settings["replicas"],
        "configs": _topic_configs(client, topic),
    }


async def delete_topics(session: Session, request: Message) -> Fields:
    wanted = [(name, "") for name in request.topic_names] + [(topic.name, topic.topic_id) for topic in request.topics]
    steps = (_result(_delete(session.client, *topic), name=topic[0], topic_id=topic[1]) for topic in wanted)
    return {"responses": await _in_waves(steps)}


async def _delete(client: ClusterClient, name: str | None, topic_id: str) -> Fields:
    if name is None:
        name = next((topic.name for topic in client.topics.values() if topic.topic_id == topic_id), None)
        if name is None:
            raise KafkaError(Code.UNKNOWN_TOPIC_ID, "no topic has this id")
    await client.topic(name)
    reply = await _change(client, messages.DeleteTopic(name=name, topic_id=topic_id or None))
    return {"name": name, "topic_id": reply.topic_id}


async def create_partitions(session: Session, request: Message) -> Fields:
    return {
        "results": [
            await _result(_extend(session, topic, request.validate_only), name=topic.name) for topic in request.topics
        ]
    }


async def _extend(session: Session, wanted: Message, validate_only: bool) -> None:
    topic = await session.client.topic(wanted.name)
    if wanted.count <= len(topic.partitions):
        raise KafkaError(
            Code.INVALID_PARTITIONS, f"the topic has {len(topic.partitions)} partitions, and can only get more"
        )
    _check_placement(session, wanted.assignments or [])
    await _alter(session.client, topic, {"partitions": wanted.count}, validate_only)


async def _alter(
    client: ClusterClient, topic: messages.Topic, settings: dict[str, messages.SettingText], validate_only: bool
) -> None:
    resolve(topic.settings | settings, {}, ANY_NODES)
    if settings and not validate_only:
        await _change(client, messages.AlterTopic(name=topic.name, topic_id=topic.topic_id, settings=settings))
    else:
        await client.check_manage_right(topic.name)


async def delete_records(session: Session, request: Message) -> Fields:
    async def one(name: str, each: Message) -> Fields:
        step = _delete_records(session.client, name, each.partition_index, each.offset)
        return await _result(step, Code.NOT_LEADER_OR_FOLLOWER, partition_index=each.partition_index, low_watermark=-1)

    return {
        "topics": [
            {"name": topic.name, "partitions": [await one(topic.name, partition) for partition in topic.partitions]}
            async for topic in paced(request.topics)
        ]
    }


async def _delete_records(client: ClusterClient, name: str, number: int, offset: int) -> Fields:
    topic = client.find(name, await client.look_up([name]), number)
    if offset == -1:
        offset = (await client.ask(messages.ListOffsets(topic=name, partition=number), (name, number))).offset
    if offset < 0:
        raise KafkaError(Code.OFFSET_OUT_OF_RANGE)
    message = messages.DeleteRecords(topic=name, topic_id=topic.topic_id, partition=number, before_offset=offset)
    reply = await client.ask(message, (name, number))
    if tail := client.tails.by_id.get((topic.topic_id, number)):
        tail.last.log_start_offset = reply.log_start_offset
    return {"low_watermark": reply.log_start_offset}


# Configs ---


def _names_of(resource: Message) -> Fields:
    return {"resource_type": resource.resource_type, "resource_name": resource.resource_name}


async def describe_configs(session: Session, request: Message) -> Fields:
    with contextlib.suppress(ZBrokerError):  # they may just have been changed through another gateway
        await session.client.refresh()
    resources = {(resource.resource_type, resource.resource_name): resource for resource in request.resources}
    return {
        "results": [
            await _result(_describe(session, resource), **_names_of(resource)) for resource in resources.values()
        ]
    }


async def _describe(session: Session, resource: Message) -> Fields:
    if resource.resource_type == TOPIC:
        configs = _topic_configs(session.client, await session.client.topic(resource.resource_name))
    elif resource.resource_type == BROKER and resource.resource_name in map(
        str, session.gateway.monitor.brokers.ids.values()
    ):
        configs = _broker_configs(session, resource.resource_name)
    elif resource.resource_type == BROKER and not resource.resource_name:
        configs = []  # what was changed for all brokers while they ran
    else:
        raise KafkaError(Code.INVALID_REQUEST, "only topics and this cluster's brokers have configs")
    keys = set(resource.configuration_keys or ())
    return {"configs": [config for config in configs if not keys or config["name"] in keys]}


def _values_and_defaults(client: ClusterClient, topic: messages.Topic) -> tuple[dict[str, str], dict[str, str]]:
    defaults = resolve({"replicas": topic.settings["replicas"]}, client.topic_defaults, ANY_NODES)
    return to_configs(resolve(topic.settings, {}, ANY_NODES)), to_configs(defaults)


def _topic_configs(client: ClusterClient, topic: messages.Topic) -> list[Fields]:
    values, defaults = _values_and_defaults(client, topic)
    return [
        {
            "name": name,
            "value": value,
            "config_source": FROM_DEFAULT if value == defaults[name] else FROM_TOPIC,
            "is_default": value == defaults[name],
            "config_type": CONFIGS[name].type if name in CONFIGS else STRING,
        }
        for name, value in values.items()
    ]


def _broker_configs(session: Session, broker: str) -> list[Fields]:
    found = session.client.metadata
    defaults = resolve({}, session.client.topic_defaults, len(found.nodes))
    configs = to_configs(defaults)
    values = {
        "auto.create.topics.enable": "true" if session.gateway.settings.auto_create else "false",
        "broker.id": broker,
        "default.replication.factor": str(defaults.replicas),
        "delete.topic.enable": "true",
        "message.max.bytes": configs["max.message.bytes"],
        "min.insync.replicas": configs["min.insync.replicas"],
        "num.partitions": str(defaults.partitions),
        **{
            f"log.{name}": configs[name]
            for name in ("cleanup.policy", "retention.bytes", "retention.ms", "segment.bytes")
        },
    }
    fixed = {"read_only": True, "config_source": FROM_FILE, "config_type": STRING}
    return [{"name": name, "value": value, **fixed} for name, value in values.items()]


async def incremental_alter_configs(session: Session, request: Message) -> Fields:
    return {
        "responses": [
            await _result(_alter_configs(session, resource, request.validate_only), **_names_of(resource))
            for resource in request.resources
        ]
    }


async def alter_configs(session: Session, request: Message) -> Fields:
    """The older request: every config that it does not name goes back to its default."""
    resets = [Message(name=name, config_operation=DELETE) for name in CONFIGS]
    async for resource in paced(request.resources):
        resource.configs = resets + [
            Message(**vars(config), config_operation=SET)
            async for config in paced(resource.configs)
            if config.value is not None
        ]
    return await incremental_alter_configs(session, request)


async def _alter_configs(session: Session, resource: Message, validate_only: bool) -> None:
    if resource.resource_type != TOPIC:
        raise KafkaError(Code.INVALID_REQUEST, "only topics' configs can be changed; a node's are in its file")
    topic = await session.client.topic(resource.resource_name)
    values, defaults = _values_and_defaults(session.client, topic)
    configs = {config.name: _new_value(config, values, defaults) async for config in paced(resource.configs)}
    await _alter(session.client, topic, _settings_for(session, topic.name, configs), validate_only)


def _new_value(change: Message, values: dict[str, str], defaults: dict[str, str]) -> str | None:
    name, operation = change.name, change.config_operation
    if operation in (SET, DELETE):
        return change.value if operation == SET else defaults.get(name)
    if operation not in (APPEND, SUBTRACT) or name not in CONFIGS or CONFIGS[name].type != LIST:
        raise KafkaError(Code.INVALID_CONFIG, f"{name} can only be set or deleted")
    present, given = set(values[name].split(",")), set((change.value or "").split(","))
    return ",".join(sorted(present | given if operation == APPEND else present - given))

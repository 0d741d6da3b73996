"""Answers Kafka's DescribeConfigs, AlterConfigs and IncrementalAlterConfigs.

A topic's configs are translated from and to its settings; see `topic_configs`. A group's configs are those of a share
group, and so are settings of the queue with that name. A broker's configs can only be read. They are made up from the
gateway's settings and the cluster's defaults for topics.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from zbroker.gateways.kafka.apis import changes, share_groups
from zbroker.gateways.kafka.errors import Code, KafkaError
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.topic_configs import TopicConfigs, resolve
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages
from zbroker.shared.kafka.configs import BOOLEAN, CONFIGS, INT, LIST, to_configs

TOPIC, BROKER, GROUP = 2, 4, 32
"""Types of resources."""
FROM_TOPIC, FROM_FILE, FROM_DEFAULT, FROM_GROUP = 1, 4, 5, 8
"""Sources of configs."""
SET, DELETE, APPEND, SUBTRACT = range(4)
CHANGES_MAX = 1000
"""Of one topic's configs in one request."""

Given = dict[str, str | None]
Read = Callable[[list[Message], dict[str, str]], Given]
"""What a request asks for, given the present values."""


def _names_of(resource: Message) -> Fields:
    return {"resource_type": resource.resource_type, "resource_name": resource.resource_name}


async def describe_configs(session: Session, request: Message) -> Fields:
    await changes.refresh(session)  # they may just have been changed through another gateway
    resources = {(resource.resource_type, resource.resource_name): resource for resource in request.resources}
    return {
        "results": [
            await changes.result(_describe(session, resource, request.include_synonyms), **_names_of(resource))
            for resource in resources.values()
        ]
    }


async def _describe(session: Session, resource: Message, with_synonyms: bool) -> Fields:
    name, brokers = resource.resource_name, map(str, session.gateway.monitor.brokers.ids.values())
    if resource.resource_type == TOPIC:
        configs = describe_topic(session, await session.client.topic(name))
    elif resource.resource_type == GROUP:
        configs = [
            {"name": config, "value": value, "config_type": kind, "is_default": is_default}
            | {"config_source": FROM_DEFAULT if is_default else FROM_GROUP}
            for config, kind, value, is_default in await share_groups.group_configs(session, name)
        ]
    elif resource.resource_type == BROKER and name in brokers:
        configs = _describe_broker(session, name)
    elif resource.resource_type == BROKER and not name:
        configs = []  # what was changed for all brokers while they ran
    else:
        raise KafkaError(Code.INVALID_REQUEST, "only topics, groups and this cluster's brokers have configs")
    for config in configs if with_synonyms else ():
        config["synonyms"] = [{"name": config["name"], "value": config["value"], "source": config["config_source"]}]
    keys = set(resource.configuration_keys or ())
    return {"configs": [config for config in configs if not keys or config["name"] in keys]}


def describe_topic(session: Session, topic: messages.Topic) -> list[Fields]:
    """A topic's configs, as DescribeConfigs and CreateTopics list them."""
    configs = TopicConfigs(topic, session.client.topic_defaults)
    return [
        {
            "name": name,
            "value": value,
            "config_source": FROM_TOPIC if configs.is_set(name) else FROM_DEFAULT,
            "is_default": not configs.is_set(name),
            "config_type": CONFIGS[name].type,
        }
        for name, value in configs.values.items()
    ]


def _describe_broker(session: Session, broker: str) -> list[Fields]:
    defaults = resolve({}, session.client.topic_defaults, len(session.client.metadata.nodes))
    configs = to_configs(defaults)
    of_topics = {"message.max.bytes": "max.message.bytes", "min.insync.replicas": "min.insync.replicas"} | {
        f"log.{name}": name for name in ("cleanup.policy", "retention.bytes", "retention.ms", "segment.bytes")
    }
    values = {
        "auto.create.topics.enable": (BOOLEAN, "true" if session.gateway.settings.auto_create else "false"),
        "broker.id": (INT, broker),
        "default.replication.factor": (INT, str(defaults.replicas)),
        "delete.topic.enable": (BOOLEAN, "true"),
        "node.id": (INT, broker),
        "num.partitions": (INT, str(defaults.partitions)),
        **{name: (CONFIGS[config].type, configs[config]) for name, config in of_topics.items()},
    }
    fixed = {"read_only": True, "config_source": FROM_FILE}
    return [{"name": name, "value": value, "config_type": kind, **fixed} for name, (kind, value) in values.items()]


async def incremental_alter_configs(session: Session, request: Message) -> Fields:
    return await _alter_all(session, request, _incremental)


async def alter_configs(session: Session, request: Message) -> Fields:
    """The older request: every config that it does not name goes back to its default."""
    return await _alter_all(session, request, lambda given, values: dict.fromkeys(values) | _values(given))


async def _alter_all(session: Session, request: Message, read: Read) -> Fields:
    await changes.refresh(session)
    step = partial(_alter, session, read, request.validate_only)
    return {"responses": await changes.change_each(session, request.resources, _names_of, step)}


async def _alter(session: Session, read: Read, validate_only: bool, resource: Message) -> None:
    if resource.resource_type not in (TOPIC, GROUP):
        raise KafkaError(
            Code.INVALID_REQUEST, "only topics and groups can be changed; a node's configs are in its file"
        )
    if len(resource.configs) > CHANGES_MAX or len({each.name for each in resource.configs}) < len(resource.configs):
        raise KafkaError(Code.INVALID_REQUEST, f"expected at most {CHANGES_MAX} configs, and each of them once")
    if resource.resource_type == GROUP:
        given = read(resource.configs, dict.fromkeys(share_groups.CONFIGS, ""))
        await share_groups.alter_group(session, resource.resource_name, given, validate_only)
        return
    topic = await session.client.topic(resource.resource_name)
    configs = TopicConfigs(topic, session.client.topic_defaults)
    change = configs.change(read(resource.configs, configs.values), await batch_max_for(session, resource.configs))
    message = messages.AlterTopic(name=topic.name, topic_id=topic.topic_id, **change._asdict())
    await changes.alter(session, message, validate_only)


async def batch_max_for(session: Session, given: list[Message]) -> int:
    """Returns the largest `max_batch` that all nodes take. The nodes are asked only if the configs need that."""
    if any(config.name == "max.message.bytes" for config in given):
        return await session.client.ask_batch_max()
    return session.client.batch_max


def _values(given: list[Message]) -> Given:
    if missing := [config.name for config in given if config.value is None]:
        raise KafkaError(Code.INVALID_REQUEST, f"{missing[0]} has no value")
    return {config.name: config.value for config in given}


def _incremental(given: list[Message], values: dict[str, str]) -> Given:
    _values([change for change in given if change.config_operation != DELETE])
    return {change.name: _new_value(change, values) for change in given}


def _new_value(change: Message, values: dict[str, str]) -> str | None:
    name, operation = change.name, change.config_operation
    if operation in (SET, DELETE):
        return change.value if operation == SET else None
    if operation not in (APPEND, SUBTRACT):
        raise KafkaError(Code.INVALID_REQUEST, f"there is no operation {operation}")
    if name not in values or name not in CONFIGS or CONFIGS[name].type != LIST:
        raise KafkaError(Code.INVALID_CONFIG, f"{name} can only be set or deleted")
    present, given = values[name].split(","), dict.fromkeys(part.strip() for part in change.value.split(","))
    parts = [*present, *given] if operation == APPEND else [part for part in present if part not in given]
    return ",".join(filter(None, dict.fromkeys(parts)))

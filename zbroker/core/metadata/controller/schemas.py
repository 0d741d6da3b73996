"""Checks a request to set or remove a topic's schema, and returns the metadata record for it.

A schema is stored in the metadata, so every node and client gets it, and the size of all schemas is limited. Leaders
check produced values against a JSON Schema, so the controller first makes sure that nodes can compile it. A Protobuf
schema is used only by clients. A topic has at most one of the two.
"""

from __future__ import annotations

from zbroker.core.metadata.records import MetadataRecord, SchemaChanged
from zbroker.core.metadata.state import ClusterState, TopicState
from zbroker.errors import InvalidRequest, InvalidTopic
from zbroker.protocol.messages import AlterTopic, ProtobufSchema, TopicSchema
from zbroker.shared.topics import APP_TOPIC_PREFIX

ALL_SCHEMAS_MAX = 8 << 20
"""The size of all topics' schemas together. Every snapshot and every list of all topics has them."""


def change_schema(state: ClusterState, topic: TopicState, request: AlterTopic) -> list[MetadataRecord]:
    """Returns the record for the schema that a request sets or removes, unless nothing changes.

    Raises:
        InvalidSchema: nodes do not accept the schema.
        InvalidTopic: the topic cannot have a schema.
        InvalidRequest: the request both sets and removes a schema, or the schemas of all topics are too large.
    """
    schema = request.protobuf or request.schema
    present = topic.protobuf or topic.schema
    if schema is None:
        is_removed = request.remove_schema and present is not None
        return [SchemaChanged(topic.topic_id, None)] if is_removed else []
    if request.remove_schema:
        raise InvalidRequest("a request either sets a schema or removes it")
    if request.protobuf and request.schema:
        raise InvalidRequest("a topic has either a JSON Schema or a Protobuf schema")
    if topic.name.startswith(APP_TOPIC_PREFIX):
        raise InvalidTopic(f"topic {topic.name!r} is internal to a stream app, and cannot have a schema")
    if schema == present:
        return []
    others = sum(_size_of(each.protobuf or each.schema) for each in state.topics.values() if each is not topic)
    if others + _size_of(schema) > ALL_SCHEMAS_MAX:
        raise InvalidRequest(f"the schemas of all topics may have {ALL_SCHEMAS_MAX >> 20} MiB; remove or shorten some")
    _check(schema)
    return [SchemaChanged(topic.topic_id, request.schema, request.protobuf)]


def _check(schema: TopicSchema) -> None:
    """Raises `InvalidSchema` if nodes do not accept a schema. They do not look into a descriptor set."""
    from zbroker.shared.schemas import checker, cost  # a node without schemas never imports them

    if isinstance(schema, ProtobufSchema):
        checker.check_descriptors_size(schema.descriptors + schema.message.encode())
        cost.Analysis(checker.parse_document(schema.text))
    else:
        checker.Checker(schema, is_node=True)


def _size_of(schema: TopicSchema | None) -> int:
    if isinstance(schema, ProtobufSchema):
        return len(schema.text) + len(schema.message) + len(schema.descriptors)
    return 0 if schema is None else len(schema.text)

"""The controller's decision to set or remove a topic's schema."""

from __future__ import annotations

from zbroker.errors import InvalidRequest, InvalidTopic
from zbroker.metadata.records import MetadataRecord, SchemaChanged
from zbroker.metadata.state import ClusterState, TopicState
from zbroker.protocol.messages import AlterTopic
from zbroker.topics import APP_TOPIC_PREFIX

ALL_SCHEMAS_MAX = 8 << 20
"""Characters of all topics' schemas together. Every snapshot and every list of all topics has them."""


def change_schema(state: ClusterState, topic: TopicState, request: AlterTopic) -> list[MetadataRecord]:
    """Returns the record for the schema that a request sets or removes, unless nothing changes.

    Raises:
        InvalidSchema: nodes do not accept the schema.
        InvalidTopic: the topic cannot have a schema.
        InvalidRequest: the request both sets and removes a schema, or the schemas of all topics are too large.
    """
    schema = request.schema
    if schema is None:
        is_removed = request.remove_schema and topic.schema is not None
        return [SchemaChanged(topic.topic_id, None)] if is_removed else []
    if request.remove_schema:
        raise InvalidRequest("a request either sets a schema or removes it")
    if topic.name.startswith(APP_TOPIC_PREFIX):
        raise InvalidTopic(f"topic {topic.name!r} is internal to a stream app, and cannot have a schema")
    if schema == topic.schema:
        return []
    others = sum(len(each.schema.text) for each in state.topics.values() if each.schema and each is not topic)
    if others + len(schema.text) > ALL_SCHEMAS_MAX:
        raise InvalidRequest(f"the schemas of all topics may have {ALL_SCHEMAS_MAX >> 20} MiB; remove or shorten some")
    from zbroker.schemas.checker import Checker  # a node without schemas never imports it

    Checker(schema, is_node=True)
    return [SchemaChanged(topic.topic_id, schema)]

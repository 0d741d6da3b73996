"""Checks a request to store a view's *outline*, its input topics and columns, in the metadata of the view's topic.

Clients then get the outline with the topic's other metadata. That is also why its size is limited.
"""

from __future__ import annotations

import msgspec

from zbroker.core.metadata.controller.topic_lifecycle import find_topic
from zbroker.core.metadata.records import MetadataRecord, ViewOutlineChanged
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import InvalidRequest
from zbroker.protocol.messages import SetViewOutline, ViewOutline
from zbroker.shared import topics

OUTLINE_BYTES_MAX = 64 << 10
ALL_OUTLINES_BYTES_MAX = 4 << 20
"""Every snapshot and every list of all topics has them."""


def set_view_outline(state: ClusterState, request: SetViewOutline) -> list[MetadataRecord]:
    """Returns the record for a view's outline, unless nothing changes.

    Raises:
        UnknownTopic, TopicChanged, InvalidTopic: the request names no topic that can be changed.
        InvalidRequest: the topic is not compacted, or the outline is too large.
    """
    topics.check_not_internal(request.name)
    topic = find_topic(state, request.name, request.topic_id)
    view = ViewOutline(request.inputs, request.columns)
    if view == topic.view:
        return []
    if not topic.settings.compacts:
        raise InvalidRequest(f"topic {topic.name!r} is no view's topic; its setting `cleanup` is delete")
    if (size := _size_of(view)) > OUTLINE_BYTES_MAX:
        raise InvalidRequest(f"a view's columns may have {OUTLINE_BYTES_MAX >> 10} KiB; select fewer, or shorter names")
    others = sum(_size_of(one.view) for one in state.topics.values() if one.view is not None and one is not topic)
    if others + size > ALL_OUTLINES_BYTES_MAX:
        raise InvalidRequest(f"all views' columns may have {ALL_OUTLINES_BYTES_MAX >> 20} MiB; delete unused views")
    return [ViewOutlineChanged(topic.topic_id, view)]


def _size_of(outline: ViewOutline) -> int:
    return len(msgspec.msgpack.encode(outline))

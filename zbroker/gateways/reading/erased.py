"""Tells a gateway which of its cached records an erasure may have reached. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.protocol.erasures import last_erasure_id
from zbroker.protocol.messages import Topic


def newly_erased(before: Iterable[Topic], after: Iterable[Topic]) -> set[str]:
    """Returns the ids of the topics that have got an erasure between two versions of the metadata."""
    known = {last_erasure_id(topic.erasures) for topic in before}
    return {topic.topic_id for topic in after if topic.erasures and last_erasure_id(topic.erasures) not in known}

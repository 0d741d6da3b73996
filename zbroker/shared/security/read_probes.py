"""Asks which topics a group's user may not read, without a refusal in the nodes' audit log. Pure.

A refused fetch would be logged as a forbidden request. A request for the group's committed offsets instead answers with
an error for each topic that the user may not read. So it serves as a *probe*, and its offsets are ignored.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from zbroker.errors import Forbidden
from zbroker.protocol import messages

NAMES_PER_PROBE = 150


def read_probes(group: str, topics: Iterable[str]) -> Iterator[messages.FetchOffsets]:
    """Requests whose replies tell which topics a user of a group may not read, whether or not these exist."""
    wanted = (messages.TopicPartitions(topic_id="", topic=name, partitions=[0]) for name in topics)
    while part := list(islice(wanted, NAMES_PER_PROBE)):
        yield messages.FetchOffsets(group=group, partitions=part)


def refused_topics(reply: messages.FetchOffsetsReply) -> set[str]:
    """Those topics of one of the `read_probes` that the user may not read."""
    return {offset.topic for offset in reply.offsets if offset.error == Forbidden.code}

"""Requests that change nothing, and whose answers tell whether a user has a right. Only nodes know the rights."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from zbroker.client.admin.operations import new_request_id
from zbroker.errors import Forbidden, InvalidSetting, TopicExists
from zbroker.protocol import messages
from zbroker.topics import PARTITIONS_MAX

NAMES_PER_PROBE = 150
PROBE_PASSED = (InvalidSetting, TopicExists)
"""The answers to `manage_probe` for a user who has the right."""


def manage_probe(name: str) -> messages.CreateTopic:
    """A request for dry runs. It can never succeed, and a node checks the right `manage` before it finds that out."""
    return messages.CreateTopic(name=name, request_id=new_request_id(), settings={"partitions": 0})


def write_probe(name: str) -> messages.Produce:
    """A request for a partition that no topic has. A node checks the right `write` before it finds that out."""
    return messages.Produce(topic=name, partition=PARTITIONS_MAX)


def read_probes(group: str, topics: Iterable[str]) -> Iterator[messages.FetchOffsets]:
    """Requests whose replies tell which topics a user of a group may not read, whether or not these exist."""
    wanted = (messages.TopicPartitions(topic_id="", topic=name, partitions=[0]) for name in topics)
    while part := list(islice(wanted, NAMES_PER_PROBE)):
        yield messages.FetchOffsets(group=group, partitions=part)


def refused_topics(reply: messages.FetchOffsetsReply) -> set[str]:
    """Those topics of one of the `read_probes` that the user may not read."""
    return {offset.topic for offset in reply.offsets if offset.error == Forbidden.code}

"""Builds requests that change nothing, and whose errors show whether a user has a right on a topic.

A dry run has to say whether the real request would be allowed, but only the nodes know the rights. A node checks the
right first, so an invalid request fails with `Forbidden` without the right, and with another error otherwise.
"""

from __future__ import annotations

from zbroker.client.admin.operations import new_request_id
from zbroker.errors import InvalidSetting, TopicExists
from zbroker.protocol import messages
from zbroker.shared.topics import PARTITIONS_MAX

PROBE_PASSED = (InvalidSetting, TopicExists)
"""The answers to `manage_probe` for a user who has the right."""


def manage_probe(name: str) -> messages.CreateTopic:
    """A request for dry runs. It can never succeed, and a node checks the right `manage` before it finds that out."""
    return messages.CreateTopic(name=name, request_id=new_request_id(), settings={"partitions": 0})


def write_probe(name: str) -> messages.Produce:
    """A request for a partition that no topic has. A node checks the right `write` before it finds that out."""
    return messages.Produce(topic=name, partition=PARTITIONS_MAX)

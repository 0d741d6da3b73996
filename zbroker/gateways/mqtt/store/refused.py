"""Creates the topic for the messages that a routed topic's schema refuses, at the first such message."""

from __future__ import annotations

import contextlib

from zbroker.errors import InvalidRequest, TopicExists, UnknownTopic
from zbroker.gateways.mqtt.store.directory import describe, settings_of
from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.protocol.messages import CreateTopic, Topic
from zbroker.shared.mqtt.routes import refused_topic
from zbroker.shared.topics import check_name

INHERITED = ("retention", "retention_size", "max_batch")
"""A retention may be a promise to delete, which also holds for the refused messages."""


async def provide_refused_topic(requests: Requests, original: Topic) -> Topic:
    """Returns the topic for a topic's refused messages, and creates it if it is missing.

    Raises:
        UnknownTopic: the node that has answered does not know it yet.
        ZBrokerError: it cannot be created, or cannot take messages.
    """
    name = refused_topic(original.name)
    check_name(name)
    if not (found := (await describe(requests, [name])).topics):
        inherited = {setting: original.settings[setting] for setting in INHERITED if setting in original.settings}
        settings = {"partitions": 1, "cleanup": "delete", **inherited}
        with contextlib.suppress(TopicExists):
            await requests.ask(CreateTopic(name=name, request_id=requests.tasks.host.new_token(), settings=settings))
        found = (await describe(requests, [name])).topics
    if not found:
        raise UnknownTopic(f"there is no topic {name!r}")
    if not is_usable(found[0]):
        raise InvalidRequest(f"the topic {name} is compacted, or is being restored")
    return found[0]


def is_usable(topic: Topic) -> bool:
    """Returns whether the server can keep waiting messages in a topic."""
    return not (topic.restoring or settings_of(topic).compacts)

"""Creates the topics for refused and for forbidden messages, at the first such message.

A *refused* message does not fit the schema of its topic, and a *forbidden* one was published without the right. Nothing
acknowledged may be lost, so the server stores refused messages in a topic of their own. It does the same with forbidden
wills, and with the forbidden messages that it has to acknowledge: those with QoS 1 or 2 before MQTT 5.
"""

from __future__ import annotations

import contextlib

from zbroker.errors import InvalidRequest, InvalidSetting, TopicExists, UnknownTopic
from zbroker.gateways.mqtt.store.directory import describe, settings_of
from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.protocol.messages import CreateTopic, Topic
from zbroker.shared.refused_topics import Settings
from zbroker.shared.topics import check_name


async def provide_topic(requests: Requests, name: str, choices: list[Settings]) -> Topic:
    """Returns a topic, and creates it if it is missing, with the first of the settings that the nodes accept.

    Raises:
        UnknownTopic: the node that has answered does not know it yet.
        ZBrokerError: it cannot be created, or cannot take messages.
    """
    check_name(name)
    if not (found := (await describe(requests, [name])).topics):
        with contextlib.suppress(TopicExists):
            await _create(requests, name, choices)
        found = (await describe(requests, [name])).topics
    if not found:
        raise UnknownTopic(f"there is no topic {name!r}")
    if not is_usable(found[0]):
        raise InvalidRequest(f"the topic {name} is compacted, or is being restored")
    return found[0]


async def _create(requests: Requests, name: str, choices: list[Settings]) -> None:
    for settings in choices:
        try:
            await requests.ask(CreateTopic(name=name, request_id=requests.tasks.host.new_token(), settings=settings))
            return
        except InvalidSetting:
            if settings is choices[-1]:
                raise


def is_usable(topic: Topic) -> bool:
    """Returns whether the server can keep waiting messages in a topic."""
    return not (topic.restoring or settings_of(topic).compacts)

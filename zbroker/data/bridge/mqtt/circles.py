"""Recognises records that an MQTT sink has published, and that sources have brought back to the sink's topic.

If one bridge publishes a topic to a broker, and another stores the same messages in that topic, each message would go
round for ever. So a sink chooses a random *mark* for each source topic when it starts. It adds that mark to each
message, after the marks that the record has, and does not publish a record that has this mark already. A mark is a user
property of a message, and a header of a record.
"""

from __future__ import annotations

import re
import secrets

from paho.mqtt.client import MQTTMessage
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from zbroker.client.records import Headers, Record

MARK_NAME = "zbroker.published"
_MARK = re.compile(rb"[0-9a-f]{16}")
_MARK_BYTES = len(MARK_NAME) + 16 + 5
"""In a packet, with the property's identifier and two lengths."""


def marks_as_headers(message: MQTTMessage) -> Headers:
    """Returns the headers that a message's record gets."""
    pairs = getattr(message.properties, "UserProperty", ())
    return tuple((MARK_NAME, value.encode()) for name, value in pairs if name == MARK_NAME)


def size_of(properties: Properties) -> int:
    """Returns the most bytes that the marks add to a packet, whose field for their length may grow by three."""
    return 3 + _MARK_BYTES * len(properties.UserProperty)  # type: ignore[attr-defined]


class Marker:
    """The marks of one run of a sink, one for each source topic. They are random, so no other sink has them."""

    def __init__(self) -> None:
        self._own: dict[str, tuple[str, Properties]] = {}

    def properties_for(self, record: Record) -> Properties | None:
        """Returns the properties of a record's message, or None if the record has come from this sink."""
        if record.topic not in self._own:
            mark = secrets.token_hex(8)
            self._own[record.topic] = mark, _properties([mark])
        mark, alone = self._own[record.topic]
        found = (value for name, value in record.headers if name == MARK_NAME)
        earlier = [value.decode() for value in found if value is not None and _MARK.fullmatch(value)]
        if not earlier:
            return alone
        return None if mark in earlier else _properties([*earlier, mark])


def _properties(marks: list[str]) -> Properties:
    properties = Properties(PacketTypes.PUBLISH)  # type: ignore[no-untyped-call]
    properties.UserProperty = [(MARK_NAME, mark) for mark in marks]
    return properties

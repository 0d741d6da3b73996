"""Converts between MQTT messages and the records that store them.

The record's key is the MQTT topic, and its value is the payload. The QoS, the retain flag and MQTT's properties become
headers whose names begin with `mqtt.`, and user properties become ordinary headers. A user property whose name begins
with `mqtt.` is dropped. A retained message without payload gets the value None. A record without headers is a message
with QoS 1. So an ordinary producer reaches MQTT subscribers by writing to a routed topic, and an ordinary consumer can
read what devices have published.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from zbroker.client.records import Record
from zbroker.formats.row_versions import UPDATE_HEADER
from zbroker.gateways.mqtt.wire.decoding import Publish
from zbroker.gateways.mqtt.wire.fields import is_text, is_topic
from zbroker.gateways.mqtt.wire.properties import Property, encode_property
from zbroker.protocol.batch import Headers
from zbroker.shared.mqtt.filters import BYTES_MAX
from zbroker.shared.mqtt.routes import DEFAULT_TOPIC
from zbroker.shared.refused_topics import refused_topic

PREFIX = "mqtt."
QOS, RETAIN, EXPIRY, UTF8 = "mqtt.qos", "mqtt.retain", "mqtt.expiry", "mqtt.utf8"
CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION = "mqtt.content_type", "mqtt.response_topic", "mqtt.correlation"
CLIENT, PACKET, WILL = "mqtt.client", "mqtt.packet", "mqtt.will"
"""The token of the publishing session, the packet id of a message with QoS 2, and the mark of a refused will.

Any producer could set these headers, so they are trusted only in batches that an MQTT server has written.
"""
LATE = "mqtt.late"
USER = "mqtt.user"
ERROR, ORIGIN = "zbroker.error", "zbroker.topic"
TRUE = b"1"

RECORD_BYTES = 32
HEADER_BYTES = 12
"""The most that a record and a header take in a batch, beside their own bytes."""

_QOS_VALUES: dict[bytes | None, int] = {b"0": 0, b"2": 2}
_AS_BYTES = {
    CONTENT_TYPE: (Property.CONTENT_TYPE, is_text),
    RESPONSE_TOPIC: (Property.RESPONSE_TOPIC, is_topic),
    CORRELATION: (Property.CORRELATION_DATA, lambda value: len(value) <= BYTES_MAX),
}
"""The headers whose value is that of a property, each with the check of a value."""

Ref = tuple[str, int]
"""A record's partition, such as `readings/0`, and its offset."""
NO_REF: Ref = ("", 0)


class Message(msgspec.Struct, gc=False):
    """A committed record that may reach subscribers.

    Attributes:
        expiry: seconds from the timestamp on.
        sender: the token of the session that has published it, if the record names one.
        is_refused_will: it is a will that did not fit its topic's schema, and so lies among the refused messages.
        saved_ref: stands in for `ref` in a message from the snapshot. Only erasures look at it.
    """

    ref: Ref
    timestamp: int
    topic: bytes
    payload: bytes
    headers: Headers = ()
    qos: int = 1
    retain: bool = False
    expiry: int | None = None
    sender: bytes | None = None
    is_refused_will: bool = False
    saved_ref: Ref = NO_REF

    @property
    def origin(self) -> Ref:
        """Where its record was stored. The partition is empty, and the offset negative, as far as they are unknown."""
        return self.ref if self.ref[0] else self.saved_ref

    @property
    def size(self) -> int:
        """About the bytes of its record."""
        return record_size(self.topic, self.payload, self.headers)

    def seconds_left(self, now: int) -> int:
        """Returns the expiry interval that is left at a time. The message must have an interval."""
        assert self.expiry is not None
        return max(0, self.expiry - max(0, now - self.timestamp) // 1000)

    def has_expired(self, now: int) -> bool:
        """Returns whether it is too late to send the message. An interval of 0 counts as 1 s, for the commit."""
        return self.expiry is not None and now - self.timestamp >= max(self.expiry, 1) * 1000


ERASED = Message(NO_REF, 0, b"", b"")
"""Stands for a retained message that was erased before its delivery was acknowledged. It has no MQTT topic."""


def record_size(key: bytes, value: bytes | None, headers: Headers) -> int:
    """Returns the most bytes that a record takes in a batch."""
    size = RECORD_BYTES + len(key) + len(value or b"")
    for name, content in headers:
        size += HEADER_BYTES + len(name.encode()) + len(content or b"")
    return size


def headers_of(packet: Publish) -> Headers:
    """Returns the headers of the record for a PUBLISH or a will."""
    headers: list[tuple[str, bytes | None]] = []
    if packet.qos != 1:
        headers.append((QOS, b"%d" % packet.qos))
    if packet.retain:
        headers.append((RETAIN, TRUE))
    if not (properties := packet.properties):
        return tuple(headers)
    if Property.MESSAGE_EXPIRY in properties:
        headers.append((EXPIRY, b"%d" % properties[Property.MESSAGE_EXPIRY]))
    if properties.get(Property.PAYLOAD_FORMAT):
        headers.append((UTF8, TRUE))
    headers += [(name, properties[known]) for name, (known, _) in _AS_BYTES.items() if known in properties]
    pairs = ((name.decode(), value) for name, value in properties.get(Property.USER_PROPERTY, ()))
    headers += [(name, value) for name, value in pairs if not name.startswith(PREFIX)]
    return tuple(headers)


def value_of(packet: Publish) -> bytes | None:
    """Returns the value of the record for a PUBLISH or a will."""
    return None if packet.retain and not packet.payload else packet.payload


def message_of(partition: str, record: Record, topic: str, is_own: bool) -> Message:
    """Returns a record's message.

    Args:
        topic: the topic to which its key routes.
        is_own: whether an MQTT server has written the record's batch.
    """
    message = Message((partition, record.offset), record.timestamp, record.key, record.value or b"", record.headers)
    if record.headers:
        read_headers(message, is_own)
        # A producer id can be forged. The writers of a route must not reach other routes by that.
        # Servers up to 0.25 have stored refused wills in `mqtt`, where they may still wait for a session.
        message.is_refused_will = message.is_refused_will and record.topic in (refused_topic(topic), DEFAULT_TOPIC)
    return message


def read_headers(message: Message, is_own: bool) -> None:
    """Sets the fields of a message that its headers tell. A malformed header is ignored."""
    headers = dict(message.headers)
    message.qos = _QOS_VALUES.get(headers.get(QOS), 1)
    message.retain = headers.get(RETAIN) == TRUE
    if EXPIRY in headers:
        message.expiry = number_in(headers[EXPIRY], 0xFFFF_FFFF)
    if is_own:
        message.sender = headers.get(CLIENT)
        message.is_refused_will = WILL in headers


def number_in(value: bytes | None, largest: int) -> int | None:
    """Returns the number in a header; None if the header is malformed."""
    if value is None or not value.isdigit() or len(value) > 10 or int(value) > largest:
        return None
    return int(value)


def properties_of(message: Message, identifiers: Iterable[int], now: int) -> bytes:
    """Returns the encoded properties of a message's PUBLISH. A header that MQTT cannot carry is left out."""
    parts = [encode_property(Property.SUBSCRIPTION_ID, identifier) for identifier in identifiers]
    if message.expiry is not None:
        parts.append(encode_property(Property.MESSAGE_EXPIRY, message.seconds_left(now)))  # [MQTT-3.3.2-6]
    own: dict[str, bytes | None] = {}
    for name, value in message.headers:
        if name.startswith(PREFIX):
            own[name] = value
        elif name == UPDATE_HEADER:
            continue  # it is meant for queries, and a small device has little room for a message
        elif is_text(name.encode()) and is_text(value or b"") and not (message.is_refused_will and name == ERROR):
            parts.append(encode_property(Property.USER_PROPERTY, (name.encode(), value or b"")))
    if own.get(UTF8) == TRUE:
        parts.append(encode_property(Property.PAYLOAD_FORMAT, 1))
    for name, (known, is_valid) in _AS_BYTES.items():
        if (value := own.get(name)) is not None and is_valid(value):
            parts.append(encode_property(known, value))
    return b"".join(parts)

"""Reads the packets that clients send, and checks all that a packet shows by itself.

Each function takes a packet's first byte and its body, and raises `Refusal`.
"""

from __future__ import annotations

import msgspec

from zbroker.gateways.mqtt.wire import properties as allowed
from zbroker.gateways.mqtt.wire.fields import Fields, is_topic
from zbroker.gateways.mqtt.wire.properties import Properties, Property, read_properties
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal, malformed, protocol_error
from zbroker.shared.mqtt.filters import SHARE_PREFIX, filter_problem

MQTT_31, MQTT_311, MQTT_5 = 3, 4, 5
"""The protocol levels."""
CONNECT, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP = 1, 3, 4, 5, 6, 7
SUBSCRIBE, UNSUBSCRIBE, PINGREQ, DISCONNECT = 8, 10, 12, 14
"""The types of packets, which are the upper half of the first byte."""
SIMPLE_PUBLISH, SIMPLE_PUBACK = 0x32, 0x40
"""The first bytes of a PUBLISH with QoS 1 and no other flag, and of its PUBACK."""

QOS_BITS, NO_LOCAL, RETAIN_AS_PUBLISHED, RETAIN_HANDLING_BITS = 0x03, 0x04, 0x08, 0x30
RETAINED_IF_NEW, RETAINED_NEVER = 0x10, 0x20
"""The options of a subscription."""

FILTERS_MAX = 5000
"""Of one packet, which is carried out in one turn of the event loop."""
LEVELS_MAX = 20 * FILTERS_MAX
"""Of all filters in one SUBSCRIBE. With more, a slow server misses its heartbeats, and all clients are disconnected."""

DUP = 0x08
_SHARE_PREFIX = SHARE_PREFIX.encode()
_BRIDGE = 0x80
"""Mosquitto adds it to the protocol level of a bridge before MQTT 5."""
_LEVELS = {b"MQIsdp": (MQTT_31, MQTT_31 | _BRIDGE), b"MQTT": (MQTT_311, MQTT_311 | _BRIDGE, MQTT_5)}
_PUBLISH_REASONS = {0x00, 0x10, 0x80, 0x83, 0x87, 0x90, 0x91, 0x97, 0x99}
_RELEASE_REASONS = {0x00, 0x92}
_DISCONNECT_REASONS = {0x00, 0x04, 0x80, 0x81, 0x82, 0x83, 0x90, 0x93, 0x94, 0x95, 0x96, 0x97, 0x98, 0x99}
_NO_PROPERTIES: Properties = {}


class Publish(msgspec.Struct, gc=False):
    """A PUBLISH or a will. `topic` is empty if an alias stands for it, and `packet_id` is 0 if there is none."""

    topic: bytes
    payload: bytes
    qos: int
    retain: bool
    packet_id: int
    properties: Properties


class Connect(msgspec.Struct, kw_only=True):
    """A CONNECT. `keep_alive` is in seconds."""

    version: int
    client_id: bytes
    clean_start: bool
    keep_alive: int
    properties: Properties
    will: Publish | None
    user: bytes | None
    password: bytes | None
    is_bridge: bool = False


class Subscribe(msgspec.Struct):
    """A SUBSCRIBE: each filter with its options. `identifier` is 0 if there is none."""

    packet_id: int
    identifier: int
    filters: list[tuple[bytes, int]]


def protocol_level(body: bytes) -> int:
    """Returns the version of a CONNECT, which says how to answer the rest of it."""
    fields = Fields(body)
    name = fields.binary()
    if name not in _LEVELS:
        raise malformed(f"found the protocol name {name[:20]!r}, expected MQTT")
    level = fields.number(1)
    if level not in _LEVELS[name]:
        raise Refusal(Reason.UNSUPPORTED_VERSION, f"found the protocol level {level}, expected MQTT 3.1, 3.1.1 or 5")
    return level & ~_BRIDGE


def decode_connect(first: int, body: bytes) -> Connect:
    """Returns a CONNECT."""
    version = protocol_level(body)
    _check_flags(first, 0, version)
    fields = Fields(body)
    fields.binary()
    is_bridge = bool(fields.number(1) & _BRIDGE)
    flags = fields.number(1)
    _check_connect_flags(flags, version)
    keep_alive = fields.number(2)
    properties = read_properties(fields, allowed.OF_CONNECT) if version == MQTT_5 else {}
    if Property.AUTHENTICATION_DATA in properties and Property.AUTHENTICATION_METHOD not in properties:
        raise protocol_error("CONNECT has authentication data without a method")
    client_id = fields.text()
    will = _read_will(fields, flags, version) if flags & 0x04 else None
    may_end = version == MQTT_31  # it lets a client announce a name or a password, and leave it out
    user = fields.text() if flags & 0x80 and (fields.has_more or not may_end) else None
    password = fields.binary() if flags & 0x40 and (fields.has_more or not may_end) else None
    fields.finish()
    return Connect(
        version=version, client_id=client_id, clean_start=bool(flags & 0x02), keep_alive=keep_alive,
        properties=properties, will=will, user=user, password=password, is_bridge=is_bridge,
    )  # fmt: skip


def _check_connect_flags(flags: int, version: int) -> None:
    if version == MQTT_31:  # it ignores unused bits
        return
    if flags & 0x01:
        raise malformed("CONNECT has its reserved flag set")
    if flags & 0x38 and not flags & 0x04:
        raise malformed("CONNECT has a will's QoS or retain flag, and no will")
    if version == MQTT_311 and flags & 0xC0 == 0x40:  # [MQTT-3.1.2-22] of MQTT 3.1.1; MQTT 5 allows it
        raise malformed("CONNECT has a password without a user name")


def _read_will(fields: Fields, flags: int, version: int) -> Publish:
    qos = flags >> 3 & 3
    if qos == 3:
        raise malformed("a will has QoS 3")
    properties = read_properties(fields, allowed.OF_WILL) if version == MQTT_5 else {}
    topic = fields.binary()
    if not is_topic(topic):
        raise _invalid_topic(topic)
    return Publish(topic, fields.binary(), qos, bool(flags & 0x20), 0, properties)


def decode_publish(first: int, body: bytes, version: int) -> Publish:
    """Returns a PUBLISH. Nearly all packets are of this type, so the usual case does without `Fields`."""
    qos = first >> 1 & 3
    packet_id = 0
    properties = _NO_PROPERTIES
    try:
        at = 2 + (body[0] << 8 | body[1])
        topic = body[2:at]
        if qos:
            packet_id = body[at] << 8 | body[at + 1]
            at += 2
        if version == MQTT_5 and not body[at]:
            at += 1
        elif version == MQTT_5:
            fields = Fields(body, at)
            properties = read_properties(fields, allowed.OF_PUBLISH)
            at = fields.at
            if Property.SUBSCRIPTION_ID in properties:
                raise protocol_error("a client's PUBLISH has a subscription identifier")
    except IndexError:
        at = len(body) + 1
    if at > len(body):
        raise malformed("a PUBLISH ends in the middle of a field")
    if qos == 3:
        raise malformed("a PUBLISH has QoS 3")
    if qos and not packet_id:
        raise protocol_error("a PUBLISH has the packet id 0")
    if not qos and first & DUP:
        raise malformed("a PUBLISH with QoS 0 has the flag DUP")
    if not is_topic(topic) and (topic or Property.TOPIC_ALIAS not in properties):
        raise _invalid_topic(topic)
    return Publish(topic, body[at:], qos, first & 1 == 1, packet_id, properties)


def _invalid_topic(topic: bytes) -> Refusal:
    sentence = f"found the MQTT topic {topic[:70]!r}, expected UTF-8 without +, # and control characters"
    return malformed(sentence) if topic else protocol_error("found an empty MQTT topic")


def decode_ack(first: int, body: bytes, version: int) -> tuple[int, int]:
    """Returns the packet id and the reason of a PUBACK, PUBREC, PUBREL or PUBCOMP."""
    kind = first >> 4
    if first & 0x0F or kind == PUBREL:
        _check_flags(first, 0x02 if kind == PUBREL else 0, version)
    if len(body) == 2 and (packet_id := body[0] << 8 | body[1]):
        return packet_id, 0
    fields = Fields(body)
    packet_id = _read_packet_id(fields)
    reason = fields.number(1) if version == MQTT_5 else 0
    if version == MQTT_5 and fields.has_more:
        read_properties(fields, allowed.OF_ACK)
    fields.finish()
    if reason not in (_PUBLISH_REASONS if kind in (PUBACK, PUBREC) else _RELEASE_REASONS):
        raise protocol_error(f"an acknowledgement cannot have the reason {reason:#04x}")
    return packet_id, reason


def decode_subscribe(first: int, body: bytes, version: int, *, is_bridge: bool = False) -> Subscribe:
    """Returns a SUBSCRIBE. A bridge's filters get the options for which a bridge with MQTT 5 asks."""
    _check_flags(first, 0x02, version)
    fields = Fields(body)
    packet_id = _read_packet_id(fields)
    properties = read_properties(fields, allowed.OF_SUBSCRIBE) if version == MQTT_5 else {}
    filters: list[tuple[bytes, int]] = []
    while fields.has_more:
        topic_filter = _read_filter(fields, len(filters))
        options = fields.number(1)
        _check_options(topic_filter, options, version)
        if is_bridge:
            options |= RETAIN_AS_PUBLISHED if is_shared(topic_filter) else RETAIN_AS_PUBLISHED | NO_LOCAL
        filters.append((topic_filter, options))
    if not filters:
        raise protocol_error("a SUBSCRIBE has no filter")
    if sum(topic_filter.count(b"/") + 1 for topic_filter, _ in filters) > LEVELS_MAX:
        sentence = f"the filters of a packet have more than {LEVELS_MAX:,} levels; send several packets"
        raise Refusal(Reason.QUOTA_EXCEEDED, sentence)
    return Subscribe(packet_id, properties.get(Property.SUBSCRIPTION_ID, 0), filters)


def _check_options(topic_filter: bytes, options: int, version: int) -> None:
    if options & (0xC0 if version == MQTT_5 else 0xFC):
        raise malformed("a subscription has reserved bits set")
    if options & QOS_BITS == QOS_BITS:
        raise protocol_error("a subscription has QoS 3")
    if options & RETAIN_HANDLING_BITS == RETAIN_HANDLING_BITS:
        raise protocol_error("a subscription has Retain Handling 3")
    if options & NO_LOCAL and is_shared(topic_filter):  # [MQTT-3.8.3-4]
        raise protocol_error("a shared subscription has No Local")


def decode_unsubscribe(first: int, body: bytes, version: int) -> tuple[int, list[bytes]]:
    """Returns the packet id and the filters of an UNSUBSCRIBE."""
    _check_flags(first, 0x02, version)
    fields = Fields(body)
    packet_id = _read_packet_id(fields)
    if version == MQTT_5:
        read_properties(fields, ())
    filters: list[bytes] = []
    while fields.has_more:
        filters.append(_read_filter(fields, len(filters)))
    if not filters:
        raise protocol_error("an UNSUBSCRIBE has no filter")
    return packet_id, filters


def decode_ping(first: int, body: bytes, version: int) -> None:
    """Checks a PINGREQ."""
    _check_flags(first, 0, version)
    Fields(body).finish()


def decode_disconnect(first: int, body: bytes, version: int) -> tuple[int, int | None]:
    """Returns the reason of a DISCONNECT, and the session's new expiry interval if it has one."""
    _check_flags(first, 0, version)
    fields = Fields(body)
    reason = fields.number(1) if version == MQTT_5 and fields.has_more else 0
    properties = read_properties(fields, allowed.OF_DISCONNECT) if version == MQTT_5 and fields.has_more else {}
    fields.finish()
    if reason not in _DISCONNECT_REASONS:
        raise protocol_error(f"a client's DISCONNECT cannot have the reason {reason:#04x}")
    return reason, properties.get(Property.SESSION_EXPIRY)


def is_shared(topic_filter: bytes) -> bool:
    """Returns whether a filter is that of a shared subscription."""
    return topic_filter.startswith(_SHARE_PREFIX)


def without_share(topic_filter: bytes) -> bytes:
    """Returns the part of a filter that MQTT topics must match.

    >>> without_share(b"$share/workers/jobs/#"), without_share(b"jobs/#")
    (b'jobs/#', b'jobs/#')
    """
    if not is_shared(topic_filter):
        return topic_filter
    return topic_filter.removeprefix(_SHARE_PREFIX).partition(b"/")[2]


def _read_filter(fields: Fields, earlier: int) -> bytes:
    if earlier == FILTERS_MAX:
        raise Refusal(Reason.QUOTA_EXCEEDED, f"a packet has more than {FILTERS_MAX:,} filters; send several packets")
    topic_filter = fields.text()
    problem = filter_problem(without_share(topic_filter).decode())
    if is_shared(topic_filter) and not (is_topic(topic_filter.split(b"/")[1]) and without_share(topic_filter)):
        problem = "expected $share/NAME/FILTER, without + and # in the name"
    if problem:
        raise malformed(f"found the filter {topic_filter.decode()[:70]!r}, {problem}")
    return topic_filter


def _read_packet_id(fields: Fields) -> int:
    if packet_id := fields.number(2):
        return packet_id
    raise protocol_error("a packet has the packet id 0")


def _check_flags(first: int, expected: int, version: int) -> None:
    # MQTT 3.1 ignores unused flags, and sets DUP on any packet that is repeated.
    if first & 0x0F != expected and version != MQTT_31:
        raise malformed(f"a packet of type {first >> 4} has the flags {first & 0x0F:04b}, expected {expected:04b}")

"""Writes the packets that the server sends."""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct

from zbroker.gateways.mqtt.wire.decoding import MQTT_5, MQTT_31, PUBREL
from zbroker.gateways.mqtt.wire.fields import LENGTH_MAX, is_text, variable
from zbroker.gateways.mqtt.wire.properties import Properties, Property, encode_property
from zbroker.gateways.mqtt.wire.reasons import RETURN_CODES, Reason, Refusal

PINGRESP = b"\xd0\x00"
PACKET_MAX = LENGTH_MAX + 5
"""The bytes of the largest packet that MQTT can express."""
_pack_short = Struct(">BBH").pack
"""Packs a packet's first byte, a length below 128, and a number of two bytes."""


def _packet(first: int, body: bytes) -> bytes:
    return first.to_bytes() + variable(len(body)) + body


def _sized(properties: bytes) -> bytes:
    return variable(len(properties)) + properties


def connack(version: int, is_present: bool, properties: Properties) -> bytes:
    """Returns the CONNACK that accepts a client."""
    body = bytes((is_present and version != MQTT_31, Reason.SUCCESS))
    if version == MQTT_5:
        body += _sized(b"".join(encode_property(name, value) for name, value in properties.items()))
    return _packet(0x20, body)


def refusing_connack(version: int, refusal: Refusal, packet_max: int = PACKET_MAX) -> bytes:
    """Returns the CONNACK that refuses a client. Empty if its version of MQTT has none for the reason."""
    if version == MQTT_5:
        return _explained(0x20, bytes((0, refusal.reason)), refusal, packet_max)
    if refusal.reason not in RETURN_CODES:
        return b""
    return _packet(0x20, bytes((0, RETURN_CODES[refusal.reason])))


def disconnect(version: int, refusal: Refusal, packet_max: int) -> bytes:
    """Returns a DISCONNECT. Empty before MQTT 5, where only clients send one."""
    return _explained(0xE0, refusal.reason.to_bytes(), refusal, packet_max) if version == MQTT_5 else b""


def _explained(first: int, head: bytes, refusal: Refusal, packet_max: int) -> bytes:
    """Returns a packet with as much of a refusal as the client takes."""
    sentence = str(refusal).encode()
    explanations = [encode_property(Property.REASON_STRING, sentence), b""] if is_text(sentence) else [b""]
    packets = (_packet(first, head + _sized(properties)) for properties in explanations)
    return next((packet for packet in packets if len(packet) <= packet_max), b"")


def ack(kind: int, packet_id: int, reason: int = 0, version: int = MQTT_5) -> bytes:
    """Returns a PUBACK, PUBREC, PUBREL or PUBCOMP. Only MQTT 5 has a reason."""
    first = kind << 4 | (0x02 if kind == PUBREL else 0)
    if reason and version == MQTT_5:
        return bytes((first, 3, packet_id >> 8, packet_id & 0xFF, reason))
    return _pack_short(first, 2, packet_id)


def suback(version: int, packet_id: int, reasons: Iterable[int]) -> bytes:
    """Returns a SUBACK. A reason is the granted QoS, or a failure."""
    if version == MQTT_5:
        return _packet(0x90, packet_id.to_bytes(2) + b"\0" + bytes(reasons))
    return _packet(0x90, packet_id.to_bytes(2) + bytes(min(reason, Reason.FAILURE) for reason in reasons))


def unsuback(version: int, packet_id: int, reasons: Iterable[int]) -> bytes:
    """Returns an UNSUBACK."""
    return _packet(0xB0, packet_id.to_bytes(2) + (b"\0" + bytes(reasons) if version == MQTT_5 else b""))


def publish_parts(
    topic: bytes, payload: bytes, qos: int, retain: bool, properties: bytes | None, is_repeated: bool = False
) -> tuple[bytes, bytes]:
    """Returns what a PUBLISH has before and behind its packet id, so that many subscribers can share the parts.

    Args:
        properties: the encoded properties; None before MQTT 5.
    """
    tail = payload if properties is None else _sized(properties) + payload
    length = 2 + len(topic) + (2 if qos else 0) + len(tail)
    first = 0x30 | is_repeated << 3 | qos << 1 | retain
    if length < 0x80:
        return _pack_short(first, length, len(topic)) + topic, tail
    return b"".join((first.to_bytes(), variable(length), len(topic).to_bytes(2), topic)), tail

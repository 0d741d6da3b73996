"""A client's side of MQTT for tests. It shares no code with the server, and builds malformed packets as readily.

Properties are a dict by identifier, or a list of pairs where one is to come twice.
"""

from __future__ import annotations

from dataclasses import dataclass, field

CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBACK, UNSUBACK, PINGRESP, DISCONNECT = (
    2,
    3,
    4,
    5,
    6,
    7,
    9,
    11,
    13,
    14,
)

UTF8, MESSAGE_EXPIRY, CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION, SUBSCRIPTION_ID = 0x01, 0x02, 0x03, 0x08, 0x09, 0x0B
SESSION_EXPIRY, ASSIGNED_ID, AUTH_METHOD, AUTH_DATA, WILL_DELAY, REASON_STRING = 0x11, 0x12, 0x15, 0x16, 0x18, 0x1F
RECEIVE_MAXIMUM, ALIAS_MAXIMUM, ALIAS, USER, PACKET_MAXIMUM = 0x21, 0x22, 0x23, 0x26, 0x27
NO_LOCAL, RETAIN_AS_PUBLISHED, RETAINED_IF_NEW, RETAINED_NEVER = 0x04, 0x08, 0x10, 0x20

PINGREQ = b"\xc0\x00"
_SIZES = {0x01: 1, 0x02: 4, 0x11: 4, 0x13: 2, 0x17: 1, 0x18: 4, 0x19: 1, 0x21: 2, 0x22: 2, 0x23: 2, 0x24: 1, 0x27: 4}


def _bytes(text):
    return text.encode() if isinstance(text, str) else text


def varint(number):
    encoded = bytearray()
    while number > 127:
        encoded.append(number % 128 + 128)
        number //= 128
    return bytes([*encoded, number])


def string(text):
    return len(_bytes(text)).to_bytes(2) + _bytes(text)


def packet(first, body):
    return bytes([first]) + varint(len(body)) + body


def properties_of(properties, version=5):
    if version != 5:
        return b""
    encoded = b""
    for name, value in properties.items() if isinstance(properties, dict) else properties or ():
        if name == USER:
            encoded += b"".join(bytes([name]) + string(one) + string(other) for one, other in value)
        elif name == SUBSCRIPTION_ID:
            encoded += bytes([name]) + varint(value)
        else:
            encoded += bytes([name]) + (value.to_bytes(_SIZES[name]) if name in _SIZES else string(value))
    return varint(len(encoded)) + encoded


@dataclass
class Will:
    topic: str | bytes
    payload: str | bytes = b"gone"
    qos: int = 1
    retain: bool = False
    properties: dict | None = None


def connect(client_id, *, version=5, clean=True, keep_alive=0, will=None, user=None, password=None, properties=None):
    flags = clean << 1 | (user is not None) << 7 | (password is not None) << 6
    payload = string(client_id)
    if will is not None:
        flags |= 0x04 | will.qos << 3 | will.retain << 5
        payload += properties_of(will.properties, version) + string(will.topic) + string(will.payload)
    payload += b"".join(string(text) for text in (user, password) if text is not None)
    head = string("MQIsdp" if version & 0x7F == 3 else "MQTT") + bytes([version, flags]) + keep_alive.to_bytes(2)
    return packet(0x10, head + properties_of(properties, version) + payload)


def publish(topic, payload=b"", qos=1, packet_id=1, *, retain=False, dup=False, properties=None, version=5):
    body = string(topic) + (packet_id.to_bytes(2) if qos else b"") + properties_of(properties, version)
    return packet(0x30 | dup << 3 | qos << 1 | retain, body + _bytes(payload))


def ack(kind, packet_id, reason=None):
    body = packet_id.to_bytes(2) + (b"" if reason is None else bytes([reason]))
    return packet(kind << 4 | (2 if kind == PUBREL else 0), body)


def subscribe(filters, packet_id=1, *, properties=None, version=5):
    """`filters` has the options of each filter."""
    payload = b"".join(string(name) + bytes([options]) for name, options in filters.items())
    return packet(0x82, packet_id.to_bytes(2) + properties_of(properties, version) + payload)


def unsubscribe(filters, packet_id=1, *, version=5):
    return packet(0xA2, packet_id.to_bytes(2) + properties_of(None, version) + b"".join(map(string, filters)))


def disconnect(reason=None, properties=None):
    return packet(0xE0, b"" if reason is None else bytes([reason]) + properties_of(properties))


@dataclass
class Packet:
    """A packet of the server. `reasons` has one code, or one for each filter. Repeatable properties are lists."""

    kind: int
    raw: bytes = field(repr=False)
    packet_id: int = 0
    reasons: list = field(default_factory=list)
    properties: dict = field(default_factory=dict)
    is_present: bool = False
    topic: str = ""
    payload: bytes = b""
    qos: int = 0
    retain: bool = False
    dup: bool = False

    @property
    def reason(self):
        return self.reasons[0] if self.reasons else 0


class _Reader:
    def __init__(self, data, at=0):
        self.data = data
        self.at = at

    def take(self, size):
        self.at += size
        if self.at > len(self.data):
            raise EOFError
        return bytes(self.data[self.at - size : self.at])

    def number(self, size):
        return int.from_bytes(self.take(size))

    def varint(self):
        byte = self.number(1)
        return byte if byte < 128 else byte - 128 + 128 * self.varint()

    def string(self):
        return self.take(self.number(2))

    def rest(self):
        return self.take(len(self.data) - self.at)

    def properties(self):
        inner = _Reader(self.take(self.varint()))
        found = {}
        while inner.at < len(inner.data):
            name = inner.number(1)
            if name == USER:
                found.setdefault(name, []).append((inner.string().decode(), inner.string().decode()))
            elif name == SUBSCRIPTION_ID:
                found.setdefault(name, []).append(inner.varint())
            else:
                assert name not in found, f"the property {name:#x} comes twice"
                found[name] = inner.number(_SIZES[name]) if name in _SIZES else inner.string()
        return found


def take_packets(buffer, version):
    """Removes the whole packets from a bytearray, and returns them."""
    reader = _Reader(buffer)
    found = []
    start = 0
    while start < len(buffer):
        try:
            first = reader.number(1)
            body = reader.take(reader.varint())
        except EOFError:
            break
        found.append(_parse(first, bytes(buffer[start : reader.at]), _Reader(body), version))
        start = reader.at
    del buffer[:start]
    return found


def _parse(first, raw, body, version):
    found = Packet(first >> 4, raw)
    if found.kind == CONNACK:
        found.is_present = bool(body.number(1))
    if found.kind == PUBLISH:
        found.dup, found.qos, found.retain = bool(first & 8), first >> 1 & 3, bool(first & 1)
        found.topic = body.string().decode()
    if found.qos or PUBACK <= found.kind <= UNSUBACK:
        found.packet_id = body.number(2)
    if found.kind not in (PUBLISH, SUBACK, UNSUBACK) and body.at < len(body.data):
        found.reasons = [body.number(1)]
    if version == 5 and body.at < len(body.data):
        found.properties = body.properties()
    if found.kind == PUBLISH:
        found.payload = body.rest()
    else:
        found.reasons += body.rest()
    return found

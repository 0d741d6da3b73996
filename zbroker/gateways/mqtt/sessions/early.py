"""Keeps a client's messages in order if it has published before its CONNACK.

paho for Python sends new messages as soon as TCP is connected, and those from its time offline only after the CONNACK.
It numbers all of them in the order of publishing. So the early packets wait, and messages with lower ids pass them.

For example, a device has queued the messages 7 and 8 while it was offline. It connects, sends the new message 9 before
the CONNACK, and then 7 and 8. Stored in that order, an old value would be the newest. So 9 is an *early packet*, and is
held until 8 has passed. If no older message comes, the connection releases the held packets after a short wait.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from zbroker.gateways.mqtt.wire import decoding
from zbroker.gateways.mqtt.wire.decoding import (
    DISCONNECT,
    DUP,
    PINGREQ,
    PUBACK,
    PUBCOMP,
    PUBLISH,
    PUBREC,
    PUBREL,
    Publish,
)
from zbroker.gateways.mqtt.wire.properties import Property
from zbroker.gateways.mqtt.wire.reasons import Refusal

WAIT_MAX_S = 2.0
"""The longest wait for the next older message."""
WAIT_FACTOR = 5
"""The first wait is so many times the client's wait for its CONNACK, so it is short after a quick login."""
HELD_MAX = 256 << 10
"""With so many bytes, the packets wait no longer."""
_IDS = 0xFFFF
_NEWER_IDS = 4096
"""So many ids from the first early message on count as newer, and all others as older."""
_UNORDERED = (PUBACK, PUBREC, PUBREL, PUBCOMP, PINGREQ)


class EarlyPackets:
    """The packets of one connection that wait for its older messages.

    Attributes:
        held: the packets, in the order of their arrival.
        passed: how many older messages have come.
        is_due: whether the packets should wait no longer.
    """

    def __init__(self, version: int, first_id: int, size: int) -> None:
        """Takes the id of the first early packet, and the number of bytes that have come before the CONNACK."""
        self.held = bytearray()
        self.passed = 0
        self.is_due = False
        self._version = version
        self._first_id = first_id
        self._size = size

    def take(self, packet: bytes, body: bytes) -> bool:
        """Holds a packet. Returns False instead if it may pass the held packets."""
        kind = packet[0] >> 4
        if kind in _UNORDERED:
            self._size -= len(packet)
            return False
        if kind == PUBLISH:
            message = _movable(packet[0], body, self._version)
            if message is None:
                self.is_due = True
            elif message.qos and (distance := (message.packet_id - self._first_id) % _IDS) >= _NEWER_IDS:
                if len(self.held) >= self._size:
                    self.passed += 1
                    self.is_due = distance == _IDS - 1
                    return False
                self.is_due = True  # the early ids do not ascend, so they tell no order
        self.held += packet
        self.is_due |= kind == DISCONNECT or len(self.held) >= HELD_MAX
        return True


def first_early_id(packets: Iterable[tuple[int, bytes]], version: int) -> int | None:
    """Returns the id of the first packet before a CONNACK; None if no older message is to be expected."""
    numbered = (packet for packet in packets if packet[0] >> 4 not in _UNORDERED)
    for index, (first, body) in enumerate(islice(numbered, _NEWER_IDS)):
        if first >> 4 != PUBLISH:
            continue
        message = _movable(first, body, version)
        if message is None or first & DUP:  # whoever begins with a repetition sends its oldest message first
            return None
        if message.qos:
            first_id = message.packet_id - index  # paho spends an id on QoS 0 too
            return first_id if first_id > 1 else None
    return None


def _movable(first: int, body: bytes, version: int) -> Publish | None:
    """Returns a message; None if it is malformed, or has an alias, whose meaning depends on the order."""
    try:
        message = decoding.decode_publish(first, body, version)
    except Refusal:
        return None
    return None if Property.TOPIC_ALIAS in message.properties else message

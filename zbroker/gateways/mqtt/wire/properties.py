"""The properties of MQTT 5: their types, and which of them a client may send in which packet."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from enum import IntEnum
from typing import Any, NamedTuple

from zbroker.gateways.mqtt.wire.fields import Fields, binary, is_topic, variable
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal, malformed, protocol_error

USER_PROPERTIES_MAX = 1000
"""Of one packet. Each becomes a header, and readers refuse a record with very many."""


class Property(IntEnum):
    """A property's identifier."""

    PAYLOAD_FORMAT = 0x01
    MESSAGE_EXPIRY = 0x02
    CONTENT_TYPE = 0x03
    RESPONSE_TOPIC = 0x08
    CORRELATION_DATA = 0x09
    SUBSCRIPTION_ID = 0x0B
    SESSION_EXPIRY = 0x11
    ASSIGNED_CLIENT_ID = 0x12
    AUTHENTICATION_METHOD = 0x15
    AUTHENTICATION_DATA = 0x16
    REQUEST_PROBLEM_INFORMATION = 0x17
    WILL_DELAY = 0x18
    REQUEST_RESPONSE_INFORMATION = 0x19
    SERVER_REFERENCE = 0x1C
    REASON_STRING = 0x1F
    RECEIVE_MAXIMUM = 0x21
    TOPIC_ALIAS_MAXIMUM = 0x22
    TOPIC_ALIAS = 0x23
    USER_PROPERTY = 0x26
    MAXIMUM_PACKET_SIZE = 0x27


Properties = Mapping[Property, Any]
"""Values are numbers or bytes. That of `USER_PROPERTY` is a list of pairs."""


class _Type(NamedTuple):
    read: Callable[[Fields], Any]
    encode: Callable[[Any], bytes]
    is_valid: Callable[[Any], bool] = lambda _value: True


def _number(size: int) -> _Type:
    return _Type(lambda fields: fields.number(size), lambda value: value.to_bytes(size))


_FLAG = _number(1)._replace(is_valid=lambda value: value <= 1)
_TEXT = _Type(Fields.text, binary)
_BINARY = _Type(Fields.binary, binary)
_TYPES = {
    Property.PAYLOAD_FORMAT: _FLAG,
    Property.MESSAGE_EXPIRY: _number(4),
    Property.CONTENT_TYPE: _TEXT,
    Property.RESPONSE_TOPIC: _TEXT._replace(is_valid=is_topic),
    Property.CORRELATION_DATA: _BINARY,
    Property.SUBSCRIPTION_ID: _Type(Fields.variable, variable, bool),
    Property.SESSION_EXPIRY: _number(4),
    Property.ASSIGNED_CLIENT_ID: _TEXT,
    Property.AUTHENTICATION_METHOD: _TEXT,
    Property.AUTHENTICATION_DATA: _BINARY,
    Property.REQUEST_PROBLEM_INFORMATION: _FLAG,
    Property.WILL_DELAY: _number(4),
    Property.REQUEST_RESPONSE_INFORMATION: _FLAG,
    Property.SERVER_REFERENCE: _TEXT,
    Property.REASON_STRING: _TEXT,
    Property.RECEIVE_MAXIMUM: _number(2)._replace(is_valid=bool),
    Property.TOPIC_ALIAS_MAXIMUM: _number(2),
    Property.TOPIC_ALIAS: _number(2),
    Property.USER_PROPERTY: _Type(
        lambda fields: (fields.text(), fields.text()), lambda pair: binary(pair[0]) + binary(pair[1])
    ),
    Property.MAXIMUM_PACKET_SIZE: _number(4)._replace(is_valid=bool),
}

_OF_MESSAGE = {
    Property.PAYLOAD_FORMAT, Property.MESSAGE_EXPIRY, Property.CONTENT_TYPE, Property.RESPONSE_TOPIC,
    Property.CORRELATION_DATA,
}  # fmt: skip
OF_CONNECT = {
    Property.SESSION_EXPIRY, Property.RECEIVE_MAXIMUM, Property.MAXIMUM_PACKET_SIZE, Property.TOPIC_ALIAS_MAXIMUM,
    Property.REQUEST_RESPONSE_INFORMATION, Property.REQUEST_PROBLEM_INFORMATION, Property.AUTHENTICATION_METHOD,
    Property.AUTHENTICATION_DATA,
}  # fmt: skip
OF_WILL = _OF_MESSAGE | {Property.WILL_DELAY}
OF_PUBLISH = _OF_MESSAGE | {Property.TOPIC_ALIAS, Property.SUBSCRIPTION_ID}
OF_ACK = {Property.REASON_STRING}
OF_SUBSCRIBE = {Property.SUBSCRIPTION_ID}
OF_DISCONNECT = {Property.SESSION_EXPIRY, Property.REASON_STRING, Property.SERVER_REFERENCE}


def read_properties(packet: Fields, allowed: Container[int]) -> Properties:
    """Reads a packet's properties. User properties are allowed in every packet. Raises `Refusal`."""
    fields = Fields(packet.take(packet.variable()))
    found: dict[Property, Any] = {}
    while fields.has_more:
        identifier = fields.variable()
        if identifier != Property.USER_PROPERTY and identifier not in allowed:
            raise malformed(f"this packet cannot have the property {identifier:#04x}")
        name = Property(identifier)
        value = _TYPES[name].read(fields)
        if name is Property.USER_PROPERTY:
            found.setdefault(name, []).append(value)
            if len(found[name]) > USER_PROPERTIES_MAX:
                raise Refusal(Reason.QUOTA_EXCEEDED, f"a packet has more than {USER_PROPERTIES_MAX:,} user properties")
        elif name in found:
            raise protocol_error(f"a packet has the property {name.name.lower()} twice")
        elif not _TYPES[name].is_valid(value):
            raise protocol_error(f"the property {name.name.lower()} cannot be {str(value)[:70]}")
        else:
            found[name] = value
    return found


def encode_property(name: Property, value: Any) -> bytes:
    """Encodes one property. The value of a user property is one pair."""
    return name.to_bytes() + _TYPES[name].encode(value)

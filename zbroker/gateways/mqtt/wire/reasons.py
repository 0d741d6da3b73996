"""The reason codes of MQTT 5 that the server uses, and the error that ends a connection."""

from __future__ import annotations

from enum import IntEnum


class Reason(IntEnum):
    """A reason code. From 0x80 on, it is a failure."""

    SUCCESS = 0x00
    WITH_WILL = 0x04
    NO_SUBSCRIPTION = 0x11
    FAILURE = 0x80
    MALFORMED = 0x81
    PROTOCOL_ERROR = 0x82
    UNSUPPORTED_VERSION = 0x84
    INVALID_CLIENT_ID = 0x85
    BAD_LOGIN = 0x86
    NOT_AUTHORIZED = 0x87
    UNAVAILABLE = 0x88
    SHUTTING_DOWN = 0x8B
    BAD_AUTHENTICATION_METHOD = 0x8C
    KEEP_ALIVE_TIMEOUT = 0x8D
    TAKEN_OVER = 0x8E
    INVALID_TOPIC = 0x90
    UNKNOWN_PACKET_ID = 0x92
    INVALID_ALIAS = 0x94
    TOO_LARGE = 0x95
    QUOTA_EXCEEDED = 0x97


RETURN_CODES = {
    Reason.UNSUPPORTED_VERSION: 1,
    Reason.INVALID_CLIENT_ID: 2,
    Reason.QUOTA_EXCEEDED: 3,
    Reason.BAD_LOGIN: 4,
    Reason.NOT_AUTHORIZED: 5,
}
"""What a CONNACK says before MQTT 5. For any other reason, the connection is closed without a CONNACK."""


class Refusal(Exception):
    """Why the server ends a connection. The message is a sentence for the log and for the client."""

    def __init__(self, reason: Reason, sentence: str) -> None:
        super().__init__(sentence)
        self.reason = reason


def malformed(sentence: str) -> Refusal:
    """Returns the error for a packet that cannot be read."""
    return Refusal(Reason.MALFORMED, sentence)


def protocol_error(sentence: str) -> Refusal:
    """Returns the error for a packet that can be read, and breaks a rule."""
    return Refusal(Reason.PROTOCOL_ERROR, sentence)

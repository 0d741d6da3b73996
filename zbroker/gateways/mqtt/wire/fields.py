"""The fields of which packets consist: numbers, strings and the fixed header."""

from __future__ import annotations

import re

from zbroker.gateways.mqtt.wire.reasons import malformed
from zbroker.shared.mqtt.filters import BYTES_MAX

LENGTH_MAX = 268_435_455
"""The largest number that a variable byte integer holds."""
_HASH, _PLUS = b"#+"
_NONCHARACTERS = "".join(chr(plane << 16 | low) for plane in range(17) for low in (0xFFFE, 0xFFFF))
_is_printable_ascii = re.compile(rb"[ -~]*").fullmatch
_is_ascii_topic = re.compile(rb'[ -"$-*,-~]{1,%d}' % BYTES_MAX).fullmatch
"""Printable, and without # and +."""
_find_unwanted = re.compile(f"[\x00-\x1f\x7f-\x9f\ufdd0-\ufdef{_NONCHARACTERS}]").search


def is_text(data: bytes) -> bool:
    """Returns whether bytes are a string that every client takes.

    MQTT lets a receiver close its connection at a control character or a noncharacter. A message with such a character
    would then lock its subscriber out for ever.
    """
    if len(data) > BYTES_MAX:
        return False
    if _is_printable_ascii(data):
        return True
    try:
        return not _find_unwanted(data.decode())
    except UnicodeDecodeError:
        return False


def is_topic(data: bytes) -> bool:
    """Returns whether bytes are an MQTT topic."""
    if _is_ascii_topic(data):
        return True
    return data != b"" and _HASH not in data and _PLUS not in data and is_text(data)


def find_body(data: bytes | bytearray, at: int) -> tuple[int, int] | None:
    """Returns the start and the end of the body of the packet at a position. None if its fixed header is incomplete."""
    try:
        length = data[at + 1]
        if length < 0x80:
            return at + 2, at + 2 + length
        length &= 0x7F
        for index in (2, 3, 4):
            byte = data[at + index]
            length |= (byte & 0x7F) << 7 * (index - 1)
            if byte < 0x80:
                return at + index + 1, at + index + 1 + length
    except IndexError:
        return None
    raise malformed("a packet's length has more than four bytes")


def check_length(data: bytes | bytearray, at: int, start: int) -> None:
    """Raises `Refusal` if the packet at a position has a longer length field than it needs, which MQTT 5 forbids."""
    if start - at > 2 and not data[start - 1]:  # [MQTT-1.5.5-1]
        raise malformed("a packet's length has more bytes than it needs")


class Fields:
    """Reads the fields of a packet's body in turn. Every method raises `Refusal` for a field that is malformed."""

    __slots__ = ("_body", "at")

    def __init__(self, body: bytes, at: int = 0) -> None:
        self._body = body
        self.at = at

    @property
    def has_more(self) -> bool:
        """Whether any byte is left."""
        return self.at < len(self._body)

    def take(self, size: int) -> bytes:
        """Returns the next bytes."""
        start = self.at
        self.at += size
        if self.at > len(self._body):
            raise malformed("a packet ends in the middle of a field")
        return self._body[start : self.at]

    def number(self, size: int) -> int:
        """Returns a number of one, two or four bytes."""
        return int.from_bytes(self.take(size))

    def variable(self) -> int:
        """Returns a variable byte integer."""
        number = 0
        for shift in (0, 7, 14, 21):
            byte = self.number(1)
            number |= (byte & 0x7F) << shift
            if shift and not byte:
                raise malformed("a number has more bytes than it needs")
            if byte < 0x80:
                return number
        raise malformed("a number has more than four bytes")

    def binary(self) -> bytes:
        """Returns bytes that follow their length."""
        return self.take(self.number(2))

    def text(self) -> bytes:
        """Returns a string, as UTF-8."""
        data = self.binary()
        if not is_text(data):
            raise malformed(f"found the string {data[:70]!r}, expected UTF-8 without control characters")
        return data

    def finish(self) -> None:
        """Checks that no byte is left."""
        if self.has_more:
            raise malformed("a packet has bytes behind its last field")


def variable(number: int) -> bytes:
    """Encodes a variable byte integer.

    >>> variable(127), variable(128)
    (b'\\x7f', b'\\x80\\x01')
    """
    if number < 0x80:
        return number.to_bytes()
    return (number & 0x7F | 0x80).to_bytes() + variable(number >> 7)


def binary(data: bytes) -> bytes:
    """Encodes bytes or a string, with the length."""
    return len(data).to_bytes(2) + data

"""Speaks the publisher's side of ZMTP 3, ZeroMQ's protocol, on one connection of a `--newest` sink. Pure.

A *viewer* is a subscriber that wants only the newest message, such as a display of camera frames. ZeroMQ's PUB socket
would queue the old messages for a slow viewer. Here a viewer is *busy* from a message until it has answered the PING
behind that message, and at most one message, the newest, waits for a busy viewer. libzmq answers once it has put the
message into its socket's queue, so no old message waits in the network's buffers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0")
INPUT_MAX = 1 << 16
"""The most bytes in a frame from a viewer, which sends only commands and subscriptions."""
_MORE, _LONG, _COMMAND = 1, 2, 4
_MECHANISM = slice(12, 32)


class NoSubscriber(Exception):
    """The peer is not a SUB or an XSUB that speaks ZMTP 3 without a password or key."""


def encode_message(frames: Sequence[bytes]) -> list[bytes]:
    """Returns the pieces of a message on the wire."""
    pieces = []
    for number, frame in enumerate(frames, 1):
        pieces += [_head(_MORE if number < len(frames) else 0, len(frame)), frame]
    return pieces


def _head(flags: int, size: int) -> bytes:
    return bytes([flags, size]) if size < 256 else bytes([flags | _LONG]) + size.to_bytes(8)


def _command(name: bytes, data: bytes) -> bytes:
    body = bytes([len(name)]) + name + data
    return _head(_COMMAND, len(body)) + body


def _socket_type(name: bytes) -> bytes:
    return b"\x0bSocket-Type" + len(name).to_bytes(4) + name


class Viewer:
    """What one viewer has subscribed to, and what it is to get next.

    Attributes:
        is_greeted: whether the handshake has succeeded.
    """

    def __init__(self) -> None:
        self.is_greeted = False
        self._input = b""
        self._has_greeting = False
        self._answers_pings = False
        self._is_busy = False
        self._prefixes: Counter[bytes] = Counter()
        self._commands = [GREETING]
        self._pong = b""
        self._messages: list[Sequence[bytes]] = []

    def offer(self, messages: Sequence[Sequence[bytes]]) -> None:
        """Takes new messages, which replace those that the viewer has not got yet."""
        prefixes = tuple(self._prefixes)
        if wanted := [frames for frames in messages if frames[0].startswith(prefixes)]:
            self._messages = wanted[-1:] if self._is_busy else wanted

    def output(self) -> bytes:
        """Returns the bytes to send now. Unless they are empty, call `on_sent` or `on_full` next."""
        pieces = [*self._commands, self._pong]
        if self._messages and not self._is_busy:
            for frames in self._messages:
                pieces += encode_message(frames)
            if self._answers_pings:
                pieces.append(_command(b"PING", bytes(2)))
        return b"".join(pieces)

    def on_sent(self) -> None:
        """Notes that the connection has taken the output."""
        self._commands, self._pong = [], b""
        if self._messages and not self._is_busy:
            self._messages = []
            self._is_busy = self._answers_pings

    def on_full(self) -> None:
        """Notes that the connection had no room for the output."""
        del self._messages[:-1]

    def on_input(self, data: bytes) -> None:
        """Takes bytes from the viewer. Raises `NoSubscriber`."""
        self._input += data
        if not self._has_greeting:
            self._read_greeting()
        while self._has_greeting and len(self._input) >= 2:
            flags = self._input[0]
            start = 9 if flags & _LONG else 2
            size = int.from_bytes(self._input[1:start])
            if size > INPUT_MAX:
                raise NoSubscriber
            if len(self._input) < start + size:
                return
            body, self._input = self._input[start : start + size], self._input[start + size :]
            if flags & _COMMAND and body:
                self._on_command(body[1 : 1 + body[0]], body[1 + body[0] :])
            elif not self.is_greeted:
                raise NoSubscriber
            elif body[:1] in (b"\0", b"\1"):  # a subscription of ZMTP 3.0, or of an XSUB
                self._on_command(b"SUBSCRIBE" if body[0] else b"CANCEL", body[1:])

    def _read_greeting(self) -> None:
        greeting = self._input[: len(GREETING)]
        if greeting[:1] != b"\xff" or (len(greeting) > 10 and greeting[10] < 3):
            raise NoSubscriber
        if len(greeting) < len(GREETING):
            return
        if greeting[_MECHANISM] != GREETING[_MECHANISM]:
            raise NoSubscriber
        self._input = self._input[len(GREETING) :]
        self._has_greeting = True
        self._answers_pings = greeting[10:12] >= b"\x03\x01"
        self._commands.append(_command(b"READY", _socket_type(b"PUB")))

    def _on_command(self, name: bytes, data: bytes) -> None:
        if not self.is_greeted:
            kinds = (_socket_type(kind).lower() for kind in (b"SUB", b"XSUB"))
            if name != b"READY" or not any(kind in data.lower() for kind in kinds):
                raise NoSubscriber
            self.is_greeted = True
        elif name == b"SUBSCRIBE":
            self._prefixes[data] += 1
        elif name == b"CANCEL":
            self._prefixes -= Counter([data])
        elif name == b"PING":
            self._pong = _command(b"PONG", data[2:18])
        elif name == b"PONG":
            self._is_busy = False

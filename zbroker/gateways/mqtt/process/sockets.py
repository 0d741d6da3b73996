"""Wraps a TCP connection on asyncio's event loop as the `Socket` that the pure MQTT server uses.

The server sees only bytes and the connection's end, so that the simulator can replace this class. A connection to the
TLS port begins unencrypted too, until the server calls `start_tls`: a standby's line may precede the handshake, and a
standby relays its clients without decrypting. The receiver gets `on_end` at most once, and is not called after `close`.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable
from typing import Any

from zbroker.base.tcp_progress import seconds_since_sending
from zbroker.base.units import Address
from zbroker.gateways.mqtt.interfaces import Receiver
from zbroker.gateways.mqtt.process.tls import TlsStream

OnMade = Callable[["TcpSocket"], None]

LINGER_S = 5.0
"""For how long a closed connection may go on sending."""
_BUFFER = memoryview(bytearray(64 << 10))
"""All connections read into it, one at a time."""


class _Nobody:
    """The receiver of a socket that has none yet, or is closed."""

    def on_data(self, _data: bytes) -> None: ...

    def on_end(self) -> None: ...

    def on_drained(self) -> None: ...


_NOBODY = _Nobody()


def address_of(name: Any) -> Address:
    """Returns the address that a socket names. An IPv4 address looks the same on a socket of either family."""
    return Address(name[0].removeprefix("::ffff:") if "." in name[0] else name[0], name[1])


class TcpSocket(asyncio.BufferedProtocol):
    """See `Socket`. With a TLS context, it belongs to the TLS port. `on_made` gets it before any byte is read."""

    __slots__ = (
        "_context", "_has_ended", "_on_made", "_raw", "_tls", "_transport", "is_tls_port", "local", "peer", "problem",
        "receiver", "waited",
    )  # fmt: skip

    def __init__(self, raw: socket.socket, peer: Address, context: ssl.SSLContext | None, on_made: OnMade) -> None:
        self.receiver: Receiver = _NOBODY
        self.peer = peer
        self.local = address_of(raw.getsockname())
        self.is_tls_port = context is not None
        self.problem = ""
        self.waited = seconds_since_sending(raw)
        self._raw = raw
        self._context = context
        self._on_made = on_made
        self._tls: TlsStream | None = None
        self._has_ended = False
        self._transport: asyncio.Transport
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    # For the server ---

    def write(self, data: bytes) -> int:
        """See `Socket`."""
        if self._transport.is_closing() or self.problem:
            return 0
        try:
            self._transport.write(data if self._tls is None else self._tls.encrypt(data))
        except ssl.SSLError:
            self._transport.abort()
        return self._transport.get_write_buffer_size()

    def set_reading(self, is_reading: bool) -> None:
        """See `Socket`."""
        if is_reading and not self._has_ended:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def has_ended(self) -> bool:
        """See `Socket`."""
        try:
            return not self._raw.recv(1, socket.MSG_PEEK)
        except OSError as error:
            return not isinstance(error, BlockingIOError)

    def start_tls(self, received: bytes) -> None:
        """See `Socket`."""
        assert self._context is not None
        self._tls = TlsStream(self._context)
        self._receive(received)

    def close(self) -> None:
        """See `Socket`."""
        self.receiver = _NOBODY
        if self._transport.is_closing():
            return
        if self._tls is not None and not self.problem:
            self._transport.write(self._tls.finish())
        self._transport.close()
        if self._transport.get_write_buffer_size():
            asyncio.get_running_loop().call_later(LINGER_S, self._abort_if_unsent)

    def _abort_if_unsent(self) -> None:
        if self._transport.get_write_buffer_size():
            self._transport.abort()

    # For asyncio ---

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(0)  # so `resume_writing` says that everything is sent
        self._on_made(self)
        if self.receiver is _NOBODY:  # whoever has asked for it has gone
            self.close()

    def get_buffer(self, _sizehint: int) -> memoryview:
        return _BUFFER

    def buffer_updated(self, nbytes: int) -> None:
        if self._tls is None:
            self.receiver.on_data(bytes(_BUFFER[:nbytes]))
        else:
            self._receive(bytes(_BUFFER[:nbytes]))

    def resume_writing(self) -> None:
        self.receiver.on_drained()

    def eof_received(self) -> bool:
        self._end()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        if isinstance(exc, OSError):  # a write has failed, and the client's DISCONNECT may still wait in the kernel
            with contextlib.suppress(OSError):
                while self.receiver is not _NOBODY and (data := self._raw.recv(len(_BUFFER))):
                    self._receive(data)
        self._end()

    def _receive(self, data: bytes) -> None:
        if self._has_ended:
            return
        tls = self._tls
        if tls is not None:
            try:
                data = tls.decrypt(data)
            except ssl.SSLError as error:
                data = b""
                self.problem = tls.describe(error)
            if (output := tls.take_output()) and not self._transport.is_closing():
                self._transport.write(output)
        if data:
            self.receiver.on_data(data)
        if self.problem or (tls is not None and tls.has_ended):
            self._end()

    def _end(self) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._transport.pause_reading()
            self.receiver.on_end()

"""Reads the first messages of a connection to the SQL port, up to its password.

In PostgreSQL's protocol, a client may first ask for TLS, in the clear. Its next message either has its options, such as
the user's name, or cancels the statement of another connection. The password is the user's secret key, so the port asks
for it only over TLS or on loopback.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable

from zbroker.base.listening import is_loopback
from zbroker.gateways.sql import wire
from zbroker.gateways.sql.sql_error import SqlError, State

_HEAD_BYTES = 8
"""The length and the code, with which each first message begins."""


class _Protocol(asyncio.StreamReaderProtocol):
    """Tells when the client has left, also while nobody reads."""

    def __init__(self, reader: asyncio.StreamReader, on_gone: Callable[[], None]) -> None:
        super().__init__(reader)
        self._on_gone = on_gone

    def eof_received(self) -> bool | None:
        self._on_gone()
        return super().eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        self._on_gone()
        super().connection_lost(error)


class Client:
    """A connection. Its methods raise `SqlError` for a client's mistake, and `OSError` or `EOFError` if it is lost.

    Attributes:
        reader, writer: exist once `open` has returned.
        on_gone: is called when the client has left.
    """

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def __init__(self, connection: socket.socket, host: str) -> None:
        self.host = host
        self.is_encrypted = False
        self.on_gone: Callable[[], None] = lambda: None
        self._socket = connection
        self._is_open = False

    async def open(self, tls: ssl.SSLContext | None) -> tuple[int, bytes]:
        """Agrees on encryption, and returns the code and the body of the message that follows."""
        loop = asyncio.get_running_loop()
        offers = {wire.TLS_REQUEST, wire.GSS_REQUEST}
        head = await self._read_head()
        while (code := int.from_bytes(head[4:])) in offers and int.from_bytes(head[:4]) == _HEAD_BYTES:
            offers.remove(code)
            self.is_encrypted = code == wire.TLS_REQUEST and tls is not None
            await loop.sock_sendall(self._socket, b"S" if self.is_encrypted else b"N")
            if self.is_encrypted:
                break
            head = await self._read_head()
        await self._open_streams(tls if self.is_encrypted else None)
        if self.is_encrypted:
            head = await self.reader.readexactly(_HEAD_BYTES)
        size = wire.body_size(head[:4], wire.LOGIN_BYTES_MAX)
        if size < 4:
            raise wire.violation("the first message has no version")
        return int.from_bytes(head[4:]), await self.reader.readexactly(size - 4)

    def read_options(self, version: int, body: bytes) -> dict[str, str]:
        """Returns the options in the first message. A client with a later version of 3 is told to use 3.0."""
        major, minor = divmod(version, 1 << 16)
        if major != 3:
            raise SqlError(State.NOT_SUPPORTED, f"found version {major}.{minor} of the protocol, expected 3.0")
        options = wire.parse_options(body)
        extensions = [name for name in options if name.startswith("_pq_.")]
        if minor or extensions:
            self.writer.write(wire.negotiation(extensions))
        if not options.get("user"):
            raise SqlError(State.LOGIN_REFUSED, "the client has sent no user name")
        return options

    async def read_password(self) -> str:
        """Asks for the password, unless it would cross the network unencrypted, and returns it."""
        if not self.is_encrypted and not is_loopback(self.host):
            raise SqlError(State.LOGIN_REFUSED, "the port takes passwords only over TLS; set sslmode=require")
        self.writer.write(wire.ASK_FOR_PASSWORD)
        if await self.reader.readexactly(1) != wire.PASSWORD:
            raise wire.violation("the client has sent no password")
        size = wire.body_size(await self.reader.readexactly(4), wire.LOGIN_BYTES_MAX)
        return wire.Fields(await self.reader.readexactly(size)).text()

    def refuse(self, error: SqlError) -> None:
        """Tells the client why the connection ends, if it has come far enough to be told."""
        if self._is_open:
            self.writer.write(wire.error(error, is_fatal=True))

    def close(self) -> None:
        """Closes the connection. What the system has not taken is dropped, since a client may never read it."""
        if not self._is_open:
            self._socket.close()
        elif self.writer.transport.get_write_buffer_size():
            self.writer.transport.abort()
        else:
            self.writer.close()

    async def _read_head(self) -> bytes:
        """Reads no byte too many, so nothing that was sent before the TLS handshake can count as encrypted."""
        head = b""
        while len(head) < _HEAD_BYTES:
            more = await asyncio.get_running_loop().sock_recv(self._socket, _HEAD_BYTES - len(head))
            if not more:
                raise EOFError
            head += more
        return head

    async def _open_streams(self, tls: ssl.SSLContext | None) -> None:
        loop = asyncio.get_running_loop()
        self.reader = asyncio.StreamReader()
        protocol = _Protocol(self.reader, lambda: self.on_gone())
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, self._socket, ssl=tls)
        self.writer = asyncio.StreamWriter(transport, protocol, self.reader, loop)
        self._is_open = True

"""One client's TCP connection: frames, the order of requests and responses, and limits.

A request begins when the one before it is answered, as in Kafka. Only Produce requests overlap: each sends its batches
before the next begins, and their responses leave in order. Memory is taken for bytes that have arrived, never for a
length that was only announced.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import Any, NamedTuple

from zbroker.base.system.sockets import has_peer_closed
from zbroker.gateways.kafka import wire
from zbroker.gateways.kafka.apis.cluster import sasl_authenticate
from zbroker.gateways.kafka.apis.table import API_VERSIONS, APIS, PRODUCE, offered
from zbroker.gateways.kafka.errors import VERSION_ADVICE, CloseConnection, Code
from zbroker.gateways.kafka.gateway import MEMORY_MAX, Gateway, Session
from zbroker.gateways.kafka.log import logger

PRODUCE_MAX, REQUEST_MAX, LOGIN_MAX = 100 << 20, 8 << 20, 4 << 10
"""Bytes of a Produce request, as in Kafka; of any other; and of any before the login."""
READ_AHEAD = 256 << 10
PIPELINE_MAX, PIPELINE_BYTES = 128, 8 << 20
"""Produce requests of one connection that may wait for their leaders."""
USER_PIPELINE_BYTES = 32 << 20
"""Once a user's waiting Produce requests have so many bytes, each of its connections may have only one.

So a user whose rate holds its requests up leaves memory to the other users.
"""
GREETING_TIMEOUT, IDLE_TIMEOUT = 30.0, 600.0
"""Seconds for the login, and without progress afterwards."""
EXPECTED_TIMEOUT = 3.0
TIME_SLICE = 0.002
"""Seconds after which a connection with more requests lets the others go first."""
SMALL_REQUEST = 1024
"""Bytes up to which a request is decoded at once, so that heartbeats do not queue behind large requests."""
CLIENT_ID_MAX = 200
ELEMENT_BYTES = 1000
"""About what one element of a request's arrays takes in memory while the request is handled."""

_HEADER = struct.Struct(">hhih")
_KEY_REFUSED = "its key is no longer accepted"
_TLS_HELLO = b"\x16\x03"


class _PendingProduce(NamedTuple):
    response: Callable[[], Awaitable[wire.Fields | None]]
    version: int
    correlation_id: int
    size: int


class Connection(asyncio.Protocol):
    """See the module. It is in `connections` until its last request is done.

    Attributes:
        memory: bytes of its requests and responses.
        active_at: when its last request was answered, monotonic.
    """

    def __init__(self, gateway: Gateway, connections: set[Connection], host: str) -> None:
        self.session = Session(gateway, host)
        self.memory = 0
        self.active_at = self._opened_at = self._slice_ends = monotonic()
        self._gateway, self._connections = gateway, connections
        self._transport: asyncio.Transport | None = None
        self._socket: socket.socket | None = None
        self._chunks: deque[memoryview] = deque()
        self._buffered = self._wanted = self._handling = self._pipeline_bytes = 0
        self._pipeline: deque[_PendingProduce] = deque()
        self._changed, self._has_produce = asyncio.Event(), asyncio.Event()
        self._has_ended = self._is_blocked = self._is_waiting = False
        self._task: asyncio.Task[None] | None = None

    def start(self, sock: socket.socket, tls: Any) -> None:
        """Serves an accepted socket."""
        self._connections.add(self)
        self._socket = sock
        self._task = asyncio.create_task(self._run(sock, tls))

    def close(self, reason: str = "", event: str = "closed") -> None:
        """Ends the connection at once, and logs the reason if there is one."""
        if self not in self._connections:
            return
        if reason:
            self.session.warn(event, f"connection closed: {reason}")
        self._connections.remove(self)
        self.session.abandon_share()
        self._gateway.memory -= self.memory
        self._chunks.clear()
        self._pipeline.clear()
        self._count_pipeline(-self._pipeline_bytes)
        if self._transport is not None:
            self._transport.abort()
        if self._task is not None:
            self._task.cancel()

    def on_tick(self, now: float) -> None:
        """Ends a connection that is of no more use."""
        login = self.session.login
        if login is None and now - self._opened_at > GREETING_TIMEOUT:
            self.close("" if self.active_at > self._opened_at else "it has not logged in")
        elif login is not None and login.error is not None:
            self.close(_KEY_REFUSED)
        elif self._has_ended if self._is_waiting else self._is_idle(now):
            self.close()

    def _is_idle(self, now: float) -> bool:
        share, timeout = self.session.share, EXPECTED_TIMEOUT if self.session.is_expected else IDLE_TIMEOUT
        return now - self.active_at > timeout and not (share and share.is_busy(now))

    # The transport ---

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        if self._chunks and len(self._chunks[-1]) + len(data) < 4096:  # a chunk costs more than a few bytes do
            self._chunks[-1] = memoryview(b"".join((self._chunks[-1], data)))
        else:
            self._chunks.append(memoryview(data))
        self._buffered += len(data)
        if self._buffered >= self._wanted:
            self._changed.set()
            if self._buffered >= READ_AHEAD and self._transport is not None:
                self._transport.pause_reading()
        self._count_memory()

    def connection_lost(self, _error: Exception | None) -> None:
        """What has arrived is still handled: a producer with acks=0 sends and closes."""
        self._transport, self._has_ended, self._is_blocked = None, True, False
        self._changed.set()
        if self._is_waiting and self.session.share is not None:  # a job that it got now would lose an attempt
            self.close()

    def pause_writing(self) -> None:
        self._is_blocked = True

    def resume_writing(self) -> None:
        self._is_blocked = False
        self._changed.set()
        self._count_memory()

    def _count_memory(self) -> None:
        if self in self._connections:
            unsent = 0 if self._transport is None else self._transport.get_write_buffer_size()
            before, self.memory = self.memory, self._buffered + self._handling + self._pipeline_bytes + unsent
            self._gateway.memory += self.memory - before
            if self._gateway.memory > MEMORY_MAX:
                max(self._connections, key=lambda other: other.memory).close("memory is short, and it holds the most")

    def _count_pipeline(self, size: int) -> None:
        self._pipeline_bytes += size
        if self.session.login is not None:
            self.session.login.producing += size

    async def _until(self, condition: Callable[[], object]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()
            self._slice_ends = monotonic() + TIME_SLICE

    async def _read(self, size: int) -> memoryview:
        if self._buffered < size:
            self._wanted = size
            if self._transport is not None:
                self._transport.resume_reading()
            await self._until(lambda: self._buffered >= size or self._has_ended)
            self._wanted = 0
            if self._buffered < size:
                await self._until(lambda: not self._pipeline)
                raise EOFError
        self._buffered -= size
        if size and len(first := self._chunks[0]) > size:
            self._chunks[0] = first[size:]
            return first[:size]
        pieces = []
        while size:
            chunk = self._chunks.popleft()
            if len(chunk) > size:
                self._chunks.appendleft(chunk[size:])
            pieces.append(chunk[:size])
            size -= len(pieces[-1])
        return pieces[0] if len(pieces) == 1 else memoryview(b"".join(pieces))

    async def _respond(self, api: str, version: int, correlation_id: int, fields: wire.Fields | None) -> None:
        if fields is not None:
            encode = partial(wire.encode_response, api, version, correlation_id, fields)
            data = await self._gateway.decoding.run(encode, is_long=True) if wire.is_long(fields) else encode()
            if self._transport is not None and not self._transport.is_closing():
                self._transport.write(memoryview(data))
        self.active_at = monotonic()

    # Requests ---

    async def _run(self, sock: socket.socket, tls: Any) -> None:
        try:
            await asyncio.get_running_loop().connect_accepted_socket(lambda: self, sock, ssl=tls)
        except ConnectionResetError:  # a client that connects to several brokers drops those that it does not need
            self.close()
            return
        except OSError as error:
            self.close(
                f"TLS has failed; check its security.protocol and the certificate that it trusts ({error!r})", "tls"
            )
            return
        await asyncio.gather(self._repeat(self._take_request), self._repeat(self._finish_produce))

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        try:
            while self in self._connections:
                await step()
                self._gateway.show_life()
                self._count_memory()
        except (EOFError, CloseConnection) as reason:
            self.close(str(reason))
        except Exception:
            logger.exception("Kafka gateway: a request of %s has met a bug", self.session.host)
            self.close()

    async def _take_request(self) -> None:
        if self._buffered and monotonic() > self._slice_ends:
            await asyncio.sleep(0)
            self._slice_ends = monotonic() + TIME_SLICE
        if not self._has_room():
            await self._until(self._has_room)
        start = await self._read(wire.INT32.size)
        size = wire.INT32.unpack(start)[0]
        if start[:2] == _TLS_HELLO:
            raise CloseConnection("it speaks TLS, and this gateway has no certificate")
        if self.session.sends_bare_token:
            await self._take_token(size)
            return
        _check_size(size, PRODUCE_MAX)
        key, version, correlation_id, id_size = _HEADER.unpack(await self._read(_HEADER.size))
        if key not in APIS:
            raise CloseConnection(f"it has sent a request with the API key {key}, which is not offered")
        if self.session.login is None and APIS[key].needs_login:
            raise CloseConnection("the cluster has keys; it has to log in with SASL and sasl.mechanism=PLAIN")
        _check_size(size, LOGIN_MAX if self.session.login is None else PRODUCE_MAX if key == PRODUCE else REQUEST_MAX)
        reader = wire.Reader(await self._read(size - _HEADER.size))
        if self.session.login is not None and self.session.login.error is not None:
            raise CloseConnection(_KEY_REFUSED)
        self.session.client_id = str(reader.take(max(0, id_size))[:CLIENT_ID_MAX], "utf-8", "replace")
        # librdkafka adds partitions on a timer of its own, also while it is stuck on its way to the group.
        stays_expected = self.session.is_expected and APIS[key].name == "AddPartitionsToTxn"
        self.session.version, self.session.is_expected, self._handling = version, False, size
        await self._handle(key, version, correlation_id, reader)
        self.session.is_expected |= stays_expected
        self._handling = 0
        if self.session.closing:
            raise CloseConnection(self.session.closing)

    async def _take_token(self, size: int) -> None:
        """Logs in as kafka-python 2.0 does. An empty frame means success, and a refusal can only be a hang-up."""
        if not 0 <= size <= LOGIN_MAX:
            raise CloseConnection(f"found a login of {size} bytes, expected at most {LOGIN_MAX}")
        self.session.sends_bare_token = False
        await sasl_authenticate(self.session, wire.Message(auth_bytes=bytes(await self._read(size))))
        if self.session.closing:
            raise CloseConnection(self.session.closing)
        if self._transport is not None:
            self._transport.write(wire.INT32.pack(0))

    def _has_room(self) -> bool:
        is_full = len(self._pipeline) >= PIPELINE_MAX or self._pipeline_bytes >= PIPELINE_BYTES
        if self._pipeline and self._gateway.settings.key:
            is_full |= self.session.client.producing >= USER_PIPELINE_BYTES
        return not (self._is_blocked or is_full or (self._pipeline and self._gateway.is_short_of_memory))

    async def _handle(self, key: int, version: int, correlation_id: int, reader: wire.Reader) -> None:
        api = APIS[key]
        self._gateway.counts["requests_total"][api.name] += 1
        if key != PRODUCE:
            await self._until(lambda: not self._pipeline)
        if not api.min_version <= version <= api.max_version:
            await self._refuse_version(key, version, correlation_id)
            return
        decode = partial(_decode, f"{api.name}Request", version, reader.rest())
        turns = self._gateway.turns if key == PRODUCE else self._gateway.decoding
        try:
            few = partial(decode, wire.FEW_ELEMENTS)
            request, elements = few() if self._handling <= SMALL_REQUEST else await turns.run(few)
        except wire.TooManyElements:
            request, elements = await self._gateway.decoding.run(partial(decode, wire.ELEMENTS_MAX), is_long=True)
        self._handling += elements * ELEMENT_BYTES
        self._count_memory()
        if api.name == "EndTxn" and self._is_abandoned():
            # The client may have repeated it at another gateway, and it would now end the client's next transaction.
            raise EOFError
        self._is_waiting = api.name in ("Fetch", "ShareFetch", "JoinGroup", "SyncGroup")
        response = await api.handle(self.session, request)
        self._is_waiting = False
        if key == PRODUCE:
            self._pipeline.append(_PendingProduce(response, version, correlation_id, self._handling))
            self._count_pipeline(self._handling)
            self._has_produce.set()
        else:
            await self._respond(api.name, version, correlation_id, response)

    def _is_abandoned(self) -> bool:
        """Returns whether the client has closed the connection, even if the event loop has not read that far yet."""
        sock = self._socket
        return self._has_ended or (sock is not None and (sock.fileno() < 0 or has_peer_closed(sock)))

    async def _refuse_version(self, key: int, version: int, correlation_id: int) -> None:
        api, refusal = APIS[key], {"error_code": Code.UNSUPPORTED_VERSION}
        sentence = f"found version {version} of {api.name}, expected {api.min_version} to {api.max_version}"
        sentence += f"; {VERSION_ADVICE}"
        if key == API_VERSIONS:  # KIP-511: in the layout that every client can read
            await self._respond(api.name, 0, correlation_id, offered() | refusal)
        elif wire.has_error_code(f"{api.name}Response", version):
            self.session.warn("version", sentence)
            await self._respond(api.name, version, correlation_id, refusal)
        else:
            raise CloseConnection(sentence)

    async def _finish_produce(self) -> None:
        while not self._pipeline:
            self._has_produce.clear()
            await self._has_produce.wait()
        pending = self._pipeline[0]
        await self._respond("Produce", pending.version, pending.correlation_id, await pending.response())
        self._pipeline.popleft()
        self._count_pipeline(-pending.size)
        if not self._wanted:  # else the next request waits only for its bytes
            self._changed.set()


def _decode(name: str, version: int, data: memoryview, elements_max: int) -> tuple[Any, int]:
    """A request, and the number of its elements."""
    reader = wire.Reader(data, elements_max=elements_max)
    if wire.is_flexible(name, version):
        reader.skip_tags()
    return wire.codec(name, version).read(reader), reader.elements


def _check_size(size: int, limit: int) -> None:
    if size == -1 << 24:  # the beginning of ZeroMQ's greeting
        raise CloseConnection("this port is for Kafka's clients; give zbroker's own the address of the node")
    if not _HEADER.size <= size <= limit:
        raise CloseConnection(f"found a request of {size} bytes, expected {_HEADER.size} to {limit}")

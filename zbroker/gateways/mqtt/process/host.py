"""Gives the pure MQTT server its clock, sockets, requests and log, on an asyncio event loop.

The server itself does no I/O, so that the simulator can run it too. It asks a `Host` (see `interfaces`), and this
module has the real one. Password checks and name lookups would block the loop, so they run on other threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import ssl
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from zbroker.base import listening
from zbroker.base.dns import resolve_host
from zbroker.base.units import Address
from zbroker.client.admin.cluster import Cluster
from zbroker.client.admin.requests import admin_request
from zbroker.client.network.network_client import Body
from zbroker.client.runner import OnReply
from zbroker.gateways.mqtt.interfaces import Level, Socket
from zbroker.gateways.mqtt.process.sockets import OnMade, TcpSocket, address_of
from zbroker.protocol import messages
from zbroker.protocol.batch import Buffer
from zbroker.shared.security.passwords import is_password

CONNECT_TIMEOUT_S = 1.5
ACCEPTS_A_TURN = 32
ACCEPT_PAUSE_S = 0.5

logger = logging.getLogger("zbroker.mqtt")


class LoopHost:
    """See `Host`. `ended` gets the error with which the process is to end, or None."""

    def __init__(self, cluster: Cluster) -> None:
        self._loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[BaseException | None] = self._loop.create_future()
        self.clock = time.monotonic
        self._cluster = cluster
        self._hasher = ThreadPoolExecutor(1, "zbroker-mqtt-passwords")
        self._tasks: set[asyncio.Task[None]] = set()

    def wall_clock(self) -> int:
        """See `Host`."""
        return time.time_ns() // 1_000_000

    def call_later(self, seconds: float, action: Callable[[], object]) -> None:
        """See `Host`."""
        if seconds:
            self._loop.call_later(seconds, action)
        else:
            self._loop.call_soon(action)

    def new_token(self) -> str:
        """See `Host`."""
        return os.urandom(8).hex()

    def submit(self, message: messages.Request, body: Buffer | None, on_reply: OnReply) -> None:
        """See `Host`."""
        bodies: list[Body] = [None]
        sent = self._cluster.send(admin_request(message, body, bodies.append))
        sent.add_done_callback(lambda _: on_reply(sent.result(), bodies.pop()))

    def metadata_version(self) -> int:
        """See `Host`."""
        return self._cluster.version

    def check_password(self, password: bytes, password_hash: str, on_checked: Callable[[bool], None]) -> None:
        """See `Host`."""
        checked = self._loop.run_in_executor(self._hasher, is_password, password, password_hash)
        checked.add_done_callback(lambda _: on_checked(not checked.cancelled() and checked.result()))

    def resolve(self, name: str, on_resolved: Callable[[tuple[str, ...]], None]) -> None:
        """See `Host`. A name server may be silent for long, so nobody waits for the thread."""

        def look_up() -> None:
            addresses: tuple[str, ...] = ()
            with contextlib.suppress(OSError):
                addresses = resolve_host(name)
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(on_resolved, addresses)

        threading.Thread(target=look_up, name="zbroker-mqtt-resolver", daemon=True).start()

    def connect(self, address: Address, source: str, on_connected: Callable[[Socket | None], None]) -> None:
        """See `Host`."""
        self._spawn(self._connect(address, source, on_connected))

    def log(self, level: Level, event: str, sentence: str) -> None:
        """See `Host`."""
        logger.log(logging.INFO if level == "info" else logging.WARNING, "%s", sentence, extra={"event": event})

    def exit(self, error: BaseException | None) -> None:
        """See `Host`."""
        if not self.ended.done():
            self._hasher.shutdown(wait=False, cancel_futures=True)
            self.ended.set_result(error)

    def listen(self, listener: socket.socket, context: ssl.SSLContext | None, on_accepted: OnMade) -> None:
        """Accepts connections from now on. With a TLS context, the listener is the TLS port."""
        listener.setblocking(False)
        self._loop.add_reader(listener, self._accept, listener, context, on_accepted)

    def _accept(self, listener: socket.socket, context: ssl.SSLContext | None, on_accepted: OnMade) -> None:
        for _ in range(ACCEPTS_A_TURN):
            try:
                raw, peer = listener.accept()
            except (BlockingIOError, ConnectionError):
                return
            except OSError as error:
                self.log("warning", "mqtt_accept", f"the MQTT server cannot accept a connection: {error.strerror}")
                self._loop.remove_reader(listener)
                self._loop.call_later(ACCEPT_PAUSE_S, self.listen, listener, context, on_accepted)
                return
            self._spawn(self._adopt(raw, address_of(peer), context, on_accepted))

    async def _adopt(self, raw: socket.socket, peer: Address, context: ssl.SSLContext | None, on_made: OnMade) -> None:
        try:
            await self._loop.connect_accepted_socket(lambda: TcpSocket(raw, peer, context, on_made), raw)
        except OSError:  # the peer has gone already
            raw.close()

    async def _connect(self, address: Address, source: str, on_connected: Callable[[Socket | None], None]) -> None:
        with contextlib.ExitStack() as stack:
            try:
                raw = stack.enter_context(socket.socket(listening.family_of(address.host), socket.SOCK_STREAM))
                raw.setblocking(False)
                with contextlib.suppress(OSError):  # behind NAT, the node's address is not the machine's
                    raw.bind(listening.socket_address(source, 0))
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    await self._loop.sock_connect(raw, listening.socket_address(*address))
                await self._loop.create_connection(lambda: TcpSocket(raw, address, None, on_connected), sock=raw)
            except OSError:
                on_connected(None)
            else:
                stack.pop_all()

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

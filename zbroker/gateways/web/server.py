"""The process of `zbroker web`. It listens at once, so that pages can wait for a cluster that is still starting."""

from __future__ import annotations

import asyncio
import asyncio.constants
import socket
from collections.abc import Callable
from time import monotonic

from zbroker.base.listening import open_listener
from zbroker.base.system.descriptors import raise_descriptor_limit
from zbroker.client.cluster_wait import wait_for_cluster
from zbroker.errors import ZBrokerError
from zbroker.gateways.http.server import HttpServer, TlsFiles
from zbroker.gateways.web.app import WebApp, WebSettings
from zbroker.gateways.web.connection import WebConnection, drop_slowest_streams
from zbroker.gateways.web.file_budget import CONNECTIONS_MAX, FileBudget
from zbroker.gateways.web.refusals import refusal_log

SEND_BUFFER_BYTES = 256 << 10
"""The system would let the buffer of a client that does not read grow to megabytes."""
TICK_S = 1.0
TLS_CLOSE_S = 300.0
"""The time for a slow client to read what is buffered when its connection is closed. asyncio's default is 30 s."""


class _Server(HttpServer):
    """The server with its periodic work. `failure` is the error that has ended it."""

    def __init__(self, app: WebApp, tls: TlsFiles, on_ready: Callable[[], None]) -> None:
        super().__init__(app, tls, WebConnection)
        self.failure: ZBrokerError | None = None
        self._app = app
        self._on_ready = on_ready
        self._tick_at = 0.0

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        self._users = self._app.start()
        self._first_check = asyncio.create_task(self._check_keys())
        await super().startup(sockets)

    async def _check_keys(self) -> None:
        """Waits for the cluster, and ends the server if a key that it was given is wrong."""
        try:
            await wait_for_cluster("zbroker web", self._users.check_keys)
        except ZBrokerError as error:
            self.failure = error
            self.should_exit = True
        else:
            self._on_ready()

    async def on_tick(self, counter: int) -> bool:
        now = monotonic()
        if now >= self._tick_at:
            self._tick_at = now + TICK_S
            self._users.on_tick(now)
            self._app.writes.keys.expire(now)
            refusal_log.on_tick(now)
            connections = [made for made in self.server_state.connections if isinstance(made, WebConnection)]
            for connection in connections:
                connection.on_tick(TICK_S)  # time in which this process stood still is not the client's fault
            drop_slowest_streams(connections)
        return await super().on_tick(counter)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        self._first_check.cancel()
        self._app.streams.stopping.set()  # uvicorn would wait for them
        await super().shutdown(sockets)
        await self._users.close()


def serve(settings: WebSettings, tls: TlsFiles, on_ready: Callable[[], None]) -> None:
    """Serves until a signal ends it. `on_ready` is called when the cluster has answered for the first time.

    Raises:
        ConfigError: the address, the certificate or the anonymous user cannot be used.
        KeyRefused: the cluster refuses a key, or needs one.
    """
    budget = FileBudget(raise_descriptor_limit(4 * CONNECTIONS_MAX))
    WebConnection.budget = budget
    asyncio.constants.SSL_SHUTDOWN_TIMEOUT = TLS_CLOSE_S  # uvicorn has no setting for it
    server = _Server(WebApp(settings, budget), tls, on_ready)
    budget.count_connections = lambda: len(server.server_state.connections)
    with open_listener(settings.listen, "zbroker web") as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # finds devices that were switched off
        server.run([listener])
    if server.failure is not None:
        raise server.failure

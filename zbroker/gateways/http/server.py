"""The HTTP server of the console and of `zbroker web`: uvicorn's settings and TLS."""

from __future__ import annotations

import asyncio
import gc
import logging
import socket
import sys

import uvicorn
from starlette.types import ASGIApp, Receive

from zbroker.base.certificates import renewing_context
from zbroker.base.heap import HeapKeeper
from zbroker.gateways.http.connection import Connection

REQUEST_HEAD_BYTES_MAX = 256 << 10
"""The largest head of a request. A URL may have an offset for each of up to 4096 partitions."""
STOP_S = 3
SWITCH_INTERVAL_S = 0.001
"""How long the thread that decodes records may keep the event loop waiting."""

TlsFiles = tuple[str | None, str | None]
"""The files of the certificate and of its private key."""


class HttpServer(uvicorn.Server):
    """Serves an application until a signal ends it. The constructor raises `ConfigError` for a bad certificate."""

    def __init__(self, app: ASGIApp, tls: TlsFiles, connection: type[Connection] = Connection) -> None:
        config = uvicorn.Config(
            app,
            http=connection,
            ws="none",
            lifespan="off",
            log_config=None,
            log_level="error",
            access_log=False,
            server_header=False,
            proxy_headers=False,
            timeout_graceful_shutdown=STOP_S,
            h11_max_incomplete_event_size=REQUEST_HEAD_BYTES_MAX,
        )
        # Streams are cut off on purpose.
        logging.getLogger("uvicorn.error").addFilter(lambda line: "callable returned without" not in line.getMessage())
        config.load()
        config.ssl = renewing_context(tls[0] or "", tls[1] or "")
        super().__init__(config)
        self._heap = HeapKeeper()

    def run(self, sockets: list[socket.socket] | None = None) -> None:
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        gc.freeze()  # a collection holds every thread up, and most of it would be spent on the modules
        # The default loop of Windows stops listening for good if a client resets its connection before it is accepted.
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(self.serve(sockets))

    async def on_tick(self, counter: int) -> bool:
        self._heap.on_tick()
        return await super().on_tick(counter)


async def client_gone(receive: Receive) -> None:
    """Returns when a request's connection is closed."""
    while (await receive())["type"] != "http.disconnect":
        pass

"""Starts and stops a gateway, and accepts its connections: `run_gateway` is the body of `zbroker kafka`."""

from __future__ import annotations

import asyncio
import asyncio.sslproto
import contextlib
import gc
import os
import signal
import socket
import sys
from collections import Counter
from time import monotonic

from zbroker.base.certificates import renewing_context
from zbroker.base.heap import HeapKeeper
from zbroker.base.system.descriptors import raise_descriptor_limit
from zbroker.base.units import Address
from zbroker.errors import ZBrokerError
from zbroker.gateways.kafka.apis.table import load_schemas
from zbroker.gateways.kafka.client.cluster_client import ClusterClient
from zbroker.gateways.kafka.connection import Connection
from zbroker.gateways.kafka.gateway import Gateway
from zbroker.gateways.kafka.log import logger, warn
from zbroker.gateways.kafka.pacing import new_event_loop, paced
from zbroker.shared.kafka.metrics import registry
from zbroker.shared.kafka.settings import GatewaySettings
from zbroker.shared.security.keys import find_key

CONNECTIONS_MAX = 4096
TLS_BUFFER = 32 << 10
"""asyncio would take 256 KiB for each connection, before any login."""
TICK = 0.5
STOP_TIMEOUT = 0.5
SWITCH_INTERVAL = 0.001
"""Seconds that transcoding may keep the event loop waiting."""
GC_THRESHOLD = 50_000
"""Each record is a few objects for a moment. At Python's default, collections would take longer than transcoding."""


def run_gateway(
    settings: GatewaySettings, listener: socket.socket, timeout: float, http: Address | None = None
) -> None:
    """Serves Kafka's clients on a listening socket until SIGTERM or Ctrl-C, and its metrics at `http`.

    Raises:
        ZBrokerError: the key or the certificate is wrong, a schema is missing, or no node answered within `timeout`
            seconds. A node's own gateway waits for as long as it takes.
    """
    load_schemas()
    sys.setswitchinterval(SWITCH_INTERVAL)
    asyncio.sslproto.SSLProtocol.max_size = TLS_BUFFER
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
    if settings.node:
        os.set_blocking(1, False)
    with contextlib.suppress(asyncio.CancelledError), asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(_run(settings, listener, timeout, http))


async def _run(settings: GatewaySettings, listener: socket.socket, timeout: float, http: Address | None) -> None:
    server = _Server(Gateway(settings, ClusterClient(settings.servers, find_key(settings.key))))
    work = asyncio.gather(server.tick(), server.gateway.monitor.run(), server.serve(listener, timeout))
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(number, work.cancel)
    try:
        with contextlib.ExitStack() as stack:
            if http is not None:
                from zbroker.base.metrics_port import open_metrics_port

                stack.callback(open_metrics_port(http, registry(lambda: server.gateway.measured)).close)
            await work
    finally:
        await server.close()


class _Server:
    """The connections of one gateway."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self._tls = renewing_context(gateway.settings.tls_cert, gateway.settings.tls_key)
        self._connections: set[Connection] = set()
        self._connections_max = min(CONNECTIONS_MAX, raise_descriptor_limit(4 * CONNECTIONS_MAX) // 2)

    async def serve(self, listener: socket.socket, timeout: float) -> None:
        await self._wait_for_cluster(timeout)
        settings = self.gateway.settings
        protocol = ("SASL_" if settings.key else "") + ("SSL" if self._tls else "PLAINTEXT")
        logger.info(
            "Kafka gateway (process %d) is ready: bootstrap.servers=%s security.protocol=%s",
            os.getpid(), settings.advertised, protocol, extra={"event": "kafka_ready"},
        )  # fmt: skip
        listener.setblocking(False)
        while True:
            try:
                sock, (host, *_) = await asyncio.get_running_loop().sock_accept(listener)
                self._admit(sock, host)
                await asyncio.sleep(0)
            except OSError as error:
                warn("accept", f"a connection cannot be accepted: {error.strerror}")
                await asyncio.sleep(0.1)

    async def _wait_for_cluster(self, timeout: float) -> None:
        client = self.gateway.client
        while not client.metadata.nodes:
            try:
                await client.refresh(timeout)
            except ZBrokerError as error:
                if not (self.gateway.settings.node and error.retriable):
                    raise

    def _admit(self, sock: socket.socket, host: str) -> None:
        if self.gateway.monitor.is_cut_off:
            sock.close()
            return
        if len(self._connections) >= self._connections_max:
            ((busiest, count),) = Counter(connection.session.host for connection in self._connections).most_common(1)
            of_host = (connection for connection in self._connections if connection.session.host == busiest)
            idlest = sorted(of_host, key=lambda other: (other.session.login is not None, other.active_at))
            for victim in idlest[: 1 + count // 64]:  # in a flood, a search for each new connection would take too long
                victim.close(f"its host has {count} of the gateway's {self._connections_max} connections")
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        Connection(self.gateway, self._connections, host).start(sock, self._tls)

    async def tick(self) -> None:
        gateway = self.gateway
        heap = HeapKeeper()
        while gateway.client.error is None:
            gateway.show_life()
            now = monotonic()
            gateway.measure(len(self._connections))
            async for connection in paced(list(self._connections)):
                if gateway.monitor.is_cut_off:
                    connection.close()
                connection.on_tick(now)
            gateway.logins.on_tick({connection.session.login for connection in self._connections}, now)
            for client in (gateway.client, *gateway.logins.clients.values()):
                client.tails.on_tick(now)
            gateway.sequences.on_tick(now)
            gateway.read_aheads.on_tick(now)
            heap.on_tick()
            await asyncio.sleep(TICK)
        raise gateway.client.error

    async def close(self) -> None:
        for connection in list(self._connections):
            connection.close()
        await self.gateway.classic.close(STOP_TIMEOUT)
        for client in (self.gateway.client, *self.gateway.logins.clients.values()):
            client.close()

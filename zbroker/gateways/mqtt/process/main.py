"""Starts and stops the process, and reports to the node: `run_server` is the body of `zbroker mqtt serve`."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import signal
import socket
import time
from typing import Any

import msgspec

from zbroker.base.certificates import renewing_context
from zbroker.base.heap import HeapKeeper
from zbroker.base.system.descriptors import raise_descriptor_limit
from zbroker.client.admin.cluster import Cluster
from zbroker.client.part_names import MQTT_SERVER
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.process.host import LoopHost, logger
from zbroker.gateways.mqtt.server import Server
from zbroker.shared.mqtt.report import encode_report
from zbroker.shared.mqtt.settings import MqttSettings
from zbroker.shared.security.keys import find_key

REQUEST_TIMEOUT_S = 10.0
REPORT_S = 0.5
LOOK_S = 0.1
GC_THRESHOLD = 20_000
"""Each message is a few objects for a moment, which need no collection."""
OWN_DESCRIPTORS = 128


def run_server(settings: MqttSettings, listeners: list[socket.socket], tls_listeners: list[socket.socket]) -> None:
    """Serves on listening sockets until SIGTERM, or until a new server has to start. Raises `ZBrokerError`."""
    context = renewing_context(settings.tls_cert, settings.tls_key, rsa_key_exchange=settings.tls_rsa_key_exchange)
    key = find_key(settings.key)

    async def serve() -> BaseException | None:
        with contextlib.closing(Cluster(MQTT_SERVER, settings.servers, key, REQUEST_TIMEOUT_S)) as cluster:
            loop = asyncio.get_running_loop()
            host = LoopHost(cluster)
            loop.set_exception_handler(lambda _loop, facts: _on_exception(host, facts))
            server = Server(host, settings, limits_within(raise_descriptor_limit(1 << 15)))
            for listener in listeners:
                host.listen(listener, None, server.accept)
            for tls_listener in tls_listeners:
                host.listen(tls_listener, context, server.accept)
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
                loop.add_signal_handler(number, server.stop)
            await _report_until_end(server, host)
            server.close()
            return host.ended.result()

    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
    if (error := asyncio.run(serve())) is not None:
        raise error


def limits_within(descriptors: int) -> Limits:
    """Returns the limits for so many file descriptors. A relayed connection takes two."""
    limits = Limits()
    possible = (descriptors - OWN_DESCRIPTORS) // 2
    spare = min(limits.spare_connections, possible // 4)
    connections = min(limits.connections, (possible - spare) * 10 // 11)  # and a tenth for `reserve_of`
    return msgspec.structs.replace(limits, connections=connections, spare_connections=spare)


def _on_exception(host: LoopHost, facts: dict[str, Any]) -> None:
    """Ends the process after a bug, which may have left its memory wrong. One connection's bug ends only that."""
    error = facts.get("exception")
    logger.error("the MQTT server has an unexpected error: %s (%r)", facts["message"], error, extra={"event": "bug"})
    if error is not None and "protocol" not in facts:
        host.exit(error)


async def _report_until_end(server: Server, host: LoopHost) -> None:
    os.set_blocking(1, False)
    heap = HeapKeeper()
    report_at = 0.0
    was_serving = False
    while not host.ended.done():
        if host.clock() >= report_at or was_serving != (server.problem is None):
            report = server.report()
            report.counts["cpu_seconds_total"] = {"": time.process_time()}
            with contextlib.suppress(OSError):
                os.write(1, encode_report(report))
            report_at = host.clock() + REPORT_S
            was_serving = report.is_serving
            heap.on_tick()
        await asyncio.wait([host.ended], timeout=LOOK_S)

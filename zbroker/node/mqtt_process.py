"""Runs a node's MQTT server as a child process, and keeps what the server reports."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial

import msgspec

from zbroker._util.counts import exposition
from zbroker._util.tls import server_context
from zbroker.broker.interfaces import ReportEvent
from zbroker.mqtt_shared.report import METRIC_PREFIX, METRICS, counts_of, decode_report
from zbroker.mqtt_shared.settings import MqttSettings, open_listener
from zbroker.node.gateway_process import GatewayProcess

SAVE_TIMEOUT_S = 5.0
"""How long a node that stops still serves, so that its MQTT server can save its sessions and leave its group."""


class MqttProcess:
    """A node's MQTT server. The constructor raises `ConfigError` or `AddressInUse`."""

    def __init__(self, settings: MqttSettings, log_options: list[str], report: ReportEvent) -> None:
        server_context(settings.tls_cert, settings.tls_key)
        ports = {"--socket": settings.listen, "--tls-socket": settings.tls_listen}
        listens = {option: partial(open_listener, address) for option, address in ports.items() if address}

        def arguments(descriptors: Sequence[int]) -> list[str]:
            sockets = [f"{option}={descriptor}" for option, descriptor in zip(listens, descriptors, strict=True)]
            return ["mqtt", "serve", *log_options, "--for-node", msgspec.json.encode(settings).decode(), *sockets]

        self._addresses = " and ".join(map(str, settings.addresses))
        self._report = report
        self._was_serving = False
        self._stop_deadline: float | None = None
        self.gateway = GatewayProcess(
            "MQTT server", list(listens.values()), arguments, report, needs_port=True, decode=decode_report
        )

    def metrics(self) -> bytes:
        """Returns the latest metrics in Prometheus's format."""
        return exposition(METRIC_PREFIX, METRICS, counts_of(self.gateway.latest))

    def on_tick(self) -> None:
        """Logs when the server begins or ceases to accept clients."""
        latest = self.gateway.latest
        is_serving = latest is not None and latest.is_serving
        if is_serving != self._was_serving and self._stop_deadline is None:
            self._report("mqtt_serving" if is_serving else "mqtt_paused", listen=self._addresses)
        self._was_serving = is_serving

    def stop(self) -> bool:
        """Has the server stop in order. Returns whether that is done; call it again until it is."""
        if self._stop_deadline is None:
            self._stop_deadline = time.monotonic() + SAVE_TIMEOUT_S
            self.gateway.begin_stop()
        return self.gateway.has_ended or time.monotonic() >= self._stop_deadline

"""Runs a node's MQTT server as a child process, and keeps what the server reports."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial

import msgspec

from zbroker.base.counts import exposition
from zbroker.base.tls import server_context
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.core.metadata.health.mqtt_outage import MqttOutage
from zbroker.node.gateway_process import GatewayProcess
from zbroker.shared.mqtt.report import METRIC_PREFIX, METRICS, Crowding, Denial, Report, counts_of, decode_report
from zbroker.shared.mqtt.settings import MqttSettings, open_listener

SAVE_TIMEOUT_S = 5.0
"""How long a node that stops still serves, so that its MQTT server can save its sessions and leave its group."""


class MqttProcess:
    """A node's MQTT server. The constructor raises `ConfigError` or `AddressInUse`."""

    def __init__(self, settings: MqttSettings, log_options: list[str], report: ReportEvent) -> None:
        server_context(settings.tls_cert, settings.tls_key)
        options = ["--tls-socket" if one in settings.tls_addresses else "--socket" for one in settings.addresses]
        listens = [partial(open_listener, address) for address in settings.addresses]

        def arguments(descriptors: Sequence[int]) -> list[str]:
            sockets = [f"{option}={descriptor}" for option, descriptor in zip(options, descriptors, strict=True)]
            return ["mqtt", "serve", *log_options, "--for-node", msgspec.json.encode(settings).decode(), *sockets]

        self._addresses = " and ".join(map(str, settings.addresses))
        self._report = report
        self.outage: MqttOutage | None = None
        self._ticked_at = time.monotonic()
        self._was_serving = False
        self._stop_deadline: float | None = None
        self.gateway = GatewayProcess("MQTT server", listens, arguments, report, needs_port=True, decode=decode_report)

    def metrics(self) -> bytes:
        """Returns the latest metrics in Prometheus's format."""
        return exposition(METRIC_PREFIX, METRICS, counts_of(self.gateway.latest))

    @property
    def crowdings(self) -> tuple[Crowding, ...]:
        """The limits that the server has nearly reached."""
        return (self.gateway.latest or Report()).crowdings

    @property
    def denials(self) -> tuple[Denial, ...]:
        """The users that have lately sent forbidden messages."""
        return (self.gateway.latest or Report()).denials

    def on_tick(self, *, is_node_serving: bool) -> None:
        """Logs when the server begins or ceases to accept clients, and keeps `outage` up to date.

        Args:
            is_node_serving: while a node waits for its cluster, that is the finding, and the outage has not begun.
        """
        now = time.monotonic()
        latest = self.gateway.latest or Report(problem=self._failure())
        if latest.is_serving != self._was_serving and self._stop_deadline is None:
            self._report("mqtt_serving" if latest.is_serving else "mqtt_paused", listen=self._addresses)
        self._was_serving = latest.is_serving
        if latest.is_serving or not is_node_serving:
            self.outage = None
        else:
            self.outage = self.outage or MqttOutage()
            self.outage.extend(now - self._ticked_at, latest.problem, latest.command)
        self._ticked_at = now

    def _failure(self) -> str:
        problem = self.gateway.problem
        return problem and f"its MQTT server {problem}. See that node's log"

    def stop(self) -> bool:
        """Has the server stop in order. Returns whether that is done; call it again until it is."""
        if self._stop_deadline is None:
            self._stop_deadline = time.monotonic() + SAVE_TIMEOUT_S
            self.gateway.begin_stop()
        return self.gateway.has_ended or time.monotonic() >= self._stop_deadline

"""Starts, watches and stops a node's Kafka gateway, plain port and MQTT server, as far as its file has them.

Each runs in a child process. This module passes their failures on to the node's findings, and the metrics of the Kafka
gateway and the MQTT server on to its HTTP port.
"""

from __future__ import annotations

from typing import Any

from zbroker.base.counts import Counts
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.node.config import Config
from zbroker.node.gateway_process import GatewayProcess, kafka_gateway, plain_port
from zbroker.node.mqtt_process import MqttProcess
from zbroker.shared.kafka.metrics import exposition


class Gateways:
    """Starts a node's gateways. After a `ConfigError` or `AddressInUse` of the constructor, none runs."""

    def __init__(self, config: Config, log_options: list[str], report: ReportEvent) -> None:
        self._processes: list[GatewayProcess[Any]] = []
        self._kafka: GatewayProcess[Counts] | None = None
        self._mqtt: MqttProcess | None = None
        try:
            if config.kafka is not None:
                self._kafka = kafka_gateway(config.kafka, log_options, report)
                self._processes.append(self._kafka)
            if config.mqtt is not None:
                self._mqtt = MqttProcess(config.mqtt, log_options, report)
                self._processes.append(self._mqtt.gateway)
            if config.plain is not None:
                self._processes.append(plain_port(config.plain, config, log_options, report))
        except BaseException:
            self.close()
            raise

    def metrics(self) -> bytes:
        """Returns the gateways' latest metrics in Prometheus's format. For any thread."""
        kafka = b"" if self._kafka is None else exposition(self._kafka.latest)
        return kafka if self._mqtt is None else kafka + self._mqtt.metrics()

    def on_tick(self, facts: NodeFacts) -> None:
        """Brings the node's facts about its gateways up to date."""
        facts.failing_gateways = {one.title: one.problem for one in self._processes if one.problem}
        facts.gateway_certificates = {one.title: one.certificate_problem for one in self._processes}
        if self._mqtt is not None:
            self._mqtt.on_tick(is_node_serving=not facts.waiting_for)
            facts.mqtt_crowdings = self._mqtt.crowdings
            facts.mqtt_denials = self._mqtt.denials
            outage = facts.mqtt_outage = self._mqtt.outage
            if outage is not None and outage.is_finding:  # which names the failure too
                facts.failing_gateways.pop(self._mqtt.gateway.title, None)

    def stop(self) -> bool:
        """Stops what needs the node to stop in order. Returns whether that is done; call it again until it is."""
        return self._mqtt is None or self._mqtt.stop()

    def close(self) -> None:
        """Stops all gateways, and waits for that."""
        for process in self._processes:
            process.close()

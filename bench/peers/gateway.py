"""zbroker through its Kafka gateway, under the same clients as Kafka. It takes part only where it is named."""

from __future__ import annotations

import re
from pathlib import Path

import zbroker
from bench.peers.base import Deployment, Unsupported, retry
from bench.peers.kafka import Kafka
from bench.peers.zb import ZBrokerServers
from zbroker.errors import ConfigError
from zbroker.shared.kafka.settings import check_installed


class Gateway(Kafka):
    """The driver."""

    name = "gateway"
    title = "zbroker's gateway"

    def why_not(self) -> str | None:
        """It needs the extra, and Kafka's clients."""
        try:
            check_installed()
        except ConfigError as error:
            return str(error)
        return super().why_not()

    def version(self) -> str:
        """zbroker's, and the clients'."""
        return f"{zbroker.__version__}; clients {super().version()}"

    def start(self, folder: Path, deployment: Deployment, *, wait: bool = True) -> GatewayServers:
        """Nodes with a gateway each."""
        return GatewayServers(folder, deployment, wait)

    def footprint(self) -> dict[str, float]:
        """It is a part of zbroker."""
        raise Unsupported("the gateway is installed with zbroker")


class GatewayServers(ZBrokerServers):
    """Clients are given the gateways' addresses."""

    def __init__(self, folder: Path, deployment: Deployment, wait: bool) -> None:
        super().__init__(folder, deployment, wait, kafka={})
        if any(node.key for node in self._cluster.nodes.values()):
            raise Unsupported("Kafka's load generators do not log in")
        self.addresses = [node.kafka for node in self._cluster.nodes.values()]
        self.servers = ",".join(self.addresses)

    @property
    def gateway_pids(self) -> list[int]:
        """The gateways' processes."""
        ready = re.compile(r"\(process (\d+)\) is ready")
        return [int(retry(lambda node=node: ready.findall(node.said()))[-1]) for node in self._cluster.nodes.values()]

    @property
    def pids(self) -> list[int]:
        """The nodes and their gateways."""
        return super().pids + self.gateway_pids

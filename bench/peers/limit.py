"""The yardstick as one more system: the smallest pipeline, and the smallest relay, that the libraries allow."""

from __future__ import annotations

import sys
from pathlib import Path

from bench.harness.worker import ROOT
from bench.peers.base import FSYNC, Client, Deployment, Servers, load_command, wait_port
from bench.peers.load.relay import APPENDS
from zbroker.testing.nodes import free_ports

RELAY = load_command("relay", sys.executable)


class Limit:
    """The driver."""

    name = "limit"
    title = "the yardstick"
    by_topic: frozenset[str] = frozenset(FSYNC)
    clients = (
        Client("pipeline", load_command("limit", sys.executable), frozenset({"produce"}), python=True),
        Client("relay", RELAY, frozenset({"latency_produce", "latency_consume"}), python=True),
    )

    def why_not(self) -> str | None:
        """It is always there."""
        return None

    def version(self) -> str:
        """It has none."""
        return ""

    def start(self, folder: Path, deployment: Deployment, *, wait: bool = True) -> LimitServers:
        """The relay's nodes. The pipeline starts its broker itself."""
        return LimitServers(folder, deployment)

    def footprint(self) -> dict[str, float]:
        """Nothing."""
        return {}


class LimitServers(Servers):
    """The relay's nodes; the first one leads."""

    def __enter__(self) -> LimitServers:
        ports = [free_ports() for _ in range(self.deployment.nodes)]
        self.addresses = [f"127.0.0.1:{port}" for port in ports]
        self.servers = self.addresses[0]
        for number, address in enumerate(self.addresses):
            words = [f"nodes={','.join(self.addresses)}", f"address={address}", f"log={self.folder}/{number}"]
            self.serve([*RELAY, "follow" if number else "lead", *words], f"relay{number}", cwd=ROOT)
        for number, (port, process) in enumerate(zip(ports, self.processes, strict=True)):
            wait_port(port + (APPENDS if number else 0), lambda process=process: process.poll() is None)
        return self

    def create(self, topic: str, *, partitions: int = 1, topics: int = 1) -> None:
        """Nothing to make."""

    def delete(self, topic: str, *, topics: int = 1) -> None:
        """Nothing to remove."""

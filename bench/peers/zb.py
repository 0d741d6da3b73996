"""zbroker itself: nodes as processes, by the tools that it ships for tests."""

from __future__ import annotations

import atexit
import importlib.metadata
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import zbroker
from bench.harness import keys
from bench.harness.results import commit
from bench.harness.worker import ROOT
from bench.peers.base import FSYNC, Client, Deployment, Servers, load_command
from bench.peers.fleet import devices
from zbroker.testing.nodes import ClusterProcesses, wait_for

LOAD = load_command("zb", sys.executable)
ACTIONS = frozenset(
    {
        "live", "latency_produce", "latency_consume", "failover", "failover_read", "first", "help",
        "again", "crowd", "produce_topics", "transact", "produce_readings", "send_readings",
    }
)  # fmt: skip

PRODUCE = frozenset({"produce", "produce_producers", "produce_partitions", "produce_compressed"})


class ZBroker:
    """The driver."""

    name = "zbroker"
    title = "zbroker"
    root = ROOT
    env: Mapping[str, str] = {"PYTHONPATH": str(ROOT)}
    """The variables with which a Python process imports this zbroker."""
    by_topic: frozenset[str] = frozenset(FSYNC)
    clients: tuple[Client, ...] = (
        devices("zbroker"),
        Client("send", LOAD, ACTIONS | PRODUCE, python=True, args={"client": "send"}),
        Client("send_many", LOAD, PRODUCE | {"live", "produce_readings"}, python=True, args={"client": "send_many"}),
        Client(
            "AsyncProducer.send", LOAD, frozenset({"produce_async"}), python=True,
            args={"client": "AsyncProducer.send"},
        ),
        Client(
            "AsyncProducer.send_many", LOAD, frozenset({"produce_async"}), python=True,
            args={"client": "AsyncProducer.send_many"},
        ),
        Client("Consumer", LOAD, frozenset({"consume"}), python=True, args={"client": "Consumer"}),
        Client(
            "AsyncConsumer", LOAD, frozenset({"consume_async"}), python=True,
            args={"client": "AsyncConsumer"},
        ),
    )  # fmt: skip

    def why_not(self) -> str | None:
        """It is always there."""
        return None

    def version(self) -> str:
        """zbroker's, and the libraries' that carry it."""
        libraries = ("pyzmq", "msgspec", "crc32c")
        return f"{zbroker.__version__}; " + ", ".join(
            f"{name} {importlib.metadata.version(name)}" for name in libraries
        )

    def start(self, folder: Path, deployment: Deployment, *, wait: bool = True) -> ZBrokerServers:
        """Nodes with everything else at its default."""
        return ZBrokerServers(folder, deployment, wait, self.env)

    def footprint(self) -> dict[str, float]:
        """A fresh environment with the package in it; what an empty one has is not counted."""
        with tempfile.TemporaryDirectory() as folder:
            subprocess.run([sys.executable, "-m", "venv", folder], check=True)
            empty = _size(Path(folder))
            start = time.monotonic()
            subprocess.run([f"{folder}/bin/pip", "install", "-q", self.root], check=True, capture_output=True)
            took = time.monotonic() - start
            return {
                "install_mib": round((_size(Path(folder)) - empty) / (1 << 20), 1),
                "install_s": round(took, 1),
            }


class Checkout(ZBroker):
    """The nodes and clients of another checkout, on this Python and with these libraries and load generators."""

    name = "checkout"

    def __init__(self, root: Path) -> None:
        if not (root / "zbroker" / "__main__.py").exists():
            raise SystemExit(f"{root} is no checkout of zbroker")
        self.root = root
        self.title = f"zbroker in {root}"
        # With the whole checkout on the path, its `bench` would hide these load generators.
        packages = tempfile.mkdtemp(prefix="bench-checkout-")
        atexit.register(shutil.rmtree, packages, ignore_errors=True)
        Path(packages, "zbroker").symlink_to(root / "zbroker")
        self.env = {"PYTHONPATH": f"{packages}{os.pathsep}{ROOT}", "PYTHONSAFEPATH": "1"}
        self.clients = tuple(replace(client, env=self.env) for client in self.clients)

    def version(self) -> str:
        """Its commit."""
        return commit(self.root) or "changed files"


def _size(folder: Path) -> int:
    return sum(path.lstat().st_size for path in folder.rglob("*") if path.is_file())


class ZBrokerServers(Servers):
    """One node or several."""

    def __init__(
        self, folder: Path, deployment: Deployment, wait: bool, env: Mapping[str, str] = ZBroker.env, **options: Any
    ) -> None:
        super().__init__(folder, deployment)
        self._cluster = ClusterProcesses(folder, deployment.nodes, **options)
        self.servers = self._cluster.servers
        self.addresses = [node.servers for node in self._cluster.nodes.values()]
        self.plain_addresses = [node.plain for node in self._cluster.nodes.values()]
        self._wait = wait
        self._env = env

    def __enter__(self) -> ZBrokerServers:
        self.start_again()
        if self._wait:
            self._cluster.start()
            keys.become_user(self._cluster)
        return self

    def __exit__(self, *_: object) -> None:
        keys.become_admin()
        self._cluster.close()

    @property
    def pids(self) -> list[int]:
        """The nodes' processes."""
        return [node.pid for node in self._cluster.nodes.values()]

    @property
    def data(self) -> list[Path]:
        """The nodes' data folders."""
        return [node.data for node in self._cluster.nodes.values()]

    def create(self, topic: str, *, partitions: int = 1, topics: int = 1) -> None:
        """Made, led, and all replicas in sync."""
        names = [f"{topic}-{n}" for n in range(topics)] if topics > 1 else [topic]
        self._cluster.admin.create_topics(
            names, partitions=partitions, retention="forever", fsync=self.deployment.fsync
        )
        self._cluster.wait_until_healed()

    def delete(self, topic: str, *, topics: int = 1) -> None:
        """Gone."""
        for name in [f"{topic}-{n}" for n in range(topics)] if topics > 1 else [topic]:
            self._cluster.admin.delete_topic(name)

    def leader(self, topic: str) -> int:
        """Waits until the preferred replica leads, and returns its number. Any other leader is soon replaced."""
        preferred = self._cluster.admin.describe_topic(topic).partitions[0].replicas[0]
        wait_for(lambda: self._cluster.leader_of(topic) == preferred, 60, "the preferred leader")
        return list(self._cluster.nodes).index(preferred)

    def signal(self, node: int, number: int) -> None:
        """Sends a signal to a node's process."""
        list(self._cluster.nodes.values())[node].send_signal(number)

    def kill(self) -> None:
        """Ends every node as a crash would."""
        for node in self._cluster.nodes.values():
            node.kill()

    def start_again(self) -> None:
        """Starts every node on its data, and does not wait."""
        with patch.dict(os.environ, self._env):
            for node in self._cluster.nodes.values():
                node.spawn()

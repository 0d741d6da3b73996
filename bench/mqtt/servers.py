"""The MQTT servers that are measured. A peer is two systems: by default, and at its most durable."""

from __future__ import annotations

import getpass
import signal
import subprocess
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import psutil

from bench.peers.base import Client, Deployment, RunningServers, Servers, Unsupported, retry, wait_port
from bench.peers.fleet import PROGRAM
from bench.peers.installer import MOSQUITTO_PROGRAM
from bench.peers.nats import Nats, NatsServers
from bench.peers.zb import ZBroker
from zbroker.testing.nodes import ClusterProcesses, NodeProcess, free_ports

MOSQUITTO_DURABLE = ("max_queued_messages 0", "persistence true", "autosave_on_changes true", "autosave_interval 1")


class MqttServers(RunningServers, Protocol):
    """Running servers. `mqtt` has each node's address for MQTT clients, and `pids` has all processes."""

    mqtt: list[str]

    def mqtt_pid(self, node: int) -> int:
        """Returns the process that holds a node's MQTT connections."""

    def kill_active(self) -> None:
        """Kills all processes of the node that all messages pass through."""


class ZBrokerMqtt(Servers):
    """Nodes with their MQTT servers, and everything else at its default."""

    def __init__(self, folder: Path, deployment: Deployment) -> None:
        super().__init__(folder, deployment)
        self._cluster = ClusterProcesses(folder, deployment.nodes, mqtt={}, http=deployment.nodes > 1)
        self._nodes = list(self._cluster.nodes.values())
        self.mqtt = [node.mqtt for node in self._nodes]

    def __enter__(self) -> ZBrokerMqtt:
        try:
            self._cluster.start().start_mqtt().wait_until_healed()
        except BaseException:
            self._cluster.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._cluster.close()

    @property
    def pids(self) -> list[int]:
        """The nodes and their MQTT servers."""
        return [pid for number, node in enumerate(self._nodes) for pid in (node.pid, self.mqtt_pid(number))]

    def mqtt_pid(self, node: int) -> int:
        """Returns the pid of a node's MQTT server. Its other child packs segments."""
        children = psutil.Process(self._nodes[node].pid).children()
        (child,) = (child for child in children if "zbroker.node.disk.pack_process" not in child.cmdline())
        return int(child.pid)

    def kill_active(self) -> None:
        """Kills the active MQTT server and its node."""
        (active,) = retry(lambda: [node for node in self._nodes if _is_active(node)])
        child = psutil.Process(self.mqtt_pid(self._nodes.index(active)))
        active.freeze()  # so that neither notices the other's end
        child.kill()
        active.kill()


def _is_active(node: NodeProcess) -> bool:
    with urllib.request.urlopen(f"http://127.0.0.1:{node.http_port}/metrics", timeout=10) as page:
        lines = page.read().decode().splitlines()
    return any(line.startswith("zbroker_mqtt_active") and float(line.split()[-1]) for line in lines)


def _mosquitto_version() -> str:
    usage = subprocess.run([MOSQUITTO_PROGRAM, "-h"], capture_output=True, text=True, check=False).stdout
    return usage.split()[2]


def _mosquitto_missing() -> str | None:
    return None if MOSQUITTO_PROGRAM.exists() else "mosquitto is not installed here (bench/peers/install mosquitto)"


class Mosquitto(Servers):
    """One Mosquitto. With fsync `always`, it has no limit on its queues, and saves them at every change."""

    def __init__(self, folder: Path, deployment: Deployment) -> None:
        if deployment.nodes > 1:
            raise Unsupported("Mosquitto has no cluster")
        super().__init__(folder, deployment)
        self._port = free_ports(1)
        self.mqtt = [f"127.0.0.1:{self._port}"]

    def __enter__(self) -> Mosquitto:
        settings = [
            f"user {getpass.getuser()}",  # root would become the user mosquitto, who may not write here
            f"listener {self._port} 127.0.0.1",
            "allow_anonymous true",
            f"persistence_location {self.folder}/",
            *(MOSQUITTO_DURABLE if self.deployment.fsync == "always" else ()),
            "log_type error",
        ]
        config = self.folder / "mosquitto.conf"
        config.write_text("\n".join(settings) + "\n", encoding="utf-8")
        self.serve([MOSQUITTO_PROGRAM, "-c", config], "mosquitto")
        wait_port(self._port, lambda: self.processes[0].poll() is None)
        return self

    def mqtt_pid(self, node: int) -> int:
        """Returns the only process."""
        return self.pids[node]


class NatsMqtt(NatsServers):
    """NATS servers with an MQTT port each."""

    more_jetstream = ", limits { default_max_consumers: -1 }"  # or it refuses more than 1,000 subscriptions of QoS 1

    def __init__(self, folder: Path, deployment: Deployment) -> None:
        super().__init__(folder, deployment, wait=True)
        self._first_port = free_ports(deployment.nodes)
        self.mqtt = [f"127.0.0.1:{self._first_port + number}" for number in range(deployment.nodes)]

    def _config(self, number: int) -> Path:
        path = super()._config(number)
        with path.open("a", encoding="utf-8") as file:
            file.write(f'mqtt {{ listen: "{self.mqtt[number]}", stream_replicas: {self.deployment.nodes} }}\n')
        return path

    def __enter__(self) -> NatsMqtt:
        super().__enter__()
        for number, process in enumerate(self.processes):
            wait_port(self._first_port + number, lambda process=process: process.poll() is None)
        return self

    def mqtt_pid(self, node: int) -> int:
        """Returns the node's only process."""
        return self.pids[node]

    def kill_active(self) -> None:
        """Kills the leader of the stream that has the messages of QoS 1."""
        self.signal(self.leader("$MQTT_msgs"), signal.SIGKILL)


@dataclass(frozen=True)
class MqttSystem:
    """A kind of server with one choice of durability, as a `Session` needs it."""

    name: str
    title: str
    servers: Callable[[Path, Deployment], Servers]
    fsync: str
    version: Callable[[], str]
    why_not: Callable[[], str | None]
    clients = (Client("QoS 1", (str(PROGRAM),), frozenset({"mqtt"})),)

    def start(self, folder: Path, deployment: Deployment) -> Servers:
        """Returns a context manager that runs so many nodes."""
        return self.servers(folder, Deployment(deployment.nodes, self.fsync))


def _nats_version() -> str:
    return Nats().version().partition(";")[0]


SYSTEMS = {
    system.name: system
    for system in (
        MqttSystem("zbroker", "zbroker", ZBrokerMqtt, "always", ZBroker().version, ZBroker().why_not),
        MqttSystem("mosquitto", "Mosquitto", Mosquitto, "never", _mosquitto_version, _mosquitto_missing),
        MqttSystem(
            "mosquitto-durable", "Mosquitto, durable", Mosquitto, "always", _mosquitto_version, _mosquitto_missing
        ),
        MqttSystem("nats", "NATS", NatsMqtt, "never", _nats_version, Nats().why_not),
        MqttSystem("nats-durable", "NATS, durable", NatsMqtt, "always", _nats_version, Nats().why_not),
    )
}
"""zbroker is there once: its default is its most durable setting."""

"""The systems that do the usual jobs. A peer that can wait for its disk takes part with fsync and without."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.mqtt.servers import SYSTEMS as MQTT_SYSTEMS
from bench.mqtt.servers import MqttSystem, NatsMqtt
from bench.peers.base import Client, Deployment, Servers, System, load_command
from bench.peers.installer import python_of
from bench.peers.kafka import Kafka
from bench.peers.nats import Nats
from bench.peers.rabbitmq import RabbitMQ
from bench.peers.redis import Redis
from bench.peers.zb import ZBroker, ZBrokerServers

PAHO = Client("paho-mqtt", load_command("usual_mqtt", sys.executable), frozenset({"mqtt"}), python=True)
READS = frozenset({"read", "fetch"})
"""The actions that fsync does not affect, so that a peer does them only once."""


@dataclass(frozen=True)
class UsualSystem:
    """A system with one choice of durability, as a `Session` needs it."""

    name: str
    title: str
    driver: System | MqttSystem
    start: Callable[[Path, Deployment], Servers]
    fsync: str
    clients: tuple[Client, ...]


class Node(ZBrokerServers):
    """A node with its Kafka gateway and its MQTT server."""

    def __init__(self, folder: Path, deployment: Deployment, env: Mapping[str, str]) -> None:
        super().__init__(folder, deployment, True, env, kafka={}, mqtt={})
        (node,) = self._cluster.nodes.values()
        self.mqtt = [node.mqtt]
        self.args = {"gateway": node.kafka}

    def __enter__(self) -> Node:
        try:
            super().__enter__()
            self._cluster.start_mqtt()
        except BaseException:
            self._cluster.close()
            raise
        return self


def own(driver: ZBroker) -> UsualSystem:
    """Returns zbroker or another checkout, at its defaults."""
    actions = frozenset({"lone", "job", "send", "headers", "partition", "read", "own"})
    client = Client("zbroker", load_command("usual_zbroker", sys.executable), actions, python=True, env=driver.env)
    kafka = Client("confluent-kafka", load_command("usual_kafka", sys.executable), frozenset({"fetch"}), python=True)
    start = partial(Node, env=driver.env)
    return UsualSystem(driver.name, driver.title, driver, start, "always", (client, kafka, PAHO))


def peer(driver: System, library: str, actions: set[str], fsync: str) -> UsualSystem:
    """Returns a peer with its Python client, which knows these actions beside those that every peer has."""
    name, title = driver.name, f"{driver.title}, no fsync"
    known = frozenset({"lone", "send", "read", *actions})
    if fsync == "always":
        name, title = f"{driver.name}-fsync", f"{driver.title}, fsync"
        known -= READS
    client = Client(library, load_command(f"usual_{driver.name}", python_of(driver.name)), known, python=True)
    if driver.name == "nats":
        return UsualSystem(name, title, driver, NatsMqtt, fsync, (client, PAHO))
    return UsualSystem(name, title, driver, driver.start, fsync, (client,))


_BOTH = ("never", "always")
_MOSQUITTO = MQTT_SYSTEMS["mosquitto"]
PEERS = {
    system.name: system
    for system in (
        *(peer(Kafka(), "confluent-kafka", {"headers", "partition", "fetch"}, fsync) for fsync in _BOTH),
        *(peer(Nats(), "nats-py", {"job"}, fsync) for fsync in _BOTH),
        *(peer(Redis(), "redis-py", {"job"}, fsync) for fsync in _BOTH),
        peer(RabbitMQ(), "rstream", set(), "never"),
        UsualSystem("mosquitto", "Mosquitto, in memory", _MOSQUITTO, _MOSQUITTO.start, "never", (PAHO,)),
    )
}

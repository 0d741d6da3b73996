"""Starts each system on a `Network` with its default settings, and manages its topics. Never measures."""

from __future__ import annotations

import contextlib
import json
import shlex
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from bench.harness.worker import Worker
from bench.lan.network import CLIENTS, Network
from bench.lan.writer import REPLICAS
from bench.peers import kafka, nats
from bench.peers.base import AdminProcess, Deployment, Servers, retry
from bench.peers.installer import LOAD, python_of

START_MAX_S = 240


class Cluster(ABC):
    """One system's nodes, which run until the `with` block of `running` ends.

    A *replica set* is three neighbouring nodes. Its number is the index of its first node.
    """

    name: str
    port: int
    python: Path
    has_isr = True

    def __init__(self, network: Network, folder: Path) -> None:
        self.network = network
        self.folder = folder
        self.servers = ",".join(network.servers(self.port))

    @abstractmethod
    def configure(self, node: str) -> Sequence[object]:
        """Writes a node's files, and returns the command that starts the node."""

    @contextlib.contextmanager
    def running(self) -> Iterator[Cluster]:
        """Starts all nodes, and waits until they form a cluster."""
        with contextlib.ExitStack() as stack:
            processes = Servers(self.folder, Deployment(len(self.network.nodes), "default"))
            stack.push(processes.__exit__)
            for node in self.network.nodes:
                with self.network.inside(node):
                    # Linux shares the cores between sessions, so a busy node cannot starve another node.
                    processes.serve(self.configure(node), node, start_new_session=True)
            self.admin = stack.enter_context(self.client())
            retry(lambda: self.admin.ask("count_nodes") == len(self.network.nodes), START_MAX_S, 0.5)
            yield self

    def client(self, **args: Any) -> contextlib.closing[AdminProcess]:
        """Starts a process with the system's Python client: a writer with `topic` and `partitions`, else an admin."""
        with self.network.inside(CLIENTS):
            return contextlib.closing(AdminProcess(self.python, f"lan_{self.name}", servers=self.servers, **args))

    def create(self, topic: str, partitions: int, *, is_pinned: bool = False) -> None:
        """Creates a topic on all nodes or only on the first replica set, and waits until its replicas are in sync."""
        self.admin.ask("create", START_MAX_S, topic=topic, partitions=partitions, is_pinned=is_pinned)
        retry(lambda: self.is_in_place(topic, 0 if is_pinned else None), START_MAX_S)

    def is_in_place(self, topic: str, replica_set: int | None) -> bool:
        """Returns whether all partitions of a topic are in sync, on the given replica set if there is one."""
        allowed = set(self.network.nodes if replica_set is None else self.network.nodes[replica_set:][:REPLICAS])
        partitions = self.admin.ask("describe", topics=[topic]).values()
        return bool(partitions) and all(
            len(replicas) == len(in_sync) == REPLICAS and allowed.issuperset(replicas)
            for replicas, in_sync in partitions
        )

    @contextlib.contextmanager
    def mover(self, topic: str, partitions: int) -> Iterator[Callable[[], object]]:
        """Yields a function that starts to move a topic to the second replica set."""
        yield partial(self.admin.ask, "move", topic=topic, partitions=partitions, replica_set=1)


class ZBrokerCluster(Cluster):
    """Nodes without keys."""

    name = "zbroker"
    port = 5550
    python = Path(sys.executable)

    def configure(self, node: str) -> Sequence[object]:
        nodes = dict(zip(self.network.nodes, self.network.servers(self.port), strict=True))
        config = {"node": node, "data": node, "cluster": {"name": "lan", "open": True, "nodes": nodes}}
        path = self.folder / f"{node}.yaml"
        path.write_text(json.dumps(config), encoding="utf-8")
        return [self.python, "-m", "zbroker", "run", path]


class KafkaCluster(Cluster):
    """Brokers, of which the first three are also controllers. Like zbroker, they need two replicas for a write."""

    name = "kafka"
    port = 9092
    python = python_of("kafka")

    def configure(self, node: str) -> Sequence[object]:
        number = self.network.nodes.index(node) + 1
        host = self.network.addresses[node]
        voters = self.network.servers(9093)[:3]
        is_voter = number <= len(voters)
        settings = {
            "node.id": number,
            "process.roles": "broker" + ",controller" * is_voter,
            "listeners": f"PLAINTEXT://{host}:{self.port}" + f",CONTROLLER://{host}:9093" * is_voter,
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": ",".join(f"{id_}@{address}" for id_, address in enumerate(voters, 1)),
            "log.dirs": self.folder / node,
            "min.insync.replicas": 2,
            "initial.broker.registration.timeout.ms": START_MAX_S * 1000,
        }
        path = self.folder / f"{node}.properties"
        path.write_text("".join(f"{name}={value}\n" for name, value in settings.items()), encoding="utf-8")
        # The links limit the rate. The optimising compilers of nine JVMs would make the shared cores the limit.
        jvm = ("-Xmx1g", "-XX:TieredStopAtLevel=1")
        format_disk = kafka.java("kafka.tools.StorageTool", "format", "-t", kafka.CLUSTER_ID, "-c", path, jvm=jvm)
        serve = kafka.java("kafka.Kafka", path, jvm=jvm)
        return ["sh", "-c", f"{shlex.join(format_disk)} && exec {shlex.join(serve)}"]

    @contextlib.contextmanager
    def mover(self, topic: str, partitions: int) -> Iterator[Callable[[], object]]:
        command = kafka.java(str(LOAD / "KafkaMove.java"), self.servers, partitions)
        with self.network.inside(CLIENTS):
            worker = Worker(command, topic)
        with worker:
            worker.ready()
            yield lambda: worker.go().answer()


class NatsCluster(Cluster):
    """Servers with JetStream. Each has a tag for every replica set that it belongs to."""

    name = "nats"
    port = 4222
    python = python_of("nats")
    has_isr = False

    def configure(self, node: str) -> Sequence[object]:
        nodes = self.network.nodes
        host = self.network.addresses[node]
        routes = [f"nats-route://{address}" for address in self.network.servers(6222)]
        config = {
            "server_name": node,
            "listen": f"{host}:{self.port}",
            "server_tags": [f"set{(nodes.index(node) - place) % len(nodes)}" for place in range(REPLICAS)],
            "jetstream": {"store_dir": str(self.folder / node)},
            "cluster": {"name": "lan", "listen": f"{host}:6222", "routes": routes},
        }
        path = self.folder / f"{node}.conf"
        path.write_text(json.dumps(config, indent=1), encoding="utf-8")
        return [nats.BIN / "nats-server", "-c", path]


CLUSTERS: dict[str, type[Cluster]] = {"zbroker": ZBrokerCluster, "kafka": KafkaCluster, "nats": NatsCluster}

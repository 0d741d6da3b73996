"""Starts each system on a `Network` with its default settings, and manages its topics. Never measures."""

from __future__ import annotations

import contextlib
import json
import shlex
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from bench.harness.worker import BenchError, Worker
from bench.lan.network import CLIENTS, Network
from bench.lan.writer import REPLICAS
from bench.peers import kafka, nats
from bench.peers.base import AdminProcess, Deployment, Servers, retry
from bench.peers.installer import LOAD, python_of

START_MAX_S = 240
COMMAND_MAX_S = 180


class Cluster(ABC):
    """One system's nodes, which run until the `with` block of `running` ends.

    A *replica set* is three neighbouring nodes. Its number is the index of its first node.
    """

    name: str
    port: int
    python: Path
    has_isr = True

    def __init__(self, network: Network, folder: Path, late_nodes: int = 0) -> None:
        self.network = network
        self.folder = folder
        self.servers = ",".join(network.servers(self.port))
        self.founders = network.nodes[: len(network.nodes) - late_nodes]
        self._processes = Servers(folder, Deployment(len(network.nodes), "default"))
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    @abstractmethod
    def configure(self, node: str) -> Sequence[object]:
        """Writes a node's files, and returns the command that starts the node."""

    @contextlib.contextmanager
    def running(self) -> Iterator[Cluster]:
        """Starts the founders, and waits until they form a cluster. Fails afterwards if a node has ended by itself."""
        with contextlib.ExitStack() as stack:
            stack.push(self._processes.__exit__)
            self._spawn(self.founders)
            self.admin = stack.enter_context(self.client())
            self._wait_for_nodes()
            yield self
            if ended := [node for node, process in self._running.items() if process.poll() is not None]:
                raise BenchError(f"{', '.join(ended)} ended during the measurement; --logs keeps the nodes' logs")

    def start_late_nodes(self) -> None:
        """Starts the nodes that are no founders, and waits until they have joined."""
        self._spawn(self.network.nodes[len(self.founders) :])
        self._wait_for_nodes()

    def kill(self, node: str) -> None:
        """Ends a removed node's process, unless the node has stopped by itself."""
        process = self._running.pop(node)
        process.kill()
        process.wait()

    def _spawn(self, nodes: Sequence[str]) -> None:
        for node in nodes:
            with self.network.inside(node):
                # Linux shares the cores between sessions, so a busy node cannot starve another node.
                self._processes.serve(self.configure(node), node, start_new_session=True)
            self._running[node] = self._processes.processes[-1]

    def _wait_for_nodes(self) -> None:
        retry(lambda: self.admin.ask("count_nodes") == len(self._running), START_MAX_S, 0.5)

    def client(self, **args: Any) -> contextlib.closing[AdminProcess]:
        """Starts a process with the system's Python client: a writer with `topic` and `partitions`, else an admin."""
        return self._start_client(f"lan_{self.name}", **args)

    def _start_client(self, module: str, **args: Any) -> contextlib.closing[AdminProcess]:
        with self.network.inside(CLIENTS):
            return contextlib.closing(AdminProcess(self.python, module, servers=self.servers, **args))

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
    """Nodes without keys. The founders' files do not list the nodes that start later."""

    name = "zbroker"
    port = 5550
    python = Path(sys.executable)

    def configure(self, node: str) -> Sequence[object]:
        listed = self.founders if node in self.founders else self.network.nodes
        nodes = {name: f"{self.network.addresses[name]}:{self.port}" for name in listed}
        config = {"node": node, "data": node, "cluster": {"name": "lan", "open": True, "nodes": nodes}}
        path = self.folder / f"{node}.yaml"
        path.write_text(json.dumps(config), encoding="utf-8")
        return [self.python, "-m", "zbroker", "run", path]

    def readers(self, topic: str) -> contextlib.closing[AdminProcess]:
        """Starts a process with a group, a queue and a stream app on a topic."""
        return self._start_client("lan_readers", topic=topic, state_dir=self.folder / "app")

    def change(self, *words: str) -> None:
        """Runs `zbroker cluster WORDS --yes --wait` on the clients' machine, and fails unless the command succeeds."""
        name = "-".join(words)
        command = [self.python, "-m", "zbroker", "cluster", *words, "--yes", "--wait", "--servers", self.servers]
        with self.network.inside(CLIENTS):
            process = self._processes.spawn([*command, "--key", ""], name)
        self._processes.other.append(process)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(COMMAND_MAX_S)
        if process.returncode != 0:
            outcome = f"took over {COMMAND_MAX_S} s" if process.returncode is None else "failed"
            output = (self.folder / f"{name}.log").read_text(encoding="utf-8")
            raise BenchError(f"`zbroker cluster {' '.join(words)}` {outcome}: {output[-600:]}")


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

"""Runs real nodes as child processes, so that tests can start, kill, freeze and restart them.

One node is a `NodeProcess`, and a cluster is a `ClusterProcesses`. Tests may run in parallel, so `free_ports` reserves
its ports against other test processes. Tests should wait for conditions with `wait_for`, and never sleep. No node
outlives its test's process: each watches a pipe that this process holds, and stops when the pipe closes.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import socket
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zbroker.base.system import node_processes
from zbroker.base.system.locks import lock_range, unlock_range

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin

PORTS_A_NODE = 4
LOWEST_PORT, HIGHEST_PORT = 10_000, 30_000
"""Below the ephemeral range: a loopback port in it can be taken by anybody's own connecting socket."""

PORTS_FILE = Path(tempfile.gettempdir()) / "zbroker-test-ports.lock"
RESERVATIONS_MAX = 64
"""The most ranges of ports that a process keeps reserved. It then frees the oldest, whose nodes have long ended."""


def free_ports(count: int = PORTS_A_NODE, host: str = "127.0.0.1") -> int:
    """Finds `count` consecutive free ports, and returns the first.

    The ports are reserved for this process: other callers on this machine get different ports. The reservation ends
    when this process exits, or earlier if this process makes a very large number of later reservations.
    """
    for _ in range(1000):
        base = random.SystemRandom().randrange(LOWEST_PORT, HIGHEST_PORT - count)  # whatever a test has seeded
        if not _reservations.take(base, count):
            continue
        with contextlib.ExitStack() as stack:
            try:
                for port in range(base, base + count):
                    probe = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_STREAM))
                    probe.bind((host, port))
            except OSError:
                continue
            return base
    raise RuntimeError(f"no {count} consecutive free ports were found from {LOWEST_PORT} on")


class _Reservations:
    """The ports that processes of this machine have chosen, and may not have bound yet.

    A reservation is a lock on the bytes of `PORTS_FILE` at the ports' numbers. The system drops these locks when their
    process ends. They do not exclude the same process, so it also keeps a list of its own.
    """

    def __init__(self) -> None:
        self._file: int | None = None
        self._taken: deque[tuple[int, int]] = deque()

    def take(self, base: int, count: int) -> bool:
        """Reserves some ports for this process. Returns False if one of them is reserved already."""
        if any(base < other + length and other < base + count for other, length in self._taken):
            return False
        try:
            if self._file is None:
                self._file = os.open(PORTS_FILE, os.O_RDWR | os.O_CREAT, 0o666)
            while len(self._taken) >= RESERVATIONS_MAX:
                oldest, length = self._taken.popleft()
                unlock_range(self._file, oldest, length)
            lock_range(self._file, base, count)
        except BlockingIOError:
            return False
        except OSError:
            pass  # no locks here, or a file of somebody else's: the probe has to do
        self._taken.append((base, count))
        return True


_reservations = _Reservations()


def wait_for(condition: Callable[[], Any], timeout: float = 10.0, what: str = "") -> Any:
    """Calls `condition` until it returns a true value, and returns that value.

    Raises:
        TimeoutError: the condition did not become true within `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    pause = 0.001
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout} s for {what or condition}")
        time.sleep(pause)
        pause = min(pause * 1.5, 0.05)
    return result


def set_test_key(file: Path | None) -> None:
    """Writes a new cluster key, which this process and its children then use for test nodes and for clients.

    With None they use no key, whatever the shell has set.
    """
    from zbroker.shared.security.keys import cluster_key

    if file is not None:
        cluster_key(file).write()
    for name in ("ZBROKER_TEST_KEY", "ZBROKER_KEY"):
        if file is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = str(file.absolute())


def _with_mqtt_ports(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings of an MQTT server, with a free port for each address that they lack."""
    needed = ("listen", "tls_listen") if "tls_cert" in settings else ("listen",)
    return {name: f"127.0.0.1:{free_ports(1)}" for name in needed if name not in settings} | dict(settings)


class NodeProcess:
    """A node that runs in a separate process, on the loopback interface and with its own data folder.

    Attributes:
        name: the node's name.
        port: its base port.
        servers: the address for clients.
        kafka: the address for Kafka clients. Empty if the node has no gateway.
        plain: the address of the plain port. Empty if the node has none.
        mqtt: the address for MQTT clients. Empty if the node has no MQTT server.
        mqtt_tls: the address for MQTT clients with TLS. Empty if the server has no certificate.
        config: its configuration file.
        data: its data folder.
        log: the file that receives its standard error.
    """

    def __init__(
        self,
        folder: Path,
        *,
        port: int | None = None,
        topics: Mapping[str, Any] | None = None,
        limits: Mapping[str, Any] | None = None,
        http: bool = False,
        log_format: str = "human",
        name: str = "node1",
        cluster: Mapping[str, Any] | None = None,
        key: Path | str | None = None,
        kafka: Mapping[str, Any] | None = None,
        plain: bool = False,
        mqtt: Mapping[str, Any] | None = None,
        mqtt_routes: Mapping[str, str] | None = None,
    ) -> None:
        """Prepares a node without starting it.

        Args:
            topics: defaults for new topics, as in the configuration file.
            http: serve metrics and health on the first port after the four ports that the node uses.
            cluster: the `cluster:` section of the configuration. By default the node forms a cluster alone.
            key: the cluster's key file, or `""` for no key. Defaults to `ZBROKER_TEST_KEY`.
            kafka: the settings of a Kafka gateway, which gets a free port. Pass `{}` for the defaults.
            plain: run the plain port, on a free port.
            mqtt: the settings of an MQTT server, which gets a free port, and with `tls_cert` a second one. Pass `{}`
                for the defaults. Call `start_mqtt` once the node runs.
            mqtt_routes: the cluster's `mqtt_routes`.
        """
        folder = folder.absolute()  # the node would read a relative path as relative to its configuration file
        folder.mkdir(parents=True, exist_ok=True)
        self.name = name
        self.port = port if port is not None else free_ports(PORTS_A_NODE + 1)
        self.http_port = self.port + PORTS_A_NODE if http else None
        self.servers = f"127.0.0.1:{self.port}"
        self.config = folder / f"{name}.yaml"
        self.data = folder / "data"
        self.log = folder / f"{name}.log"
        self._log_format = log_format
        self._process: subprocess.Popen[bytes] | None = None
        self._log_begins = 0
        self._admin: Admin | None = None
        section = dict(cluster or {"name": "test", "nodes": {name: self.servers}})
        self.key = str(section.get("key", os.environ.get("ZBROKER_TEST_KEY", "") if key is None else key))
        if section.keys().isdisjoint(("key", "open")):
            section |= {"key": os.path.abspath(self.key)} if self.key else {"open": True}
        if topics:
            section["topics"] = dict(topics)
        if mqtt_routes:
            section["mqtt_routes"] = dict(mqtt_routes)
        config: dict[str, Any] = {"node": name, "data": str(self.data), "cluster": section}
        if self.http_port:
            config["http"] = f"127.0.0.1:{self.http_port}"
        if limits:
            config["limits"] = dict(limits)
        self.kafka = "" if kafka is None else kafka.get("listen") or f"127.0.0.1:{free_ports(1)}"
        if kafka is not None:
            config["kafka"] = {**kafka, "listen": self.kafka}
        self.plain = f"127.0.0.1:{free_ports(1)}" if plain else ""
        if plain:
            config["plain"] = self.plain
        self.mqtt = self.mqtt_tls = ""
        if mqtt is not None:
            config["mqtt"] = _with_mqtt_ports(mqtt)
            self.mqtt, self.mqtt_tls = config["mqtt"]["listen"], config["mqtt"].get("tls_listen", "")
        # JSON is YAML: no writer of YAML is needed for this.
        self.config.write_text(json.dumps(config, indent=1), encoding="utf-8")

    def start(self, timeout: float = 40.0) -> NodeProcess:
        """Starts the node and waits until it is ready. If it does not become ready, it is killed."""
        self.spawn()
        try:
            return self.wait_until_serving(timeout)
        except TimeoutError:
            self.kill()
            raise

    def spawn(self) -> NodeProcess:
        """Starts the process without waiting.

        Use this method if the node cannot become ready until other nodes have started.
        """
        assert not self.running, "the node runs already"
        if self._process is not None:
            self._ended()
        self._log_begins = self.log.stat().st_size if self.log.exists() else 0
        with self.log.open("ab") as log:
            self._process = node_processes.start_python(
                [
                    "-m", "zbroker", "run", str(self.config), "--stop-with-stdin",
                    "--log-format", self._log_format,
                ],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )  # fmt: skip
        return self

    def wait_until_serving(self, timeout: float = 40.0) -> NodeProcess:
        """Waits until the node logs that it is ready.

        Raises:
            RuntimeError: the node has exited. The error message contains its log.
            TimeoutError: the node was not ready within `timeout` seconds.
        """

        wait_for(self.serves, timeout, f"{self.name} to serve")
        return self

    def serves(self) -> bool:
        """Returns whether the node has logged that it is ready.

        Raises:
            RuntimeError: the node has exited. The error message contains its log.
        """
        if not self.running:
            raise RuntimeError(f"{self.name} ended: {self.said()}")
        return "is serving" in self.said()

    def start_mqtt(self, timeout: float = 40.0) -> NodeProcess:
        """Creates the missing topics of the MQTT server and of its routes, and waits until it accepts clients."""
        from zbroker.node import config
        from zbroker.shared.mqtt.routes import OWN_TOPICS, routed_topics

        routed = routed_topics(config.load(self.config).cluster.mqtt_routes)
        for topic in sorted({*routed, *OWN_TOPICS}):
            settings: Mapping[str, Any] = OWN_TOPICS.get(topic, {})
            self.admin.create_topics([topic], exist_ok=True, **settings)
        wait_for(self.serves_mqtt, timeout, f"{self.name} to accept MQTT clients")
        return self

    def serves_mqtt(self) -> bool:
        """Returns whether the node runs, and has last logged that its MQTT server accepts clients."""
        said = self.said()
        return self.running and said.rfind("MQTT server accepts clients") > said.rfind("MQTT server accepts no clients")

    def said(self) -> str:
        """Returns what the node has logged since it was last started."""
        with self.log.open("rb") as log:
            log.seek(self._log_begins)
            return log.read().decode(errors="replace")

    @property
    def pid(self) -> int:
        """The process id."""
        assert self._process is not None
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether the process is alive. A frozen process counts as alive."""
        return self._process is not None and self._process.poll() is None

    @property
    def admin(self) -> Admin:
        """An `Admin` client. It outlasts a restart of the node, and is closed by `close`."""
        from zbroker.client.admin.admin import Admin

        if self._admin is None or self._admin._closed_reason:
            self._admin = Admin(self.servers, key=self.key)
        return self._admin

    def send_signal(self, number: int) -> None:
        """Sends the process a signal."""
        assert self._process is not None
        self._process.send_signal(number)

    def freeze(self) -> None:
        """Suspends the process (SIGSTOP), like a machine that hangs. Its connections stay open but silent."""
        assert self._process is not None
        node_processes.freeze(self._process)

    def thaw(self) -> None:
        """Resumes a frozen process (SIGCONT)."""
        assert self._process is not None
        node_processes.thaw(self._process)

    def kill(self) -> None:
        """Kills the process (SIGKILL) to simulate a crash, even if it is frozen."""
        if self._process is not None:
            self._process.kill()
            self._ended()

    def stop(self, timeout: float = 20.0) -> int:
        """Stops the node gracefully, and returns its exit status."""
        assert self._process is not None
        node_processes.ask_to_stop(self._process)
        return self._ended(timeout)

    def close(self) -> None:
        """Kills the node, and closes the `admin` client."""
        if self._admin is not None:
            self._admin.close()
            self._admin = None
        self.kill()

    def _ended(self, timeout: float | None = None) -> int:
        assert self._process is not None
        assert self._process.stdin is not None
        status = self._process.wait(timeout)
        self._process.stdin.close()
        self._process = None
        return status


class ClusterProcesses:
    """A cluster whose nodes run in separate processes, on the loopback interface. A context manager.

    The nodes are named `node1`, `node2` and so on. Methods identify a node by its name.

    Attributes:
        nodes: each node's process, by name.
        servers: the addresses of all nodes for clients, separated by commas.
    """

    def __init__(
        self,
        folder: Path,
        nodes: int = 3,
        *,
        topics: Mapping[str, Any] | None = None,
        limits: Mapping[str, Any] | None = None,
        voters: Sequence[str] | None = None,
        racks: Mapping[str, str] | None = None,
        session_timeout: str | None = None,
        http: bool = False,
        log_format: str = "human",
        key: Path | str | None = None,
        kafka: Mapping[str, Any] | None = None,
        plain: bool = False,
        mqtt: Mapping[str, Any] | None = None,
        mqtt_routes: Mapping[str, str] | None = None,
    ) -> None:
        """Prepares a cluster without starting it.

        Args:
            folder: the parent folder. Each node gets a subfolder for its configuration, data and log.
            nodes: the number of nodes.
            topics: defaults for new topics, as in the configuration file.
            limits: the `limits:` section of the configuration.
            voters: the names of the voters, as in the configuration file.
            racks: the rack of each node, by node name.
            session_timeout: the cluster's `session_timeout`, as in the configuration file.
            http: serve metrics and health on the first port after the four ports that each node uses.
            key: the cluster's key file, as for `NodeProcess`.
            kafka: the settings of a Kafka gateway, as for `NodeProcess`.
            plain: run the plain port on each node.
            mqtt: the settings of each node's MQTT server, as for `NodeProcess`.
            mqtt_routes: the cluster's `mqtt_routes`.
        """
        base = free_ports((PORTS_A_NODE + 1) * nodes)
        ports = {f"node{number + 1}": base + (PORTS_A_NODE + 1) * number for number in range(nodes)}
        cluster: dict[str, Any] = {
            "name": "test",
            "nodes": {
                name: {
                    "address": f"127.0.0.1:{port}",
                    **({"rack": racks[name]} if racks and name in racks else {}),
                }
                for name, port in ports.items()
            },
        }
        if voters is not None:
            cluster["voters"] = list(voters)
        if session_timeout is not None:
            cluster["session_timeout"] = session_timeout
        self.nodes = {
            name: NodeProcess(
                folder / name, port=port, topics=topics, limits=limits, http=http, log_format=log_format,
                name=name, cluster=cluster, key=key, kafka=kafka, plain=plain, mqtt=mqtt, mqtt_routes=mqtt_routes,
            )
            for name, port in ports.items()
        }  # fmt: skip
        self.servers = ",".join(node.servers for node in self.nodes.values())
        self._admin: Admin | None = None

    def __enter__(self) -> ClusterProcesses:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self, timeout: float = 40.0) -> ClusterProcesses:
        """Starts all stopped nodes, and waits until they are ready. If a node fails to start, all nodes are killed."""
        try:
            for node in self.nodes.values():
                if not node.running:
                    node.spawn()
            wait_for(self._all_serve, timeout, "all nodes to serve")
        except BaseException:
            self.close()
            raise
        return self

    def start_mqtt(self, timeout: float = 40.0) -> ClusterProcesses:
        """Creates the MQTT server's missing topics, and waits until all running nodes accept MQTT clients."""
        for node in self.nodes.values():
            if node.running:
                node.start_mqtt(timeout)
        return self

    def _all_serve(self) -> bool:
        serving = [node.serves() for node in self.nodes.values()]  # each is asked: one may have ended
        return all(serving)

    def kill(self, name: str) -> None:
        """Kills a node to simulate a crash."""
        self.nodes[name].kill()

    def stop(self, name: str, timeout: float = 40.0) -> int:
        """Stops a node gracefully, and returns its exit status."""
        return self.nodes[name].stop(timeout)

    def restart(self, name: str, timeout: float = 40.0) -> None:
        """Kills a node if it is running, starts it again with its data, and waits until it is ready."""
        self.nodes[name].kill()
        self.nodes[name].start(timeout)

    def freeze(self, name: str) -> None:
        """Suspends a node's process, like a machine that hangs."""
        self.nodes[name].freeze()

    def thaw(self, name: str) -> None:
        """Resumes a frozen node."""
        self.nodes[name].thaw()

    @property
    def admin(self) -> Admin:
        """An `Admin` client that is closed together with the cluster."""
        from zbroker.client.admin.admin import Admin

        if self._admin is None:
            self._admin = Admin(self.servers, key=next(iter(self.nodes.values())).key)
        return self._admin

    def leader_of(self, topic: str, partition: int = 0) -> str | None:
        """Returns the name of a partition's leader, or None if it has no leader."""
        return self.admin.describe_topic(topic).partitions[partition].leader

    def controller(self) -> str | None:
        """Returns the name of the controller, or None if there is no controller."""
        return self.admin.cluster().controller

    def wait_until_healed(self, timeout: float = 40.0) -> None:
        """Waits until every node is up, and every partition has a leader and all of its replicas in sync.

        Raises:
            TimeoutError: the cluster did not recover in time; the message says what is still wrong.
        """
        wrong: list[str] = ["nothing was found out yet"]

        def healed() -> bool:
            wrong[:] = self._what_is_wrong()
            return not wrong

        try:
            wait_for(healed, timeout, "the cluster to heal")
        except TimeoutError as error:
            raise TimeoutError(f"{error}: {'; '.join(wrong)}") from None

    def _what_is_wrong(self) -> list[str]:
        from zbroker.errors import ZBrokerError

        try:
            found = self.admin.cluster()
        except ZBrokerError as error:
            return [str(error)]
        wrong = [] if found.controller else ["there is no controller"]
        up = {node.name for node in found.nodes if node.alive and node.uptime is not None}
        wrong += [f"{name} is not up" for name in self.nodes if name not in up]
        wrong += [
            f"{part.topic}/{part.partition} is led by {part.leader} and lacks {part.missing}"
            for part in found.unhealthy
            if part.leader is None or part.missing
        ]
        return wrong

    def close(self) -> None:
        """Kills all nodes, and closes the `admin` client."""
        if self._admin is not None:
            self._admin.close()
            self._admin = None
        for node in self.nodes.values():
            node.close()


@contextlib.contextmanager
def running_node(
    folder: Path,
    *,
    port: int | None = None,
    topics: Mapping[str, Any] | None = None,
    limits: Mapping[str, Any] | None = None,
    http: bool = False,
    log_format: str = "human",
    name: str = "node1",
    cluster: Mapping[str, Any] | None = None,
    key: Path | str | None = None,
    kafka: Mapping[str, Any] | None = None,
    plain: bool = False,
    mqtt: Mapping[str, Any] | None = None,
    mqtt_routes: Mapping[str, str] | None = None,
) -> Iterator[NodeProcess]:
    """Runs a node during a `with` block, and kills it at the end. Takes the same arguments as `NodeProcess`."""
    node = NodeProcess(
        folder,
        port=port,
        topics=topics,
        limits=limits,
        http=http,
        log_format=log_format,
        name=name,
        cluster=cluster,
        key=key,
        kafka=kafka,
        plain=plain,
        mqtt=mqtt,
        mqtt_routes=mqtt_routes,
    )
    try:
        yield node.start()
    finally:
        node.close()

"""`zbroker run` and `zbroker dev`: a node in this process, or a cluster of child processes to try things out.

The parent of a cluster passes on what its children log, and never starts one again. It holds each child's standard
input open: when the parent is gone, however that came, the child's input closes and the child stops.

=========== ======================= ====================================================================
state       event                   then
=========== ======================= ====================================================================
starting    every child serves      running
starting    a child ends            stopping, with exit status 1
running     a child ends            running; a warning says how to start it again
any         one of `STOP_SIGNALS`   stopping: each child is asked to stop in order; exit status 0
stopping    every child has ended   done
stopping    a signal, or 40 s       the children that are left are killed; exit status 130 or 143, or 1
=========== ======================= ====================================================================
"""

from __future__ import annotations

import contextlib
import gc
import json
import logging
import os
import queue
import signal
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeVar

import click

from zbroker.base.signals import handling_signals, not_ignored
from zbroker.base.system.node_processes import (
    KILL_COMMAND,
    OWN_SESSION,
    ask_to_stop,
    start_python,
    terminate_self,
    watch_parent,
)
from zbroker.base.system.signals import STOP_SIGNALS
from zbroker.base.text import command_line, escape_text, set_variable
from zbroker.cli.help import epilog
from zbroker.cli.http_options import WEB_PORT
from zbroker.cli.parsing import LocalPath, WholeNumber
from zbroker.cli.terminal import print_error, print_info
from zbroker.errors import ConfigError
from zbroker.node import development
from zbroker.shared.placement.machines import SEVERAL_NODES

if TYPE_CHECKING:
    from zbroker.node.config import Config
    from zbroker.shared.mqtt.routes import Route

F = TypeVar("F", bound=Callable[..., Any])

LogFormat = Literal["human", "json"]

DEV_PORT = 5550
PORT_STEP = 10
"""Distance between the base ports of two nodes of `zbroker dev`."""

STOP_TIMEOUT_S = 40
"""Seconds that children have to stop. This is longer than a node gives itself."""
WAIT_S = 0.2
"""The longest single wait. On Windows, Ctrl-C is handled only between two waits."""

DEV_KEY = "cluster.key"
FILE_HEADER = "# Written by `zbroker dev`, anew at each start.\n"
COLOURS = ("cyan", "green", "yellow", "magenta", "blue", "red")


def log_options(command: F) -> F:
    """Adds `--log-format` and `--log-level`."""
    log_format = click.option(
        "--log-format",
        type=click.Choice(["human", "json"]),
        default="human",
        show_default=True,
        help="Format of the node's log on standard error.",
    )
    log_level = click.option(
        "--log-level",
        type=click.Choice(["debug", "info", "warning", "error"]),
        default="info",
        show_default=True,
        help="The least severe level that is logged.",
    )
    return log_format(log_level(command))


@click.command(epilog=epilog("zbroker run configs/node1.yaml"))
@click.argument("config", type=click.Path(path_type=Path))
@log_options
@click.option("--stop-with-stdin", is_flag=True, hidden=True)
def run(config: Path, log_format: LogFormat, log_level: str, stop_with_stdin: bool) -> int:
    """Run a node.

    CONFIG is the node's YAML file; `zbroker config init` writes one. The node runs in the foreground, and logs when it
    is ready for clients. Ctrl-C or SIGTERM stops it gracefully, and a second signal stops it at once. SIGHUP reads
    `services:` again.
    """
    gc.set_threshold(0)  # while modules are loaded there is nothing to collect; the node sets its own thresholds
    from zbroker.node.config import load

    _write_stderr_by_thread()
    if stop_with_stdin:
        watch_parent(terminate_self)
    try:
        loaded = load(config)
    except ConfigError as error:
        if os.path.exists(config):
            raise
        advice = f"`zbroker config init` writes a file for one node. {SEVERAL_NODES}"
        raise ConfigError(f"{error}; {advice}", **error.details) from None
    return _run_node(loaded, log_format, log_level, config)


@click.command(
    epilog=epilog("zbroker dev", "zbroker dev --nodes 3", "zbroker dev --mqtt", "zbroker dev --data ./data --port 6550")
)
@click.option("--nodes", type=WholeNumber(1, 255), default=1, show_default=True, help="Number of nodes.")
@click.option(
    "--data",
    type=LocalPath(file_okay=False),
    help="Folder for data and configuration files, which are kept. Without it, they are deleted at the end.",
)
@click.option(
    "--port",
    type=WholeNumber(1, 65532),
    default=DEV_PORT,
    show_default=True,
    help="First of the four ports of the first node. Further nodes are at +10, +20, …",
)
@click.option("--keys", is_flag=True, help="Create a cluster key, and accept only clients with keys.")
@click.option(
    "--kafka",
    metavar="[PORT]",
    type=WholeNumber(1, 65000),
    is_flag=False,
    flag_value="9092",
    help="Also serve Kafka clients, on port 9092 or PORT, and create the topics that they use. Further nodes use the "
    "following ports.",
)
@click.option(
    "--mqtt",
    metavar="[PORT]",
    type=WholeNumber(1, 65000),
    is_flag=False,
    flag_value="1883",
    help="Also serve MQTT clients, on port 1883 or PORT, and create the server's topics. Further nodes use the "
    "following ports. The `mqtt_routes` of --services apply.",
)
@click.option(
    "--plain",
    metavar="PORT",
    type=WholeNumber(0, 65000),
    help="The plain port, for ZeroMQ clients in any language; 0 turns it off. Further nodes use the following ports. "
    "The default is 5595, or a free port if that is taken or --port is changed.",
)
@click.option(
    "--services",
    metavar="FILE",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Run the `services:` of this YAML file, with the topics and queues of the resources.yaml beside it or beside "
    "its folder `shared`. These nodes and their key stand in for those that the file names.",
)
@log_options
def dev(
    nodes: int,
    data: Path | None,
    port: int,
    keys: bool,
    kafka: int | None,
    mqtt: int | None,
    plain: int | None,
    services: Path | None,
    log_format: LogFormat,
    log_level: str,
) -> int:
    """Run a broker to try things out, until Ctrl-C.

    It needs no configuration, and listens on this machine only. With --nodes, it runs a cluster with a process for each
    node, and prints how to kill a node and how to start it again.
    """
    highest = port + PORT_STEP * (nodes - 1) + 3
    if highest > 65535:
        raise click.UsageError(f"--port {port}: {nodes} nodes need ports up to {highest}")
    for option, value, feature in (
        ("--kafka", kafka, "Kafka gateway"),
        ("--mqtt", mqtt, "MQTT server"),
        ("--services", services, "services"),
    ):
        if value is not None:
            development.check_feature(feature, f"leave out {option}")
    _write_stderr_by_thread()
    what = f"a broker on localhost:{port}" if nodes == 1 else f"a cluster of {nodes} nodes"
    with contextlib.ExitStack() as stack:
        if data is None:
            import tempfile

            temporary = tempfile.TemporaryDirectory(prefix="zbroker-dev-", ignore_cleanup_errors=True)
            data = Path(stack.enter_context(temporary))
            print_info(f"{what}, until Ctrl-C; its data will be deleted then")
        else:
            data = data if data.exists() else Path(os.path.expanduser(data))  # a shell leaves the ~ of --data=~/x
            print_info(f"{what}, until Ctrl-C; its data will stay in {data}")
        _note_web_port(nodes, port)
        if keys:
            _make_dev_key(data.absolute() / DEV_KEY, port)
        plain_ports = _plain_ports(nodes, port, kafka, plain, mqtt)
        if nodes == 1 and services is None and mqtt is None:
            return _run_node(_dev_config(data.absolute(), port, keys, kafka, plain_ports), log_format, log_level)
        routes = _mqtt_routes(services, has_server=mqtt is not None)
        write = partial(
            write_configs, data.absolute(), nodes, port, keys=keys, kafka=kafka, plain=plain_ports, mqtt=mqtt,
            mqtt_routes=routes or (),
        )  # fmt: skip
        files = write(services=services)
        children: list[int] = []
        if services is not None:
            _check_services(files)
        if services is not None or mqtt is not None:
            key = data.absolute() / DEV_KEY if keys else None
            _apply_resources(services, routes, files, write, port, key, [os.getpid()] if nodes == 1 else children)
        if nodes == 1:
            from zbroker.node.config import load

            return _run_node(load(files["node1"]), log_format, log_level, files["node1"])
        return _run_cluster(files, port, log_format, log_level, children)


def _mqtt_routes(services: Path | None, *, has_server: bool) -> tuple[Route, ...] | None:
    """Returns the routes in the services' file for the MQTT server, or None if there is no server."""
    from zbroker.node.config.mqtt import routes_in_file

    routes = () if services is None else routes_in_file(services)
    if routes and not has_server:
        print_error(f"{services} has mqtt_routes, but no MQTT server runs without --mqtt", "warning")
    return routes if has_server else None


def _plain_ports(nodes: int, port: int, kafka: int | None, chosen: int | None, mqtt: int | None = None) -> list[int]:
    """Returns each node's plain port. A port that was not asked for must not be in the way of anything."""
    from zbroker.base.plain_address import PLAIN_PORT, free_port

    if chosen is not None:
        return list(range(chosen, chosen + nodes)) if chosen else []
    reserved = set(range(port, port + PORT_STEP * nodes))
    for first in filter(None, (kafka, mqtt)):
        reserved.update(range(first, first + nodes))
    ports: list[int] = []
    for number in range(nodes):
        wanted = PLAIN_PORT + number if port == DEV_PORT else 0
        ports.append(free_port(wanted, {*reserved, *ports}))
    return ports


def exit_with_node() -> None:
    """Has a gateway end when its node has crashed. The next start needs the port, and there is nothing to save."""
    watch_parent(lambda: os._exit(1))


def _note_web_port(nodes: int, port: int) -> None:
    """Says if a node has the default port of `zbroker web`, where `curl` would get no sensible answer."""
    from zbroker.node.config.addresses import PORTS_PER_NODE

    index, offset = divmod(WEB_PORT - port, PORT_STEP)
    if 0 <= index < nodes and offset < PORTS_PER_NODE:
        print_info(
            f"node{index + 1} uses port {WEB_PORT}, the default of `zbroker web`; beside this cluster, run "
            f"`zbroker web --listen 127.0.0.1:{WEB_PORT - offset + PORT_STEP - 1}`"
        )


def _check_services(files: Mapping[str, Path]) -> None:
    from zbroker.cli.config_files.service_check import check_services
    from zbroker.node.config import load

    warnings = [warning for file in files.values() for warning in check_services(load(file))]
    for warning in dict.fromkeys(warnings):
        print_error(warning, "warning")


def _apply_resources(
    services: Path | None,
    mqtt_routes: Sequence[Route] | None,
    files: Mapping[str, Path],
    write: Callable[..., object],
    port: int,
    key: Path | None,
    pids: Sequence[int],
) -> None:
    """Has the wanted topics and queues applied. A new cluster gets its services only afterwards, by a reload.

    Args:
        mqtt_routes: None if there is no MQTT server.
        files: the nodes' files, which have the services.
        write: writes these files again.
        pids: the nodes' process ids, by the time that the cluster serves.
    """
    from zbroker.cli.config_files.dev_resources import apply_soon, find_resources

    if (wanted := find_resources(services, mqtt_routes)) is None:
        return
    # A node that starts without its services forgets their last scheduled runs.
    is_new = services is not None and not files["node1"].with_suffix("").exists()
    if is_new:
        write(services=None)

    def start_services() -> None:
        if is_new:
            write(services=services)
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGHUP)

    apply_soon(wanted, f"127.0.0.1:{port}", len(files), key, start_services)


def _write_stderr_by_thread() -> None:
    """Keeps a node going when nobody reads its log."""
    from zbroker.node.monitoring import stderr_writer

    stderr_writer.replace_stderr()


def _make_dev_key(file: Path, port: int) -> None:
    from zbroker.shared.security.keys import cluster_key

    if not file.exists():
        file.parent.mkdir(parents=True, exist_ok=True)
        cluster_key(file, servers=f"localhost:{port}").write()
    print_info(f"keys are on; to be the administrator in another shell, run `{set_variable('ZBROKER_KEY', str(file))}`")


def _dev_gateway(port: int) -> dict[str, Any]:
    return {"listen": f"127.0.0.1:{port}", "auto_create": 1}


def _dev_config(folder: Path, port: int, keys: bool, kafka: int | None, plain: Sequence[int]) -> Config:
    from zbroker.node.config import loads

    settings = {
        "node": "node1",
        "data": "node1",
        "cluster": {"name": "dev", "nodes": {"node1": f"127.0.0.1:{port}"}, **({"key": DEV_KEY} if keys else {})},
        **({"kafka": _dev_gateway(kafka)} if kafka else {}),
        **({"plain": f"127.0.0.1:{plain[0]}"} if plain else {}),
    }
    return loads(json.dumps(settings), folder / "dev.yaml")  # JSON is YAML


def _run_node(config: Config, log_format: LogFormat, log_level: str, file: Path | None = None) -> int:
    from zbroker.node.monitoring import event_log
    from zbroker.node.run import run_node

    if config.warning:
        event_log.configure(log_format, log_level)
        event_log.LOGGER.warning("%s", escape_text(config.warning), extra={"event": "config_warning"})
    return run_node(config, log_format=log_format, log_level=log_level, file=file)


# Clusters of child processes ----------------------------------------------------------------------


def _run_cluster(files: Mapping[str, Path], port: int, log_format: str, log_level: str, pids: list[int]) -> int:
    """Runs a cluster until a signal stops it, and returns the exit status. `pids` gets the nodes' process ids."""
    nodes = len(files)
    servers = ",".join(f"localhost:{port + PORT_STEP * number}" for number in range(nodes))
    with DevCluster(files, ChildLogs(log_format, log_level, list(files))) as cluster:
        for child in cluster.children.values():
            pids.append(child.process.pid)
            print_info(
                f"{child.node} is process {child.process.pid}; kill it with `{KILL_COMMAND} {child.process.pid}`, "
                f"start it again with `{command_line('run', files[child.node])}`"
            )
        return cluster.run(f"all {nodes} nodes serve, on {servers}")


def write_configs(
    folder: Path,
    nodes: int,
    port: int,
    *,
    keys: bool = False,
    kafka: int | None = None,
    services: Path | None = None,
    plain: Sequence[int] = (),
    mqtt: int | None = None,
    mqtt_routes: Sequence[Route] = (),
) -> dict[str, Path]:
    """Writes the YAML files of a cluster on this machine, and returns each node's file by the node's name.

    Raises:
        ConfigError: one of the files exists, and `zbroker dev` did not write it.
    """
    files = {f"node{number}": folder / f"node{number}.yaml" for number in range(1, nodes + 1)}
    addresses = [f"  {node}: 127.0.0.1:{port + PORT_STEP * number}" for number, node in enumerate(files)]
    cluster = ["name: dev", *[f"key: {DEV_KEY}"] * keys, "nodes:", *addresses]
    if mqtt_routes:
        cluster.append(f"mqtt_routes: {json.dumps(dict(mqtt_routes), ensure_ascii=False)}")
    _write_config(folder / "cluster.yaml", "\n".join([*cluster, ""]))
    for number, (node, file) in enumerate(files.items()):
        gateway = f"kafka: {json.dumps(_dev_gateway(kafka + number))}\n" if kafka else ""
        text = f"node: {node}\ndata: {node}\ncluster: cluster.yaml\n{gateway}"
        if plain:
            text += f"plain: 127.0.0.1:{plain[number]}\n"
        if mqtt:
            text += f"mqtt: 127.0.0.1:{mqtt + number}\n"
        if services is not None:
            path = str(services.absolute()).replace("$", "$$")
            text += f"dev_services: {json.dumps(path, ensure_ascii=False)}\n"
        _write_config(file, text)
    return files


def _write_config(file: Path, text: str) -> None:
    if file.exists() and not file.read_text(encoding="utf-8", errors="replace").startswith(FILE_HEADER):
        raise ConfigError(f"{file} exists, and `zbroker dev` did not write it; choose another folder")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(FILE_HEADER + text, encoding="utf-8")


class ChildServing(NamedTuple):
    """A child takes requests."""

    node: str


class ChildEnded(NamedTuple):
    """A child has ended. Its status is negative if a signal ended it."""

    node: str
    status: int

    def __str__(self) -> str:
        if self.status < 0:
            return f"{self.node} was ended by {signal.Signals(-self.status).name}"
        return f"{self.node} ended with status {self.status}"


class TimeIsUp:
    """The children have had `STOP_TIMEOUT_S` to stop."""


Event = ChildServing | ChildEnded | TimeIsUp | signal.Signals
Events = queue.SimpleQueue[Event]


class ChildLogs:
    """Writes the children's logs, which come as JSON, to standard error in the format that was asked for."""

    def __init__(self, log_format: str, log_level: str, nodes: list[str]) -> None:
        self._json = log_format == "json"
        self._level = getattr(logging, log_level.upper())
        self._lock = threading.Lock()
        width = max(map(len, nodes))
        self._labels = {
            node: click.style(f"{node.ljust(width)} |", fg=COLOURS[number % len(COLOURS)])
            for number, node in enumerate(nodes)
        }
        # A child says at level info that it serves, so that level is always asked for.
        self.child_level = log_level if log_level in ("debug", "info") else "info"

    def forward(self, node: str, line: bytes) -> str | None:
        """Writes a line if its level is high enough, and returns the event that it tells of."""
        text = line.decode("utf-8", "replace").rstrip("\r\n")
        try:
            facts = json.loads(text)
            level = logging.getLevelName(facts["level"].upper())
            event, message, when = facts["event"], facts["message"], facts["time"]
        except (ValueError, TypeError, KeyError, AttributeError):
            self._write(node, {"message": text}, escape_text(text))
            return None
        if not isinstance(level, int) or level >= self._level:
            moment = datetime.fromisoformat(when).astimezone().strftime("%H:%M:%S.%f")[:-3]
            self._write(node, facts, escape_text(f"{moment} {facts['level']:8} {message}"))
        return str(event)

    def _write(self, node: str, facts: Mapping[str, Any], text: str) -> None:
        shown = json.dumps({"node": node, **facts}) if self._json else None
        with self._lock:
            click.echo(shown or f"{self._labels[node]} {text}", err=True)


class ChildNode:
    """A node in a child process, and the thread that reads its log."""

    def __init__(self, node: str, file: Path, events: Events, logs: ChildLogs) -> None:
        self.node = node
        self.is_serving = False
        self.has_ended = False
        self._events, self._logs = events, logs
        # In a session of its own, the child gets no Ctrl-C: the parent gets it, and asks each child to stop once.
        self.process = start_python(
            [
                "-m", "zbroker", "run", str(file), "--stop-with-stdin",
                "--log-format", "json", "--log-level", logs.child_level,
            ],
            stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, **OWN_SESSION,
        )  # fmt: skip
        threading.Thread(target=self._read_log, name=f"log of {node}", daemon=True).start()

    def _read_log(self) -> None:
        assert self.process.stderr is not None
        for line in self.process.stderr:
            if self._logs.forward(self.node, line) == "serving":
                self._events.put(ChildServing(self.node))
        self._events.put(ChildEnded(self.node, self.process.wait()))


class DevCluster:
    """A cluster of child processes. None of them outlives the `with` block."""

    def __init__(self, files: Mapping[str, Path], logs: ChildLogs) -> None:
        self._files = files
        self._logs = logs
        self._events: Events = queue.SimpleQueue()
        self.children: dict[str, ChildNode] = {}
        self._signals = contextlib.ExitStack()

    def __enter__(self) -> DevCluster:
        self._signals.enter_context(
            handling_signals(not_ignored(STOP_SIGNALS), lambda number: self._events.put(signal.Signals(number)))
        )
        try:
            for node, file in self._files.items():
                self.children[node] = ChildNode(node, file, self._events, self._logs)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for child in self.children.values():
            child.process.kill()
            child.process.wait()
        self._signals.close()

    def run(self, serving: str) -> int:
        """Runs until a signal comes or a child fails to start, and returns the exit status.

        Args:
            serving: what to say once all children serve.
        """
        while (event := self._next_event()) not in STOP_SIGNALS:
            if isinstance(event, ChildServing):
                self.children[event.node].is_serving = True
                if all(child.is_serving for child in self.children.values()):
                    print_info(serving)
            elif isinstance(event, ChildEnded):
                self.children[event.node].has_ended = True
                again = f"start it again with `{command_line('run', self._files[event.node])}`"
                print_error(f"{event}; {again}", kind="warning")
                if not all(child.is_serving for child in self.children.values()):
                    print_error("a node did not start, so the others are stopped")
                    return self._stop() or 1
        return self._stop()

    def _next_event(self) -> Event:
        while True:
            with contextlib.suppress(queue.Empty):
                return self._events.get(timeout=WAIT_S)

    def _stop(self) -> int:
        """Asks all children to stop, and waits for that until a signal comes or the time is up."""
        for child in self.children.values():
            ask_to_stop(child.process)
        timer = threading.Timer(STOP_TIMEOUT_S, self._events.put, (TimeIsUp(),))
        timer.daemon = True
        timer.start()
        try:
            while not all(child.has_ended for child in self.children.values()):
                event = self._next_event()
                if isinstance(event, ChildEnded):
                    self.children[event.node].has_ended = True
                    if event.status:
                        print_error(str(event), kind="warning")
                elif isinstance(event, TimeIsUp):
                    return 1
                elif isinstance(event, signal.Signals):
                    return 128 + event
            return 0
        finally:
            timer.cancel()

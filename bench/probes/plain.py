"""The plain port's rates, memory and idle cost on one node with default settings, beside the targets.

    python -m bench plain [--devices 200] [--readers 1000] [--seconds 4] [--runs 3]

Each writer has a connection and a ticket, and waits for each reply. Records have 100 bytes and go to a topic with four
partitions, which must hold exactly the acknowledged records afterwards. Each reader has a connection, and keeps
fetching from a quiet topic. The node, the port and the clients share the machine. Figures are medians of the runs. The
status is 1 if a target is missed. It needs Linux.
"""

from __future__ import annotations

import argparse
import contextlib
import select
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from socket import create_connection
from typing import NamedTuple

import psutil
import zmq

from bench.probes.bridges import cpu_seconds
from bench.probes.web import peak_memory_mib, report
from zbroker import Admin
from zbroker.base.system.descriptors import raise_descriptor_limit
from zbroker.base.units import parse_address
from zbroker.testing.nodes import running_node, wait_for

PATIENCE_S = 30
WARM_UP_S = 1.0
BATCH_WRITERS = 8
SINGLE_RATE_MIN = 3000
BATCH_RATE_MIN = 50_000
MEMORY_MIB_MAX = 60
IDLE_CORES_MAX = 0.25


class Client:
    """Sends a first request, and then repeats a verb with the newest ticket or cursor."""

    def __init__(self, socket: zmq.Socket[bytes], first: list[bytes], verb: bytes, records: list[bytes]) -> None:
        self.socket = socket
        self.done = -1
        """How many requests after the first have succeeded."""
        self._request = first
        self._verb = verb
        self._records = records

    def send(self) -> None:
        self.socket.send_multipart(self._request)

    def receive(self) -> None:
        status, *rest = self.socket.recv_multipart()
        if status == b"ok":
            self.done += 1
            self._request = [self._verb, rest[0], *self._records]
        elif status != b"again":
            raise RuntimeError(f"the port answered {status!r}: {rest}")

    @property
    def has_reply(self) -> bool:
        return bool(self.socket.get(zmq.EVENTS) & zmq.POLLIN.value)


def drive(clients: Sequence[Client], seconds: float) -> None:
    """Keeps a request of each client open for so long, and waits for the last replies."""
    waiting = {client.socket.fileno(): client for client in clients}
    stop_at = time.monotonic() + seconds
    with select.epoll() as poller:  # ZeroMQ's poller visits every socket in each call
        for descriptor, client in waiting.items():
            poller.register(descriptor, select.EPOLLIN)
            client.send()
        ready = list(waiting)
        while True:
            for descriptor in ready:
                client = waiting[descriptor]
                while descriptor in waiting and client.has_reply:
                    client.receive()
                    if time.monotonic() < stop_at:
                        client.send()
                    else:
                        poller.unregister(descriptor)
                        del waiting[descriptor]
            if not waiting:
                return
            ready = [descriptor for descriptor, _ in poller.poll(PATIENCE_S)]
            if not ready:
                raise RuntimeError(f"{len(waiting)} requests got no reply")


class Figures(NamedTuple):
    requests_a_second: float
    cores: float


class Trial(NamedTuple):
    """A port, and for how long to measure it."""

    address: str
    pid: int
    seconds: float
    runs: int

    @contextlib.contextmanager
    def sockets(self, count: int) -> Iterator[list[zmq.Socket[bytes]]]:
        context = zmq.Context()
        context.set(zmq.MAX_SOCKETS, count + 1)
        try:
            sockets = [context.socket(zmq.REQ) for _ in range(count)]
            for socket in sockets:
                socket.connect(f"tcp://{self.address}")
            yield sockets
        finally:
            context.destroy(linger=0)

    def measure(self, clients: Sequence[Client]) -> Figures:
        drive(clients, WARM_UP_S)
        runs = [self._run(clients) for _ in range(self.runs)]
        return Figures(*map(statistics.median, zip(*runs, strict=True)))

    def _run(self, clients: Sequence[Client]) -> Figures:
        done_before = sum(client.done for client in clients)
        cpu_before = cpu_seconds(self.pid)
        began = time.monotonic()
        drive(clients, self.seconds)
        elapsed = time.monotonic() - began
        done = sum(client.done for client in clients) - done_before
        return Figures(done / elapsed, (cpu_seconds(self.pid) - cpu_before) / elapsed)


def measure_writers(trial: Trial, admin: Admin, writers: int, batch: int, target: int) -> bool:
    """Prints the rate, and returns whether the target is met."""
    topic = f"written-{batch}"
    admin.create_topic(topic, partitions=4)
    with trial.sockets(writers) as sockets:
        clients = [
            Client(socket, [b"ticket", topic.encode()], b"produce", [b"device-%d" % number, b"x" * 100] * batch)
            for number, socket in enumerate(sockets)
        ]
        figures = trial.measure(clients)
    acknowledged = batch * sum(client.done for client in clients)
    stored = sum(admin.offsets(topic).values())
    if stored != acknowledged:
        raise RuntimeError(f"{acknowledged} records were acknowledged, and {stored} are stored")
    rate = figures.requests_a_second * batch
    what = f"{writers} writers, {batch} in a request"
    verdict = "met" if rate >= target else "MISSED"
    print(f"{what:40} {rate:7.0f} /s     at least {target}: {verdict}; {figures.cores / rate * 1e6:.1f} µs a record")
    return rate >= target


def measure_readers(trial: Trial, admin: Admin, readers: int) -> bool:
    """Prints the port's share of a core, and returns whether the target is met."""
    admin.create_topic("quiet", partitions=4)
    with trial.sockets(readers) as sockets:
        figures = trial.measure([Client(socket, [b"consume", b"quiet"], b"fetch", []) for socket in sockets])
    return report(f"{readers} waiting readers", figures.cores, IDLE_CORES_MAX, "cores")


def port_process(node_pid: int) -> int | None:
    for child in psutil.Process(node_pid).children(recursive=True):
        if "plain" in child.cmdline():
            return child.pid
    return None


def main(argv: Sequence[str]) -> int:
    """Measures, and returns 1 if a target is missed."""
    parser = argparse.ArgumentParser(prog="python -m bench plain", description=__doc__)
    parser.add_argument("--devices", type=int, default=200)
    parser.add_argument("--readers", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=4)
    parser.add_argument("--runs", type=int, default=3)
    args = parser.parse_args(argv)
    raise_descriptor_limit(4 * max(args.devices, args.readers))
    with (
        tempfile.TemporaryDirectory() as folder,
        running_node(Path(folder), plain=True) as node,
        Admin(node.servers) as admin,
    ):
        create_connection(parse_address(node.plain)).close()  # the process starts for its first client
        pid = wait_for(lambda: port_process(node.pid), PATIENCE_S, "the plain port")
        trial = Trial(node.plain, pid, args.seconds, args.runs)
        verdicts = [
            measure_writers(trial, admin, args.devices, 1, SINGLE_RATE_MIN),
            measure_writers(trial, admin, BATCH_WRITERS, 100, BATCH_RATE_MIN),
            report("peak memory with the writers", peak_memory_mib(pid), MEMORY_MIB_MAX, "MiB"),
            measure_readers(trial, admin, args.readers),
        ]
        # libzmq's buffers for 1,000 connections alone exceed the target.
        print(f"{'peak memory with the readers':40} {peak_memory_mib(pid):7.4g} MiB")
    return int(not all(verdicts))

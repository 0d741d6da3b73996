"""What `zbroker web` spends on a POST and on many open pages, beside the targets.

    python -m bench web [--posts 2000] [--pages 500] [--rate 100] [--seconds 10] [--users 200]

A POST may take 1.5 times the CPU time of an empty route on the same server, plus that of a producer for one record. The
pages may take one core and 200 MiB, and every page has to get every record once. The node and the clients are not
counted. The status is 1 if a target is missed. It needs Linux and the extra `web`.

Users with their own keys post in turn to three nodes. For them, the server may take 1,024 files and 200 MiB.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import contextlib
import http.client
import importlib.util
import multiprocessing
import re
import resource
import socket
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import yaml

from bench.probes.bridges import cpu_seconds
from zbroker import Admin, AsyncProducer
from zbroker.base.system.descriptors import raise_descriptor_limit
from zbroker.base.units import Address
from zbroker.testing.nodes import ClusterProcesses, free_ports, running_node, set_test_key, wait_for
from zbroker.testing.web import WebProcess

VALUE = b'{"celsius": 181.5, "door": "closed", "program": 7, "n": %d}'
PATIENCE_S = 120
TURNS = 5
"""The servers take turns, so that a busy machine weighs on all alike."""
CORES_MAX = 1.0
MEMORY_MIB_MAX = 200
FILES_MAX = 1024


def serve_empty_route(port: int, *, with_c_extensions: bool) -> None:
    """Serves one route of Starlette that does nothing: on zbroker's server, or on httptools and uvloop."""
    import uvicorn
    from starlette.applications import Starlette
    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.routing import Route

    from zbroker.base.listening import open_listener
    from zbroker.gateways.http.server import HttpServer
    from zbroker.gateways.web.connection import WebConnection

    async def empty(request: Request) -> Response:
        await request.body()
        return Response(b"{}", media_type="application/json")

    app = Starlette(routes=[Route("/topics/{name}", empty, methods=["POST"])])
    if with_c_extensions:
        uvicorn.run(app, port=port, http="httptools", loop="uvloop", log_level="error", server_header=False)
    else:
        HttpServer(app, (None, None), WebConnection).run([open_listener(Address("127.0.0.1", port), "the benchmark")])


@contextlib.contextmanager
def empty_route(*, with_c_extensions: bool) -> Iterator[tuple[int, int]]:
    """Yields the port and the process id."""
    port = free_ports(1)
    options = {"with_c_extensions": with_c_extensions}
    process = multiprocessing.get_context("spawn").Process(target=serve_empty_route, args=[port], kwargs=options)
    process.start()

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        wait_for(is_listening, PATIENCE_S, "the empty route")
        yield port, process.pid
    finally:
        process.kill()
        process.join()


def post_cost(port: int, pid: int, count: int) -> float:
    """Returns a server's CPU time for each of some POSTs that wait for each other, in µs."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as connection:

        def post(times: int) -> None:
            for number in range(times):
                connection.request("POST", "/topics/posted?key=oven-1", VALUE % number)
                answer = connection.getresponse()
                body = answer.read()
                if answer.status != 200:
                    raise RuntimeError(body)

        post(20)
        before = cpu_seconds(pid)
        post(count)
        return (cpu_seconds(pid) - before) / count * 1e6


async def producer_cost(servers: str, count: int) -> float:
    """Returns this process's CPU time for each record that it sends and waits for, in µs."""
    async with AsyncProducer(servers, linger_ms=0) as producer:
        for _ in range(20):
            await producer.send_and_wait("posted", b"", b"oven-1")
        before = time.process_time()
        for number in range(count):
            await producer.send_and_wait("posted", VALUE % number, b"oven-1")
        return (time.process_time() - before) / count * 1e6


def measure_posts(web: WebProcess, servers: str, count: int) -> bool:
    """Prints the costs, and returns whether the target is met."""
    with contextlib.ExitStack() as stack:
        empty = stack.enter_context(empty_route(with_c_extensions=False))
        measures: dict[str, Callable[[int], float]] = {
            "a POST": lambda count: post_cost(web.port, web.process.pid, count),
            "an empty route": lambda count: post_cost(*empty, count),
            "the producer": lambda count: asyncio.run(producer_cost(servers, count)),
        }
        if all(map(importlib.util.find_spec, ("httptools", "uvloop"))):
            fast = stack.enter_context(empty_route(with_c_extensions=True))
            measures["an empty route on httptools and uvloop"] = lambda count: post_cost(*fast, count)
        turns = [{name: measure(count // TURNS) for name, measure in measures.items()} for _ in range(TURNS)]
    costs = {name: statistics.median(turn[name] for turn in turns) for name in measures}
    for name, cost in costs.items():
        print(f"{name:40} {cost:7.0f} µs")
    return report("a POST", costs["a POST"], 1.5 * costs["an empty route"] + costs["the producer"], "µs")


class _Page(asyncio.Protocol):
    """A client that keeps its stream, to be checked afterwards."""

    def __init__(self) -> None:
        self.received = bytearray()

    def connection_made(self, transport: asyncio.Transport) -> None:
        transport.write(b"GET /events?topic=followed HTTP/1.1\r\nHost: localhost\r\n\r\n")

    def data_received(self, data: bytes) -> None:
        self.received += data

    def numbers(self) -> list[int]:
        return sorted(map(int, re.findall(rb'"n":(\d+)', self.received)))


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            await asyncio.sleep(0.1)


async def measure_pages(web: WebProcess, servers: str, count: int, rate: int, seconds: float) -> bool:
    """Prints what the pages cost, and returns whether the targets are met."""
    loop = asyncio.get_running_loop()
    connections = [await loop.create_connection(_Page, "127.0.0.1", web.port) for _ in range(count)]
    pages = [page for _, page in connections]
    await wait_until(lambda: all(b"id: " in page.received for page in pages))
    records = int(rate * seconds)
    async with AsyncProducer(servers, linger_ms=0) as producer:
        await producer.send_and_wait("followed", b"connected")
        began = time.monotonic()
        before = cpu_seconds(web.process.pid)
        for number in range(records):
            await asyncio.sleep(began + number / rate - time.monotonic())
            await producer.send("followed", VALUE % number, b"oven-%d" % (number % 16))
    await wait_until(lambda: all(page.received.count(b'"n":') >= records for page in pages))
    cores = (cpu_seconds(web.process.pid) - before) / seconds
    memory_mib = peak_memory_mib(web.process.pid)
    for transport, _ in connections:
        transport.close()
    if any(page.numbers() != list(range(records)) for page in pages):
        raise RuntimeError("a page has missed a record, or got one twice")
    what = f"{count} pages, {rate} records a second"
    return all([report(what, cores, CORES_MAX, "cores"), report(what, memory_mib, MEMORY_MIB_MAX, "MiB")])


def measure_users(count: int) -> None:
    """Prints what many users cost, and exits with 1 if a target is missed. It lowers its process's limit for good."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        set_test_key(folder / "cluster.key")
        with contextlib.closing(ClusterProcesses(folder).start(PATIENCE_S)) as cluster:
            key_files = [folder / f"device{number}.key" for number in range(count)]
            with Admin(cluster.servers, PATIENCE_S) as admin:
                admin.create_topic("posted")
                for file in key_files:
                    admin.add_user(file.stem, file, write="posted")
            resource.setrlimit(resource.RLIMIT_NOFILE, (FILES_MAX, FILES_MAX))
            with WebProcess(folder, cluster.servers) as web:
                are_met = post_in_turn(web, key_files)
    raise SystemExit(0 if are_met else 1)


def post_in_turn(web: WebProcess, key_files: list[Path]) -> bool:
    """Posts twice as each user, on a kept connection for each, and returns whether the targets are met."""
    pid = web.process.pid
    devices = [(file, http.client.HTTPConnection("127.0.0.1", web.port, timeout=PATIENCE_S)) for file in key_files]
    files = 0
    before = cpu_seconds(pid)
    for number, (file, connection) in enumerate(devices * 2):
        key = yaml.safe_load(file.read_text())
        token = base64.b64encode(f"{key['user']}:{key['secret']}".encode()).decode()
        connection.request("POST", "/topics/posted", VALUE % number, {"Authorization": f"Basic {token}"})
        answer = connection.getresponse()
        body = answer.read()
        if answer.status != 200:
            raise RuntimeError(body)
        files = max(files, len(list(Path(f"/proc/{pid}/fd").iterdir())))
    cost_ms = (cpu_seconds(pid) - before) / (2 * len(devices)) * 1000
    for _, connection in devices:
        connection.close()
    what = f"{len(devices)} users who post in turn"
    print(f"{what:40} {cost_ms:7.1f} ms")
    return all([report(what, files, FILES_MAX, "files"), report(what, peak_memory_mib(pid), MEMORY_MIB_MAX, "MiB")])


def peak_memory_mib(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1024


def report(what: str, value: float, target: float, unit: str) -> bool:
    is_met = value <= target
    print(f"{what:40} {value:7.4g} {unit:6} at most {target:.4g}: {'met' if is_met else 'MISSED'}", flush=True)
    return is_met


def main(argv: Sequence[str]) -> int:
    """Measures; 1 where a target is missed."""
    parser = argparse.ArgumentParser(prog="python -m bench web", description=__doc__)
    parser.add_argument("--posts", type=int, default=2000)
    parser.add_argument("--pages", type=int, default=500)
    parser.add_argument("--rate", type=int, default=100, help="records a second, over four partitions")
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--users", type=int, default=200)
    args = parser.parse_args(argv)
    raise_descriptor_limit(4 * args.pages)
    with (
        tempfile.TemporaryDirectory() as folder,
        running_node(Path(folder), topics={"fsync": "never"}) as node,
        WebProcess(Path(folder), node.servers) as web,
    ):
        with Admin(node.servers) as admin:
            admin.create_topic("posted")
            admin.create_topic("followed", 4)
        are_posts_cheap = measure_posts(web, node.servers, args.posts)
        are_pages_cheap = asyncio.run(measure_pages(web, node.servers, args.pages, args.rate, args.seconds))
    users = multiprocessing.get_context("spawn").Process(target=measure_users, args=[args.users])
    users.start()
    users.join()
    return 0 if are_posts_cheap and are_pages_cheap and users.exitcode == 0 else 1

"""The engines, and the processes and topics of one measurement. Measures nothing."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from bench.harness.worker import ROOT, BenchError
from bench.peers.base import AdminProcess, RunningServers, Servers
from bench.peers.facts import package
from bench.peers.installer import HOME, python_of
from bench.peers.zb import ZBroker
from bench.probes.profile import spy
from bench.streams.workload import WINDOW, Workload
from zbroker.streams.admin import AppAdmin

EPOCH = (int(time.time()) - 6 * 3600) * 1000 // WINDOW * WINDOW
"""So long ago that no order is in the future, and not so long that retention deletes any."""
PATIENCE_S, BULK_S = 180, 900


class Engine(NamedTuple):
    """A stream processor. It gets so many `records` of a job. The first `warm`, at most half, do not count."""

    title: str
    command: tuple[object, ...]
    version: Callable[[], str]
    records: dict[str, int]
    warm: int = WINDOW
    guarantee: str = "exactly once"
    broker: str = "kafka"
    root: Path = ROOT
    """The clone whose `bench` and `zbroker` the engine's program imports."""


def _python_peer(title: str, name: str, distribution: str, records: dict[str, int], **more: Any) -> Engine:
    command = (python_of(name), "-m", f"bench.streams.apps.{name}")
    return Engine(title, command, lambda: package(name, distribution), records, **more)


JAVA = HOME / "kafka-streams"
ENGINES = {
    "zbroker": Engine(
        "zbroker",
        (sys.executable, "-m", "bench.streams.apps.zb"),
        ZBroker().version,
        {"filter": 1_500_000, "window": 2_000_000},
        broker="zbroker",
    ),
    "quix": _python_peer("Quix Streams", "quix", "quixstreams", {"filter": 200_000, "window": 200_000}),
    "bytewax": _python_peer(
        "Bytewax", "bytewax", "bytewax", {"filter": 500_000, "window": 200_000}, guarantee="at least once"
    ),
    "faust": _python_peer("Faust", "faust", "faust-streaming", {"filter": 30_000, "window": 200_000}),
    "kafka-streams": Engine(
        "Kafka Streams",
        ("java", "-Xmx1g", "-Djava.io.tmpdir=.", "-cp", f"{JAVA}/lib/*:{JAVA}/classes", "StreamsApp"),
        lambda: next(JAVA.glob("lib/kafka-streams-*.jar")).stem,
        {"filter": 3_000_000, "window": 3_000_000},
        1_000_000,
    ),
}


class Trial(contextlib.ExitStack):
    """A new app on running servers. Its processes, its state and its output are gone at the end of the context."""

    def __init__(self, engine: Engine, servers: RunningServers, work: Workload, variant: str, profiled: bool) -> None:
        super().__init__()
        self.engine, self.servers, self.work = engine, servers, work._replace(epoch=EPOCH)
        self.name = f"app-{time.monotonic_ns()}"
        self.source = f"{self.name}-input"
        self._variant, self._profiled = variant, profiled
        self.samples: Counter[str] = Counter()

    def __enter__(self) -> Trial:
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory(dir=self.servers.folder)))
        self.workers = Servers(self._folder, self.servers.deployment)
        self.servers.create(self.name)
        if self.engine.broker == "zbroker":
            self.admin = self.enter_context(AppAdmin(self.servers.servers))
        self.push(self._delete_topics)
        self.push(self.workers)
        self.client = self.new_client()
        return self

    def _delete_topics(self, error: type[BaseException] | None, *_: object) -> None:
        """Also zbroker's commit logs, or the node would compact them during the next measurement."""
        if error is KeyboardInterrupt:  # it has stopped the servers too
            return
        self.servers.delete(self.name)
        for topic in self.admin.topics() if self.engine.broker == "zbroker" else ():
            if f".{self.name}." in topic.name:
                self.admin.delete_topic(topic.name)

    def new_client(self, linger_ms: int = 5) -> AdminProcess:
        """A process that writes and reads the broker's topics."""
        broker = self.engine.broker
        python = Path(sys.executable) if broker == "zbroker" else python_of(broker)
        client = AdminProcess(python, "streams", broker=broker, servers=self.servers.servers, linger_ms=linger_ms)
        self.callback(client.close)
        return client

    def send(self, first: int, end: int) -> None:
        """Writes these orders to the input."""
        self.client.ask("send", BULK_S, topic=self.source, work=self.work, first=first, end=end)

    def use_backlog(self, partitions: int) -> None:
        """Takes a topic with all orders as the input. Trials with the same orders share it."""
        self.source = f"orders-{self.work.sent}-{self.work.keys}-{partitions}"
        if not (done := self.servers.folder / f"{self.source}.written").exists():
            self.servers.create(self.source, partitions=partitions)
            self.send(0, self.work.sent)
            done.touch()
            os.sync()

    def start_worker(self, *, empty_disk: bool = False) -> None:
        """Starts the engine's program once more."""
        state = self._folder / "state"
        if empty_disk:
            shutil.rmtree(state)
        state.mkdir(exist_ok=True)
        words = (self.work.job, self._variant, self.servers.servers, self.source, self.name, state)
        env = {**os.environ, "PYTHONPATH": str(self.engine.root)}
        self.workers.serve((*self.engine.command, *words), "app", cwd=self._folder, env=env)

    def wait_until(self, reached: Callable[[], bool]) -> None:
        """Asks every 20 ms. Raises `BenchError` if a worker ends, or if it takes minutes."""
        deadline = time.monotonic() + PATIENCE_S
        while not reached():
            if time.monotonic() > deadline or any(worker.poll() is not None for worker in self.workers.processes):
                log = (self._folder / "app.log").read_text(encoding="utf-8", errors="replace")
                raise BenchError(f"it stopped at {self.written():,} of {self.work.results:,} results: {log[-600:]}")
            time.sleep(0.02)

    def written(self) -> int:
        """The number of offsets in the output."""
        return self.client.ask("written", topic=self.name)

    def wait_for(self, results: int) -> None:
        """Waits until the output has so many offsets."""
        self.wait_until(lambda: self.written() >= results)

    def check(self) -> None:
        """Reads the whole output, and raises `BenchError` unless it is right."""
        self.wait_for(self.work.results)
        self.client.ask("check", BULK_S, topic=self.name, work=self.work)

    @contextlib.contextmanager
    def measuring(self) -> Iterator[None]:
        """If a profile is wanted, counts in `samples` in which functions py-spy finds the newest worker meanwhile."""
        if not self._profiled:
            yield
            return
        stacks = self._folder / "stacks"
        command = (spy(), "record", "--nonblocking", "-r", 200, "-f", "raw", "-o", stacks, "-p", self.workers.pids[-1])
        self.workers.other.append(recorder := self.workers.spawn(command, "py-spy"))
        yield
        recorder.send_signal(signal.SIGINT)
        recorder.wait(30)
        for function, file, count in re.findall(r"([^;\n]+) \(([^;\n]+):\d+\) (\d+)\n", stacks.read_text("utf-8")):
            self.samples[f"{function} ({Path(file).name})"] += int(count)

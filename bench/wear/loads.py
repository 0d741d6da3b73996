"""The loads of the wear benchmark, and zbroker under each of them."""

from __future__ import annotations

import contextlib
import itertools
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal, NamedTuple

from bench.harness.worker import BenchError
from bench.wear import bridge, views
from zbroker import Admin, Consumer, Producer, QueueWorker
from zbroker.streams import App, count, tumbling
from zbroker.testing.nodes import NodeProcess

VALUE = b'{"sensor":"oven","note":"' + b"x" * 73 + b'"}'
"""A record's value: 100 bytes of JSON."""
PATIENCE_S = 30

Send = Callable[[str], None]
"""Sends a record to a topic, and returns once it is acknowledged and, if the load has a reader, read."""


class Load(NamedTuple):
    """A row of the table. `rate` is in records a second over all topics, and `goal_gb` in GB a day.

    Without `fsync_interval`, each record is flushed. `every` is that of the views.
    """

    name: str
    topics: int
    rate: int
    goal_gb: float
    reader: Literal["group", "app", "queue", "views", "bridge"] | None = None
    fsync_interval: Literal["1s", "1m"] | None = None
    every: str = ""

    @property
    def settings(self) -> dict[str, str]:
        """The settings of its topics."""
        return {} if self.fsync_interval is None else {"fsync": "interval", "fsync_interval": self.fsync_interval}

    @property
    def topic_names(self) -> list[str]:
        """The names of its topics."""
        return [f"t-{number}" for number in range(self.topics)]


LOADS = [
    Load("idle, 54 topics", 54, 0, 0.03),
    Load("1 record/s, one topic", 1, 1, 0.6),
    Load("1 record/s, read by a group", 1, 1, 1.5, "group"),
    Load("1 record/s, read by a windowed app", 1, 1, 1.5, "app"),
    Load("1 record/s, read by a queue", 1, 1, 1.5, "queue"),
    Load("1 record/s over 50 topics", 50, 1, 0.8),
    Load("10 records/s over 50 topics", 50, 10, 6),
    Load("10 records/s over 50 topics, fsync each minute", 50, 10, 1.5, fsync_interval="1m"),
    Load("50 records/s over 200 topics, fsync each second", 200, 50, 15, fsync_interval="1s"),
    Load("10 readings/s, one topic", 1, 10, 5),
    Load("10 readings/s, 3 views", 1, 10, 11, "views"),
    Load("10 readings/s, 3 views each 10 s", 1, 10, 6, "views", every="10s"),
    Load("10 readings/s, one topic, fsync each minute", 1, 10, 0.6, fsync_interval="1m"),
    Load("10 readings/s, 3 views each 10 s, fsync each minute", 1, 10, 2.2, "views", "1m", "10s"),
    # A bridge may add 2 GB to what the node writes alone.
    Load("10 readings/s, bridge to SQLite", 1, 10, 6, "bridge"),
    Load("10 readings/s, bridge to SQLite, fsync each minute", 1, 10, 2.4, "bridge", "1m"),
]


@contextlib.contextmanager
def zbroker(folder: Path, load: Load) -> Iterator[Send]:
    """Runs a node with default settings in a folder, and the load's clients."""
    with contextlib.ExitStack() as stack:
        node = NodeProcess(folder, key="")
        stack.callback(node.kill)
        node.start(2 * PATIENCE_S)
        with Admin(node.servers, timeout=2 * PATIENCE_S, key="") as admin:
            admin.create_topics(load.topic_names, **load.settings)
            if load.reader == "app":
                admin.create_topic("counts")
        producer = stack.enter_context(Producer(node.servers, key=""))
        records: Iterator[tuple[str | bytes, str | None]] = itertools.repeat((VALUE, None))
        if load.reader in ("views", "bridge"):
            views.send_history(producer, load.topic_names[0])
            records = views.readings()
        read = _start_reader(stack, folder, node.servers, load)

        def send(topic: str) -> None:
            producer.send(topic, *next(records)).result(PATIENCE_S)
            read()

        yield send


def _start_reader(stack: contextlib.ExitStack, folder: Path, servers: str, load: Load) -> Callable[[], None]:
    """Starts the load's reader. Returns a function that reads the next record, unless the reader runs by itself."""
    topic = load.topic_names[0]
    if load.reader == "group":
        consumer = stack.enter_context(Consumer(servers, topic, group="readers", start="earliest", key=""))
        return lambda: _poll(consumer)
    if load.reader == "queue":
        worker = stack.enter_context(QueueWorker(servers, topic, queue="jobs", key=""))
        return lambda: _work(worker)
    if load.reader == "views":
        return stack.enter_context(views.running(folder, servers, topic, load.every, load.settings))
    if load.reader == "bridge":
        return stack.enter_context(bridge.running(folder, servers, topic))
    if load.reader == "app":
        state_dir = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        app = App("counter", servers, key="", state_dir=state_dir)
        app.stream(topic).key("sensor").window(tumbling("1m")).aggregate(n=count()).to("counts")
        stack.enter_context(app.started())
    return lambda: None


def _poll(consumer: Consumer) -> None:
    if not consumer.poll(PATIENCE_S):
        raise BenchError("the group did not get a record")


def _work(worker: QueueWorker) -> None:
    jobs = worker.take(PATIENCE_S)
    if not jobs:
        raise BenchError("the queue's worker did not get a job")
    jobs[0].ack()

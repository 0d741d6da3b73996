"""The node, the topics and the PostgreSQL that the cases share. Each is made when a case first needs it."""

from __future__ import annotations

import contextlib
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from bench.harness.worker import BenchError
from bench.peers.base import Unsupported, wait_until_quiet
from bench.peers.zb import Checkout
from bench.sql.port import Connection, Port, connect
from bench.sql.site import TUNING
from bench.usual import postgres
from bench.years import goals, workload
from bench.years.workload import PARTITIONS, SENSORS, Readings
from zbroker import Consumer, Producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.records import Record
from zbroker.formats.times import now_ms
from zbroker.testing.nodes import running_node

PATIENCE_S = 120.0
HOURLY = "select _key as sensor, date_trunc('hour', _timestamp) as hour, avg(celsius) as mean from {} group by all"


class Size(NamedTuple):
    """How much is measured.

    Attributes:
        long: the readings of the long history, which were sent singly.
        large: the readings that PostgreSQL gets too.
        hours: those of a view's rows.
        calls: of a warm panel, and refreshes of a view, in a run.
    """

    long: int
    large: int
    hours: int
    runs: int
    calls: int


FULL = Size(2_000_000, 10_000_000, 8760, 3, 15)
QUICK = Size(20_000, 20_000, 24, 1, 2)


def cpu_of(pid: int) -> float:
    """Returns a living process's CPU time. /proc counts only in steps of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)  # as from clock_getcpuclockid


class Site(contextlib.ExitStack):
    """One node with default settings. Leaving the `with` block ends all that was started."""

    def __init__(self, folder: Path, size: Size, against: Path | None = None) -> None:
        super().__init__()
        self.folder = folder
        self.size = size
        self.end_ms = now_ms()
        self._checkout = against and Checkout(against)
        self.versions = {goals.CHECKOUT: self._checkout.version()} if self._checkout else {}
        """Of the other systems that were started."""
        self.enter_context(mock.patch.dict(os.environ, ZBROKER_STATE_DIR=str(folder / "state")))
        node = self.enter_context(running_node(folder / "node"))
        self.servers = node.servers
        self._node_pid = node.pid
        self.client = self.enter_context(BatchClient(self.servers, PATIENCE_S))
        self.producer = self.enter_context(Producer(self.servers))

    @cached_property
    def long(self) -> Readings:
        """The long history."""
        return self._readings("long", self.size.long, 1)

    @cached_property
    def tenth(self) -> Readings:
        """A tenth of the long history, up to the same time."""
        return self._readings("tenth", self.size.long // 10, 1)

    @cached_property
    def twentieth(self) -> Readings:
        """A twentieth of the long history, up to the same time."""
        return self._readings("twentieth", self.size.long // 20, 1)

    @cached_property
    def large(self) -> Readings:
        """The readings that PostgreSQL gets too."""
        return self._readings("large", self.size.large, 1000)

    @cached_property
    def database(self) -> Connection:
        """A connection to PostgreSQL, whose table `large` is vacuumed and analyzed, and is read by one process."""
        connection = self.enter_context(connect(self.enter_context(postgres.running())))
        self.versions[goals.POSTGRES] = str(connection.info.parameter_status("server_version")).split()[0]
        connection.execute("create temp table sent (key text, ms int8, celsius float8, humidity float8)")
        with connection.cursor().copy("copy sent from stdin") as copy:
            for lines in self.large.as_table():
                copy.write(lines)
        columns = "key as _key, timestamptz 'epoch' + ms * interval '1 ms' as _timestamp, celsius, humidity"
        settings = (f"set {setting}" for setting in (*TUNING, "max_parallel_workers_per_gather = 0"))
        table = f"create unlogged table large as select {columns} from sent"
        for statement in (table, "drop table sent", "vacuum (freeze, analyze) large", *settings):
            connection.execute(statement.encode())
        return connection

    def view_topic(self, name: str, at_once: int) -> int:
        """Fills a topic with copies of a view's row, which is faster than a view. Returns the number of rows."""
        rows = workload.hourly_rows(self._model_row, self.size.hours)
        workload.restore(self.client, name, [rows], at_once, cleanup="compact")
        wait_until_quiet([self._node_pid])
        return self.size.hours * SENSORS

    def node_cpu(self) -> float:
        """Returns the node's CPU time."""
        return cpu_of(self._node_pid)

    def port(self) -> Port:
        """Returns a new `zbroker sql`, which runs within a `with` block."""
        return Port(self.folder, self.servers)

    def command(self, *words: str) -> list[str]:
        """Returns the arguments that start a command of zbroker."""
        return [sys.executable, "-m", "zbroker", *words, "--servers", self.servers]

    def run(self, *words: str) -> tuple[float, str]:
        """Runs a command of zbroker. Returns the CPU time that it and the node have taken, and its output."""
        before = self.node_cpu() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        done = subprocess.run(self.command(*words), capture_output=True, text=True)
        if done.returncode:
            raise BenchError(done.stderr)
        return self.node_cpu() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before, done.stdout

    @contextlib.contextmanager
    def without_files(self) -> Iterator[None]:
        """Gives the commands that start within the block an empty state folder."""
        with (
            tempfile.TemporaryDirectory(dir=self.folder) as state,
            mock.patch.dict(os.environ, ZBROKER_STATE_DIR=state),
        ):
            yield

    @contextlib.contextmanager
    def earlier_version(self) -> Iterator[None]:
        """Has the commands that start within the block run from the other checkout."""
        if not self._checkout:
            raise Unsupported(f"name a checkout of {goals.EARLIER_COMMIT} with --against")
        with mock.patch.dict(os.environ, self._checkout.env):
            yield

    @cached_property
    def _model_row(self) -> Record:
        sample = self._readings("sample", 1, 1)
        options = ("--each", "hour", "--time-zone", "UTC", "--until-end")
        self.run("view", "run", "sample_hours", HOURLY.format(sample.topic), *options)
        with Consumer(self.servers, "sample_hours", start="earliest", until_end=True) as consumer:
            (row,) = consumer
        return row

    def _readings(self, topic: str, records: int, at_once: int) -> Readings:
        readings = Readings(topic, records, self.end_ms)
        workload.restore(self.client, topic, list(map(readings.of_partition, range(PARTITIONS))), at_once)
        wait_until_quiet([self._node_pid])
        return readings

"""The node, the topics and the PostgreSQL that the cases share. Each is made when a case first needs it."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cached_property
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from bench.harness.worker import BenchError
from bench.sql import goals
from bench.sql.port import Connection, Port, connect
from bench.sql.workload import DAY, WEEK, Readings
from bench.usual import postgres
from zbroker import Admin, Producer
from zbroker.formats.times import now_ms
from zbroker.testing.nodes import running_node

TUNING = ("work_mem = '256MB'", "jit = off")


class Size(NamedTuple):
    """How much is measured.

    Attributes:
        spacing_ms: between two readings.
        calls: of each warm statement in a run.
        runaway_s: for how long the panels run beside a runaway query.
        watch_s: the length of each phase in which disk writes are counted.
    """

    spacing_ms: int
    runs: int
    calls: int
    runaway_s: float
    watch_s: float


FULL = Size(200, 3, 5, 15, 65)
"""A phase outlasts the minute after which the port tidies its copies."""
QUICK = Size(20_000, 1, 1, 1, 0.2)


class Site(contextlib.ExitStack):
    """One node with default settings. Leaving the `with` block ends all that was started."""

    def __init__(self, folder: Path, size: Size) -> None:
        super().__init__()
        self.folder = folder
        self.size = size
        self.versions: dict[str, str] = {}
        """Of the other systems that were started."""
        self.end_ms = now_ms()
        self.enter_context(mock.patch.dict(os.environ, ZBROKER_STATE_DIR=str(folder / "state")))
        self.servers = self.enter_context(running_node(folder / "node")).servers
        self.admin = self.enter_context(Admin(self.servers))
        self.producer = self.enter_context(Producer(self.servers))

    @cached_property
    def week(self) -> Readings:
        """The readings that PostgreSQL gets too."""
        return self._readings("readings", self.end_ms - WEEK, self.end_ms)

    @cached_property
    def short(self) -> Readings:
        """The week's last day, after a tenth of its other six days."""
        return self._readings("short", self.end_ms - DAY - 6 * DAY // 10, self.end_ms)

    @cached_property
    def live(self) -> Readings:
        """A week that has ended a day ago, for the cases that write."""
        return self._readings("live", self.end_ms - DAY - WEEK, self.end_ms - DAY)

    @cached_property
    def bridged(self) -> Future[str]:
        """The bridge into PostgreSQL, which takes minutes. Other work can go on meanwhile."""
        topic = self.week.topic
        words = f"topic:{topic}", f"sql:{self._url}", "--table", topic, "--group", "bridge", "--until-end"
        return self.enter_context(ThreadPoolExecutor(1)).submit(self.run, "bridge", *words)

    @cached_property
    def database(self) -> Connection:
        """A connection to PostgreSQL, whose table of the week is vacuumed and analyzed."""
        self.bridged.result()
        connection = self.enter_context(connect(self._url))
        self.versions[goals.POSTGRES] = str(connection.info.parameter_status("server_version")).split()[0]
        for statement in ("vacuum (freeze, analyze)", "checkpoint", *(f"set {setting}" for setting in TUNING)):
            connection.execute(statement.encode())
        return connection

    def port(self) -> Port:
        """Returns a new `zbroker sql`, which runs within a `with` block."""
        return Port(self.folder, self.servers)

    def run(self, *words: str) -> str:
        """Runs a command of zbroker, and returns its output."""
        command = [sys.executable, "-m", "zbroker", *words, "--servers", self.servers]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode:
            raise BenchError(done.stderr)
        return done.stdout

    @cached_property
    def _url(self) -> str:
        return self.enter_context(postgres.running())

    def _readings(self, topic: str, first_ms: int, end_ms: int) -> Readings:
        self.admin.create_topic(topic, retention="forever")
        readings = Readings(self.producer, topic, first_ms, self.size.spacing_ms)
        readings.fill(end_ms)
        return readings

"""The node, the inputs and the workers that the cases share. Each is made when a case first needs it."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from bench.harness.worker import ROOT, BenchError
from bench.peers.base import Deployment, Servers
from bench.usual import postgres
from bench.views import workload
from bench.views.workload import DEVICES, HOURS, SPACING_MS, Query, Readings, Row, hour_of
from zbroker import Admin, Consumer, Producer
from zbroker.formats.row_versions import ROW_HEADER, key_row
from zbroker.formats.times import now_ms
from zbroker.shared.topics import HOUR
from zbroker.testing.nodes import running_node

RECORDS = 1_008_000
"""A tenth of a week."""
FINAL_HOURS = 8760
MINUTE = 60_000
PATIENCE_S = 600.0
POLL_S = 0.1


class Size(NamedTuple):
    """How much is measured.

    Attributes:
        scale: a factor for the numbers of records and rows.
        seconds: the length of a run.
    """

    scale: float
    runs: int
    seconds: float


class Program:
    """A command of zbroker that runs until `kill`, with its own folder for its state."""

    def __init__(self, site: Site, name: str, words: Sequence[object]) -> None:
        self.state = site.folder / f"{name}.state"
        self._log = site.folder / f"{name}.log"
        variables = os.environ | {"ZBROKER_SERVERS": site.servers, "ZBROKER_STATE_DIR": str(self.state)}
        spawner = Servers(site.folder, Deployment(1, "always"))
        self._process = spawner.spawn([sys.executable, "-m", "zbroker", *words], name, env=variables, cwd=ROOT)
        self.pid = self._process.pid
        site.callback(self.kill)

    def check(self) -> None:
        """Raises `BenchError` if the command has ended."""
        if self._process.poll() is not None:
            raise BenchError(f"{self._log.stem} has ended: {self.said()}")

    def said(self) -> str:
        """Returns the end of its log."""
        return self._log.read_text(encoding="utf-8", errors="replace")[-1000:]

    def kill(self) -> None:
        """Ends it as a crash would."""
        self._process.kill()
        self._process.wait()


class Tables:
    """The rows that a program writes to some topics, as a consumer sees them.

    Args:
        start: the offset from which each topic is read.
    """

    def __init__(self, site: Site, program: Program, topics: Sequence[str], start: int = 0) -> None:
        self.program = program
        self._rows: dict[str, dict[object, Row]] = {topic: {} for topic in topics}
        self._totals = dict.fromkeys(topics, 0)
        self._site = site
        self._start = start

    @cached_property
    def _consumer(self) -> Consumer[bytes]:
        deadline = time.monotonic() + PATIENCE_S
        while not self._rows.keys() <= {topic.name for topic in self._site.admin.topics()}:
            self._check(deadline)
            time.sleep(POLL_S)
        return self._site.enter_context(Consumer(self._site.servers, *self._rows, start=self._start))

    def counted(self) -> tuple[float, int]:
        """Waits briefly for changes. Returns their time of arrival, and how many readings all tables have counted."""
        self.program.check()
        records = self._consumer.poll(POLL_S)
        arrived_at = time.monotonic()
        for record in records:
            rows = self._rows[record.topic]
            identity = record.key, dict(record.headers).get(ROW_HEADER)  # an app's windows share their device's key
            self._totals[record.topic] -= rows.pop(identity, {"n": 0})["n"]
            if record.value is not None:
                rows[identity] = {"_key": record.key} | json.loads(record.value)
                self._totals[record.topic] += rows[identity]["n"]
        return arrived_at, min(self._totals.values())

    def wait_for(self, count: int) -> float:
        """Returns the time at which all tables have counted so many readings."""
        deadline = time.monotonic() + PATIENCE_S
        while (found := self.counted())[1] < count:
            self._check(deadline)
        return found[0]

    def rows(self, topic: str = "") -> list[Row]:
        """Returns the rows of a table, by default of the first."""
        return list(self._rows[topic or next(iter(self._rows))].values())

    def _check(self, deadline: float) -> None:
        self.program.check()
        if time.monotonic() > deadline:
            raise BenchError(f"waited {PATIENCE_S:g} s for {', '.join(self._rows)}: {self.program.said()}")


class Site(contextlib.ExitStack):
    """One node with default settings. Leaving the `with` block ends all that was started."""

    def __init__(self, folder: Path, size: Size) -> None:
        super().__init__()
        self.folder = folder
        self.size = size
        self.versions: dict[str, str] = {}
        """Of the other systems that were started."""
        self.records = max(DEVICES, round(RECORDS * size.scale))
        self.final_rows = DEVICES * max(1, round(FINAL_HOURS * size.scale))
        # A refresh costs more late in an hour. So that the time of day does not matter, every hour that is present
        # during the benchmark has at least 50 minutes of readings.
        self.end_ms = hour_of(now_ms() + 10 * MINUTE) + 50 * MINUTE
        self._final_until = hour_of(min(self.end_ms - 10 * self.records * SPACING_MS, now_ms()))
        self.servers = self.enter_context(running_node(folder / "node")).servers
        self.admin = self.enter_context(Admin(self.servers))
        self.producer = self.enter_context(Producer(self.servers))

    def new_readings(self, topic: str, first_ms: int, spacing_ms: int = SPACING_MS) -> Readings:
        """Creates a topic for readings. Records expire only where a case deletes them."""
        self.admin.create_topic(topic, retention="forever")
        return Readings(self.producer, topic, first_ms, spacing_ms)

    def history(self, topic: str, end_ms: int) -> Readings:
        """Returns a new topic with a tenth of a week of readings."""
        readings = self.new_readings(topic, end_ms - self.records * SPACING_MS)
        readings.fill(self.records)
        return readings

    @cached_property
    def readings(self) -> Readings:
        """The input of the latencies, with the tables of the join."""
        for topic, rows in workload.TABLES.items():
            self.admin.create_topic(topic, cleanup="compact")
            self.producer.send_many(topic, [json.dumps(row) for row in rows.values()], list(rows)).result()
        return self.history("readings", self.end_ms)

    @cached_property
    def week(self) -> Readings:
        """A week of readings, before which a record has expired. So the rows of all earlier hours are final."""
        week = self.new_readings("week", self.end_ms - 10 * self.records * SPACING_MS)
        self.producer.send(week.topic, b"{}", timestamp=self._final_until - 1).result()
        self.admin.delete_records(week.topic, 0, 1)
        week.fill(10 * self.records)
        return week

    @cached_property
    def hours(self) -> Tables:
        """The view of the week's hourly means, without the year of final rows that its topic begins with."""
        self._write_final_rows("hours", self._final_until)
        return Tables(self, self.run_view("hours", HOURS, self.week), ["hours"], self.final_rows)

    @cached_property
    def database(self) -> str:
        """The URL of a PostgreSQL server with the tables of the join."""
        url = self.enter_context(postgres.running())
        for topic in workload.TABLES:
            ends = f"topic:{topic}", f"sql:{url}"
            self._run("bridge", *ends, "--table", topic, "--group", topic, "--upsert", "--until-end")
        return url

    def run_view(self, name: str, query: Query, readings: Readings) -> Program:
        """Starts a worker with one view."""
        return Program(self, name, ["view", "run", name, query.sql(readings.topic), *query.options])

    @contextlib.contextmanager
    def running_views(self, queries: Mapping[str, Query], readings: Readings) -> Iterator[Tables]:
        """Runs a worker with a file of hourly views, and checks their rows at the end."""
        views = {name: {"sql": query.sql(readings.topic), "each": "hour"} for name, query in queries.items()}
        file = self.folder / f"{readings.topic}.yaml"
        file.write_text(json.dumps({"time_zone": "UTC", "views": views}), encoding="utf-8")
        program = Program(self, f"views of {readings.topic}", ["view", "run", "--config", file])
        tables = Tables(self, program, list(queries))
        try:
            yield tables
        finally:
            program.kill()
        for name, query in queries.items():
            readings.check(query, tables.rows(name))

    def _run(self, *words: str) -> None:
        variables = os.environ | {"ZBROKER_SERVERS": self.servers, "ZBROKER_STATE_DIR": str(self.folder / "state")}
        done = subprocess.run([sys.executable, "-m", "zbroker", *words], env=variables, capture_output=True, text=True)
        if done.returncode:
            raise BenchError(done.stderr)

    def _write_final_rows(self, topic: str, until_ms: int) -> None:
        """Fills a view's topic with copies of a real row, because a view would take minutes to compute a year."""
        sample = self.new_readings("sample", until_ms)
        sample.fill(1)
        self._run("view", "run", "sample_hours", HOURS.sql(sample.topic), *HOURS.options, "--until-end")
        with Consumer(self.servers, "sample_hours", start="earliest", until_end=True) as consumer:
            (model,) = consumer
        assert model.key is not None
        assert model.value is not None
        headers = dict(model.headers)
        self.admin.create_topic(topic, cleanup="compact", timestamp="create")
        for timestamp in range(until_ms - self.final_rows // DEVICES * HOUR, until_ms, HOUR):
            hours = _hour_text(until_ms), _hour_text(timestamp)
            key, value = model.key.replace(*hours), model.value.replace(*hours)
            for device in range(DEVICES):
                names = b"oven-0", b"oven-%d" % device
                own_key = key.replace(*names)
                own_headers = tuple((headers | {ROW_HEADER: key_row(own_key)}).items())
                self.producer.send(topic, value.replace(*names), own_key, timestamp=timestamp, headers=own_headers)
        self.producer.flush()


def _hour_text(timestamp: int) -> bytes:
    return datetime.fromtimestamp(timestamp / 1000, UTC).strftime("%Y-%m-%d %H").encode()

"""Checks views from outside: a worker as a process, its topics' rows, and plain DuckDB over what a test has sent.

Nothing here uses the code of zbroker's views or queries, so a mistake in that code cannot cancel itself out.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import subprocess
import sys
import time
from collections import defaultdict

import duckdb
import pyarrow as pa
import yaml

from support.patience import PATIENCE
from zbroker import Admin, Consumer, Producer
from zbroker.testing.nodes import wait_for

ZONE = "Europe/Berlin"
MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR
SPRING = 1_774_746_000_000
"""2026-03-29 01:00 UTC, when Berlin's clocks are put forward."""
AUTUMN = 1_792_890_000_000
"""2026-10-25 01:00 UTC, when Berlin's clocks are put back."""


def now():
    return int(time.time() * 1000)


class Sent(contextlib.ExitStack):
    """Creates and writes topics, and remembers their records as rows."""

    def __init__(self, servers):
        super().__init__()
        self.admin = self.enter_context(Admin(servers, PATIENCE))
        self._producer = self.enter_context(Producer(servers))
        self._compacted = set()
        self._rows = defaultdict(list)
        self._unconfirmed = []

    def create(self, topic, partitions, **settings):
        self.admin.create_topic(topic, partitions, **settings)
        if settings.get("cleanup") == "compact":
            self._compacted.add(topic)

    def send(self, topic, key, value, at=None):
        """Sends an object as JSON, or None as a tombstone."""
        self.send_raw(topic, key, None if value is None else json.dumps(value), value, at)

    def send_raw(self, topic, key, text, fields, at=None):
        """Sends any text. `fields` is what SQL should see of it."""
        row = {"_key": str(key), "_timestamp": now() if at is None else at, "_arrival": now(), **(fields or {})}
        row["_tombstone"] = text is None
        self._unconfirmed.append((row, self._producer.send(topic, text, str(key), timestamp=row["_timestamp"])))
        self._rows[topic].append(row)

    def flush(self):
        for row, delivery in self._unconfirmed:
            place = delivery.result(PATIENCE)
            row.update(_partition=place.partition, _offset=place.offset)
        self._unconfirmed.clear()

    def rows(self, topic):
        """Returns a topic's rows in the order of sending. A compacted topic has a row for each key with a value."""
        self.flush()
        if topic not in self._compacted:
            return list(self._rows[topic])
        return [row for row in {row["_key"]: row for row in self._rows[topic]}.values() if not row["_tombstone"]]

    def expire(self, topic, ends, *, forget=False):
        """Deletes the records before some offsets, and returns their rows. They still count, unless `forget` is set."""
        gone = [row for row in self.rows(topic) if row["_offset"] < ends[row["_partition"]]]
        for partition, end in ends.items():
            self.admin.delete_records(topic, partition, end)
        if forget:
            self._rows[topic] = [row for row in self._rows[topic] if row not in gone]
        return gone

    def erase(self, topic, key=None, since=None, until=None):
        """Erases a key's records, a period's, or both."""
        self.flush()
        self.admin.erase_records(topic, keys=key and [key], since=since, until=until)
        times = range(since or 0, until or 2**63)
        rows = self._rows[topic]
        self._rows[topic] = [row for row in rows if key not in (None, row["_key"]) or row["_timestamp"] not in times]

    def database(self, zone=ZONE):
        """Returns a new DuckDB with a table for each topic that has records."""
        database = duckdb.connect(config={"threads": 1})
        database.execute(f"set TimeZone = '{zone}'")
        for topic in list(self._rows):
            if rows := self.rows(topic):
                create_table(database, topic, rows)
        return database


def create_table(database, name, rows):
    types = dict.fromkeys(("_timestamp", "_arrival"), pa.timestamp("ms", "UTC"))
    fields = dict.fromkeys(field for row in rows for field in row)
    columns = {field: pa.array([row.get(field) for row in rows], types.get(field)) for field in fields}
    database.from_arrow(pa.table(columns)).create(name)


def computed(database, sql):
    """Returns a query's rows as JSON objects."""
    return [json.loads(row) for (row,) in database.execute(f"select to_json(result) from ({sql}) result").fetchall()]


def difference(found, expected, tolerance=1e-9):
    """Returns a description of the rows that differ, or None. A null and a missing field are the same."""
    found, expected = (sorted(map(_cells, rows), key=_order) for rows in (found, expected))
    if len(found) == len(expected) and all(_is_close(*pair, tolerance) for pair in zip(found, expected, strict=True)):
        return None
    lacking = [row for row in expected if not any(_is_close(row, other, tolerance) for other in found)]
    extra = [row for row in found if not any(_is_close(row, other, tolerance) for other in expected)]
    return f"{len(found)} rows for {len(expected)}; lacking: {lacking[:5]}; extra: {extra[:5]}"


def _cells(row):
    return {name: cell for name, cell in sorted(row.items()) if cell is not None}


def _order(row):
    texts = [(name, cell) for name, cell in row.items() if isinstance(cell, str)]
    return texts, [(name, cell) for name, cell in row.items() if not isinstance(cell, str)]


def _is_close(one, other, tolerance):
    def is_same(left, right):
        if type(left) in (int, float) and type(right) in (int, float):
            return math.isclose(left, right, rel_tol=0, abs_tol=tolerance)
        return type(left) is type(right) and left == right

    return one.keys() == other.keys() and all(is_same(one[name], other[name]) for name in one)


class ViewProcess(contextlib.ExitStack):
    """`zbroker view run --config`, and a consumer for each view.

    Attributes:
        views: each view's entry in the file, as of the next `start`.
    """

    def __init__(self, folder, servers, views):
        super().__init__()
        self.views = dict(views)
        self._folder = folder
        self._servers = servers
        self._log = folder / "views.log"
        self._admin = self.enter_context(Admin(servers, PATIENCE))
        self._tables = {}
        self.start()
        self.callback(self.kill)

    @property
    def said(self):
        return self._log.read_text(encoding="utf-8")

    def start(self):
        config = self._folder / "views.yaml"
        config.write_text(yaml.safe_dump({"time_zone": ZONE, "views": self.views}), encoding="utf-8")
        command = [sys.executable, "-m", "zbroker", "view", "run", "--config", config, "--servers", self._servers]
        variables = {**os.environ, "ZBROKER_STATE_DIR": str(self._folder / "state")}
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [*command, "--wait-for-cluster"], stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=variables
            )

    def kill(self):
        self._process.kill()
        self._process.wait()

    def rows(self, view, timeout=0.0):
        """Returns a view's rows, after waiting up to `timeout` for a change."""
        if view not in self._tables:
            wait_for(lambda: self._has_created(view), PATIENCE, f"the topic {view}")
            consumer = Consumer(self._servers, view, start="earliest", deserializer="json")
            self._tables[view] = (self.enter_context(consumer), {})
        consumer, newest = self._tables[view]
        while records := consumer.poll(timeout):
            newest.update((record.key, record.value) for record in records)
            timeout = 0.0
        return [row for row in newest.values() if row is not None]

    def expect(self, view, expected, tolerance=1e-9):
        """Waits until a view has some rows. For rows that depend on the clock, pass a function."""
        deadline, done, timeout = 0.0, -1, 0.0
        while wrong := difference(self.rows(view, timeout), expected() if callable(expected) else expected, tolerance):
            # A worker that has started takes its views in turn, and this one may be the last of many.
            if (count := self.said.count("up to date, after")) != done:
                deadline, done = time.monotonic() + PATIENCE, count
            assert time.monotonic() < deadline, f"{view}: {wrong}\n{self.said}"
            assert self._process.poll() is None, self.said
            timeout = 1.0

    def wait_for_no_lag(self, view, topic):
        """Waits until a view has committed the ends of a topic. Records that expire before that count as unread."""
        ends = {number: end for number, end in self._admin.offsets(topic).items() if end}

        def has_committed():
            self.rows(view, 0.5)
            offsets = self._admin.describe_group(view).offsets
            return ends.items() <= {(one.partition, one.offset) for one in offsets if one.topic == topic}

        wait_for(has_committed, PATIENCE, f"the offsets of {view}")

    def _has_created(self, view):
        assert self._process.poll() is None, self.said
        return any(topic.name == view for topic in self._admin.topics())

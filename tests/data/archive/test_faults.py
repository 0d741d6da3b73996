"""Real bridges, nodes and stores that are killed and frozen, while queries run. `tox -e history` and `tox -e s3`."""

from __future__ import annotations

import contextlib
import itertools
import os
import re

import duckdb
import psutil
import pyarrow.dataset
import pytest
from support.archives import Seaweed
from support.bridges import BridgeProcess, stored
from support.patience import PATIENCE

import zbroker
from zbroker import Producer
from zbroker.data.archive.folders import open_store
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = [pytest.mark.soak, pytest.mark.timeout(3600)]

PARTITIONS = 2
SEND_AT_ONCE = 25_000
SUMMARY = "select _partition, count(*), count(distinct n), max(n), sum(n - _offset) from {} group by 1 order by 1"


class Share:
    """A folder whose share is lost, which leaves an empty mount point."""

    def __init__(self, folder):
        self._folder = folder
        self._hidden = folder.with_name("hidden")
        self.location = str(folder)

    def kill(self):
        self._folder.rename(self._hidden)
        self._folder.mkdir()

    def start(self):
        self._hidden.replace(self._folder)


@pytest.fixture
def seaweed(tmp_path, monkeypatch):
    (tmp_path / "seaweed").mkdir()
    server = Seaweed(tmp_path / "seaweed")
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in server.variables.items():
        monkeypatch.setenv(name, value)
    server.location = "s3://plant/history"
    try:
        yield server.start()
    finally:
        server.kill()


class Trial:
    """Each record's `n` is its offset, so a summary shows any record that is missing or repeated."""

    def __init__(self, cluster, store, folder, stack):
        self.cluster = cluster
        self.store = store
        self.sent = 0
        """In each partition."""
        self._folder = folder
        self._stack = stack
        self._logs = itertools.count()
        self.admin = stack.enter_context(zbroker.Admin(cluster.servers, 5 * PATIENCE))
        self._producer = stack.enter_context(Producer(cluster.servers, delivery_timeout=5 * PATIENCE))
        self.admin.create_topic("readings", PARTITIONS, fsync="never")

    def start_bridge(self):
        arguments = ["topic:readings", f"parquet:{self.store.location}", "--group", "history", "--every", "1s"]
        bridge = BridgeProcess(
            self._folder / f"bridge{next(self._logs)}.log", [*arguments, "--servers", self.cluster.servers]
        )
        self._stack.callback(bridge.kill)
        return bridge

    def send(self, count):
        for _ in range(count // PARTITIONS // SEND_AT_ONCE):
            values = [b'{"n":%d}' % number for number in range(self.sent, self.sent + SEND_AT_ONCE)]
            for group in [self._producer.send_many("readings", values, partition=one) for one in range(PARTITIONS)]:
                group.result(5 * PATIENCE)
            self.sent += SEND_AT_ONCE

    def expected(self):
        return [(partition, self.sent, self.sent, self.sent - 1, 0) for partition in range(PARTITIONS)]

    def check_query(self):
        options = {"servers": self.cluster.servers, "archive": self.store.location, "timeout": 5 * PATIENCE}
        assert zbroker.query(SUMMARY.format("readings"), **options).fetchall() == self.expected()

    def wait_until_archived(self):
        def is_archived():
            return [one.offset for one in self.admin.describe_group("history").offsets] == [self.sent] * PARTITIONS

        wait_for(is_archived, 5 * PATIENCE, f"the bridges of {self._folder} to catch up")

    def check_files(self):
        store = open_store(self.store.location)
        with duckdb.connect() as connection:
            connection.register(
                "files", pyarrow.dataset.dataset(store.full_path("readings"), filesystem=store.filesystem)
            )
            assert connection.sql(SUMMARY.format("files")).fetchall() == self.expected()

    def freeze_at_work(self, bridge, count):
        """Stops a bridge while it reads a backlog."""
        bridge.freeze()
        self.send(count)
        process = psutil.Process(bridge.process.pid)
        before = process.cpu_times().user
        bridge.thaw()
        wait_for(lambda: process.cpu_times().user >= before + count / 4_000_000, 5 * PATIENCE, "the bridge to work")
        bridge.freeze()


def run_faults(store, folder, records):
    step = records // 5
    with ClusterProcesses(folder / "nodes", 3, session_timeout="5s") as cluster, contextlib.ExitStack() as stack:
        trial = Trial(cluster, store, folder, stack)
        bridge = trial.start_bridge().ready()
        trial.send(step)
        trial.check_query()
        trial.wait_until_archived()

        trial.freeze_at_work(bridge, step)
        bridge.kill()
        bridge = trial.start_bridge()
        trial.check_query()
        trial.wait_until_archived()

        trial.freeze_at_work(bridge, step)
        leader = cluster.leader_of("readings")
        cluster.kill(leader)
        bridge.thaw()
        trial.check_query()
        cluster.restart(leader, 5 * PATIENCE)
        trial.wait_until_archived()

        trial.freeze_at_work(bridge, step)
        store.kill()
        bridge.thaw()
        wait_for(
            lambda: re.search("warning: .*(mount the share|cannot be written)", bridge.said), 5 * PATIENCE, "a warning"
        )
        store.start()
        trial.check_query()
        trial.wait_until_archived()

        trial.freeze_at_work(bridge, step // 2)
        trial.send(step // 2)  # so the successor's files cover other offsets than the frozen bridge's
        successor = trial.start_bridge()
        trial.wait_until_archived()
        bridge.thaw()
        trial.check_query()
        bridge.wait_to_say("the group has removed this bridge")
        assert bridge.stop() == successor.stop() == 0
        trial.check_files()
        assert trial.sent * PARTITIONS == records


def test_ten_million_records_are_in_a_folder_once_each(tmp_path):
    run_faults(Share(tmp_path / "share"), tmp_path, 10_000_000)


def test_s3_has_each_record_once(seaweed, tmp_path):
    run_faults(seaweed, tmp_path, 1_000_000)


def test_s3_has_nested_and_mixed_fields(seaweed, archive, topic, admin):
    archive.root = seaweed.location
    archive.send({"id": 17, "air": {"c": 9}, "tags": ["a", "b"]}, {"id": "A-17", "air": {"c": "n/a"}, "tags": []})
    archive.catch_up()
    admin.delete_records(topic, 0, 2)
    archive.send({"id": 17, "air": {"c": 100.5}, "tags": ["c"]})
    rows = archive.query("select id, max(air.c::double), sum(len(tags)) from T group by id order by id")
    assert rows == [("17", 100.5, 3), ("A-17", None, 0)]


def test_s3_has_a_nan_in_one_of_many_files(seaweed, archive, topic, admin):
    archive.root = seaweed.location
    days = 40
    for day in range(days):
        archive.send(b'{"v": NaN}' if day == 7 else {"v": 2.5}, timestamp=1_772_496_000_000 + day * 86_400_000)
    archive.catch_up()
    admin.delete_records(topic, 0, days)
    sql = "select avg(v), max(v), count(v) from T"
    assert archive.query(sql) == [(2.5, 2.5, days)]
    assert archive.query(sql, start="2026-03-13T00:00Z") == [(2.5, 2.5, days - 10)]


def test_s3_loses_erased_records(seaweed, archive, topic, admin):
    archive.root = seaweed.location
    for first in (0, 2):
        archive.record(first, first + 2, keys=[b"ada", b"bob"])
        archive.catch_up()
    admin.delete_records(topic, 0, 4)
    store = open_store(seaweed.location)

    def in_files():
        return sorted(
            pyarrow.dataset.dataset(store.full_path(topic), filesystem=store.filesystem).to_table()["n"].to_pylist()
        )

    for key, before, left in (("ada", [0, 1, 2, 3], [1, 3]), ("bob", [1, 3], [])):
        admin.erase_records(topic, keys=[key])
        assert (archive.numbers(), in_files()) == (left, before)
        assert archive.catch_up() == ""
        assert archive.numbers(verify=True) == in_files() == left
    assert store.names(f"__zbroker/topics/{topic}/drafts") == []


def test_s3_replays_and_refusals(seaweed, archive, topic, admin, run, servers, monkeypatch):
    archive.root = seaweed.location
    archive.record(0, 3)
    archive.catch_up()
    archive.send({"n": 3, "late": "x"}, headers=[("h", b"1")])
    archive.catch_up()
    archive.record(4, 6)
    assert archive.numbers() == list(range(6))
    assert archive.query("select count(*), max(b.late) from T a join T b using (_offset) where a.n > 2") == [(3, "x")]
    admin.create_topic(f"{topic}.replay")
    assert run(f"parquet:{seaweed.location}/{topic}", f"topic:{topic}.replay")[0] == 0
    assert [one.value for one in stored(servers, f"{topic}.replay")] == [one.value for one in stored(servers, topic)][
        :4
    ]

    store = open_store(seaweed.location)
    assert store.set_once("once", b"a") == store.set_once("once", b"b") == b"a"
    archive.root = "s3://other/history"
    with pytest.raises(PermissionError, match="NoSuchBucket"):
        archive.numbers()
    archive.root = seaweed.location
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    assert "SignatureDoesNotMatch" in archive.catch_up(status=1)

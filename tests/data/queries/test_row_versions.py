"""Queries and exports have the newest version of each window's result."""

from __future__ import annotations

import csv
import io
import subprocess
import sys

import pyarrow.parquet as pq
import pytest
from support.bridges import stored
from support.patience import PATIENCE
from support.rows import START, replacing, send_result

import zbroker
from zbroker.data.archive import conversion
from zbroker.formats.times import now_ms
from zbroker.streams import App, count, tumbling
from zbroker.testing.nodes import wait_for


@pytest.fixture
def send(servers, name):
    return lambda hour, n, **options: send_result(servers, name, hour, {"n": n}, **options)


def numbers(topic, **options):
    return [n for (n,) in topic.query("select n from T", **options)]


def consume(servers, topic, *options):
    command = [sys.executable, "-m", "zbroker", "consume", topic, "--servers", servers, "--from", "earliest"]
    return subprocess.run([*command, *options], capture_output=True, check=True, timeout=PATIENCE, text=True).stdout


def test_a_sum_over_an_apps_corrected_results_counts_each_reading_once(servers, admin, archive, topic):
    hours = admin.create_topic(f"{topic}.hours").name
    app = App(topic, servers)
    app.stream(topic).window(tumbling("1s"), allowed_lateness="1h").aggregate(n=count()).to(hours)
    for times in ([START, START + 1000, START + 9000], [START + 1, START + 1001]):
        archive.send(*[{}] * len(times), keys=[b"van"] * len(times), timestamps=times)
        app.run(until_end=True)
    sql = f'select count(*), sum(n) from "{hours}"'
    assert archive.query(sql, archive="") == [(3, 5)]
    assert archive.query(sql, archive="", all_versions=True) == [(5, 7)]


def test_a_version_in_the_log_or_in_a_later_file_replaces_an_archived_version(archive, topic, send):
    archive.send({"n": 100}, {"n": 100})
    send(0, 1)
    send(1, 2)
    archive.catch_up()
    send(0, 3)
    assert numbers(archive) == [100, 100, 2, 3]
    archive.catch_up()
    archive.send({"n": 100})
    archive.catch_up()
    assert numbers(archive) == [100, 100, 2, 3, 100]
    assert numbers(archive, all_versions=True) == [100, 100, 1, 2, 3, 100]
    assert archive.query("select n from T where n < 3") == [(2,)]
    assert archive.query("select n from T where _timestamp = '2026-03-03 00:00Z'") == [(3,)]
    assert numbers(archive, start="2026-03-03T00:00Z", until="2026-03-03T00:30Z") == [3]


def test_rows_are_found_in_the_files_of_a_bridge_that_does_not_know_them(archive, topic, send, monkeypatch):
    monkeypatch.setattr(conversion, "has_rows", lambda records: False)
    send(0, 1)
    send(0, 2)
    archive.catch_up()
    assert numbers(archive) == [2]


def test_between_partitions_the_version_that_arrived_last_is_the_newest(servers, admin, archive, name, send):
    admin.create_topic(name, 3)
    for n, partition in enumerate((2, 2, 0, 1)):
        send(0, n, partition=partition)
        wait_for(lambda: now_ms() > max(one.arrival for one in stored(servers, name)), PATIENCE, "the next ms")
    assert numbers(archive, archive="") == [3]
    archive.catch_up()
    assert numbers(archive) == [3]
    assert list(zbroker.to_pandas(stored(servers, name))["n"]) == [3]


def test_versions_that_were_set_aside_are_all_shown(servers, archive, topic, send):
    for n in (1, 2):
        send(0, n, headers=[("zbroker.error", "no")])
    send(0, 3)
    assert numbers(archive, archive="") == list(zbroker.to_pandas(stored(servers, topic))["n"]) == [1, 2, 3]


def test_exports_with_an_end_have_the_newest_versions(servers, archive, topic, send, tmp_path):
    def in_csv(*options):
        return [int(row["n"]) for row in csv.DictReader(io.StringIO(consume(servers, topic, "--csv", *options)))]

    archive.send({"n": 100})
    for hour, n in ((0, 1), (1, 2), (0, 3)):
        send(hour, n)
    archive.send({"n": 100})
    assert in_csv("--until-end") == [100, 2, 3, 100]
    assert in_csv("--until-end", "--group", topic) == [100, 1, 2, 3, 100]
    consume(servers, topic, "--until-end", "--parquet", tmp_path / "hours.parquet")
    assert pq.read_table(tmp_path / "hours.parquet")["n"].to_pylist() == [100, 2, 3, 100]


def test_queries_and_exports_leave_out_removed_rows(servers, archive, topic, send):
    for hour in range(4):
        send(hour, hour, headers=replacing())
    archive.catch_up()
    send(4, 4, headers=replacing(0, 1, 77))
    send(5, 5, headers=replacing(4))
    send(2, -1, headers=replacing(2))
    send(8, -1, headers=replacing(8))
    send(1, 6, headers=replacing())
    send(9, 7, headers=[*replacing(3), ("zbroker.error", "no")])
    assert numbers(archive) == [3, 5, 6, 7]
    archive.catch_up()
    assert numbers(archive) == [3, 5, 6, 7]
    assert len(numbers(archive, all_versions=True)) == 10
    exported = csv.DictReader(io.StringIO(consume(servers, topic, "--csv", "--until-end")))
    assert [int(row["n"]) for row in exported] == [3, 5, 6, 7]


@pytest.mark.parametrize("archived", range(3))
def test_a_record_from_outside_a_querys_period_removes_a_row_of_the_period(archived, archive, topic, send):
    archive.send({"n": 100})
    archive.catch_up()
    for hour in (1, 2, 3):
        send(hour, hour, headers=replacing())
    if archived > 0:
        archive.catch_up()
    send(-50, 4, headers=replacing(1))
    send(50, 5, headers=replacing(3))
    if archived > 1:
        archive.catch_up()
    assert numbers(archive, start="2026-03-03T00:00Z", until="2026-03-03T09:00Z") == [2]
    assert archive.query("select n from T where _timestamp between '2026-03-03 00:00Z' and '2026-03-03 09:00Z'") == [
        (2,)
    ]


def test_the_names_of_fields_do_not_matter(servers, archive, topic):
    fields = dict.fromkeys(("id", "place", "arrival", "removed", "is_present", "header"), 1)
    for hour, n in ((0, 1), (1, 2), (0, 3)):
        send_result(servers, topic, hour, fields | {"n": n, "id": n})
    assert numbers(archive, archive="") == [2, 3]

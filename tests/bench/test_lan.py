"""The benchmark behind slow links: what it counts, what it publishes, and one short run."""

import shutil
import subprocess
import sys

import pytest

from bench.harness.results import Results, Row
from bench.harness.worker import ROOT
from bench.lan import cases, goals, page
from bench.lan.in_sync import DropCounter
from bench.lan.ledger import Ledger
from bench.lan.writer import Writer
from bench.report.pages import RESULTS
from zbroker.testing import lan


def test_a_wait_counts_from_when_a_value_was_due_and_a_failed_value_waits_until_now():
    now = [0.0]

    def send_slowly(partition, _value, on_outcome):
        now[0] += 3
        on_outcome(partition != 2)

    writer = Writer(send_slowly, 3, lambda: now[0])
    writer.run(0.0, size=1, count=4, pause_s=1.0)
    now[0] = 100
    assert writer.progress() == (3, 1, 12)
    assert writer.waits(since=1, until=4) == [5, 9, 98]


def test_values_that_a_blocked_client_has_not_taken_wait_too():
    seen = []
    writer = Writer(lambda *_: seen.append(writer.waits(since=0, until=3)), 1, lambda: 10.0)
    writer.run(0.0, size=1, count=3, pause_s=1.0)
    assert seen[0] == [8, 9, 10]


def test_a_doubled_record_does_not_make_up_for_a_missing_record():
    ledger = Ledger(["group", "queue"])
    first = ledger.on_send(0)
    second = ledger.on_send(10)
    for reader, number, now in (("group", first, 7), ("group", second, 12), ("queue", first, 1), ("queue", first, 2)):
        ledger.on_arrival(reader, number, now)
    assert ledger.balance(since=0) == (1, 1, 7)
    ledger.on_arrival("queue", second, 13)
    assert ledger.balance(since=10) == (0, 1, 3)


def test_each_drop_counts_once_and_a_move_is_no_drop():
    counter = DropCounter()
    for replicas, in_sync, count in (
        ("abc", "abc", 0),
        ("abcd", "abc", 0),
        ("bcd", "bcd", 0),
        ("bcd", "b", 2),
        ("bcd", "bc", 2),
        ("bcd", "b", 3),
    ):
        counter.on_look({"t/0": (replicas, in_sync)})
        assert counter.count == count


@pytest.mark.parametrize(
    ("case", "metric", "values", "verdict"),
    [
        ("throughput", cases.SHARE, [70, 80, 90], "at least 80: met"),
        ("throughput", cases.BYTES, [3.5], "at most 3.4: **missed**"),
        ("import", cases.SHARE, [70], ""),
        ("move", cases.DROPS, [0, 0, 1], "0: **missed**"),
        ("growth", cases.GAIN, [160, 169, 200], "at least 170: **missed**"),
        ("shrinking", cases.LOST, [0, 0, 1], "0: **missed**"),
        ("shrinking", cases.DOUBLED, [0, 0, 1], "0: **missed**"),
    ],
)
def test_goals(case, metric, values, verdict):
    assert goals.describe(Row("lan", case, "zbroker", "", True, metric, values)) == verdict


def test_a_short_or_partial_run_is_not_published(tmp_path):
    shutil.copy(RESULTS / "lan-peers.json", tmp_path)
    results = Results.read(RESULTS / "lan.json")
    results.head["seconds"] = 1
    del results.rows[1:]
    results.write(tmp_path / "lan.json")
    with pytest.raises(SystemExit, match=r"--seconds.*is missing"):
        page.publishable(tmp_path)


@pytest.mark.processes
@pytest.mark.slow
def test_an_import_and_a_move_are_limited_by_the_links(tmp_path, monkeypatch):
    if reason := lan.why_not():
        pytest.skip(reason)
    monkeypatch.setenv("ZBROKER_BENCH_PYTHON", "same")
    options = ["--systems=zbroker", "--case=50 Mbit", "--runs=1", "--seconds=1", f"--json={tmp_path}/lan.json"]
    subprocess.run([sys.executable, "-m", "bench", "lan", *options], cwd=ROOT, check=False)
    results = Results.read(tmp_path / "lan.json")
    figures = {row.metric: row.median for row in results.rows}
    assert (results.failed, figures[cases.ACKNOWLEDGED]) == ([], 100)
    assert figures[cases.SHARE] < 105
    assert figures[cases.DURATION] > 0.45


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_readers_get_each_record_once_while_a_cluster_grows_and_shrinks(tmp_path, monkeypatch):
    if reason := lan.why_not():
        pytest.skip(reason)
    monkeypatch.setenv("ZBROKER_BENCH_PYTHON", "same")
    options = ["--case=growth", "--runs=1", "--seconds=0.5", f"--json={tmp_path}/lan.json"]
    subprocess.run([sys.executable, "-m", "bench", "lan", *options], cwd=ROOT, check=False)
    results = Results.read(tmp_path / "lan.json")
    assert results.failed == []
    assert [row.values for row in results.rows if row.metric in (cases.LOST, cases.DOUBLED)] == [[0]] * 4

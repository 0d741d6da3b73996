"""`python -m bench sql` measures a real port, notices wrong rows, and publishes only whole runs."""

from __future__ import annotations

from decimal import Decimal
from unittest import mock

import pytest

from bench.harness.results import Results, head
from bench.harness.worker import BenchError
from bench.peers.base import Client
from bench.report import pages
from bench.sql import command, goals, site, speed, workload


def run(tmp_path, capsys, *words):
    status = command.main(["--quick", *words, "--json", str(tmp_path / "sql.json")])
    results = Results.read(tmp_path / "sql.json")
    assert results.failed == results.skipped == []
    assert bool(status) == ("MISSED" in capsys.readouterr().out)
    return results


@pytest.fixture(autouse=True)
def _keep_the_keys_of_the_tests(monkeypatch):
    monkeypatch.setattr(command.keys, "choose", lambda _keys: None)


@pytest.mark.processes
@pytest.mark.real_starts
@pytest.mark.slow
@pytest.mark.keyless("the benchmark has no keys")
def test_a_first_answer_counts_the_cpu_time_of_the_database(tmp_path):
    with site.Site(tmp_path, site.QUICK) as place, place.port() as port, port.connect() as connection:
        sql = workload.ONE_DAY.sql(place.short.topic, place.end_ms)
        before = port.cpu_seconds(), port.highest_mib()
        assert connection.execute(sql).rowcount > 0
        assert port.cpu_seconds() > before[0] + 0.05
        assert port.highest_mib() > before[1]
        with open(f"/proc/{port.process.pid}/status") as status:
            [server_kib] = [int(line.split()[1]) for line in status if line.startswith("VmHWM")]
        assert port.highest_mib() > server_kib / 1024 + 30


@pytest.mark.soak
@pytest.mark.keyless("the benchmark has no keys")
@pytest.mark.timeout(900)
def test_every_goal_gets_a_figure(tmp_path, capsys):
    results = run(tmp_path, capsys)
    assert [goal for goal, _ in goals.GOALS.measured(results)] == list(goals.GOALS)
    assert {row.system for row in results.rows} == set(goals.SYSTEMS)


def test_readings_go_on_where_the_last_have_ended():
    producer = mock.Mock()
    readings = workload.Readings(producer, "readings", 0, 200)
    for until_ms in (500, 500, 1000):
        readings.fill(until_ms)
    assert [list(call.kwargs["timestamps"]) for call in producer.send_many.mock_calls] == [[0, 200, 400], [600, 800]]
    assert readings.count == 5


def test_a_wrong_or_missing_row_fails_the_check():
    wanted = [(Decimal(60), "a", 1.5), (Decimal(60), "b", 2.5)]
    speed.check_equal([(60.0, "b", 2.5), (60.0, "a", 1.5)], wanted)
    for wrong in (wanted[1:], [(0.0, "a", 1.5), wanted[1]], [(60.0, "a", 1.51), wanted[1]]):
        with pytest.raises(BenchError, match="PostgreSQL has"):
            speed.check_equal(wrong, wanted)


def whole_run():
    """Returns results in which every figure is 1."""
    results = Results(head(["bench"], {goals.PORT: "DuckDB 2", goals.POSTGRES: "15"}, quick=False, runs=3))
    results.head["commit"] = "abc"
    for goal in goals.GOALS:
        for system in filter(None, (goals.PORT, goal.peer)):
            results.add(goals.SCENARIO, goal.case, system, Client(system, (), frozenset()), goal.metric, 1)
    return results


def test_the_page_says_which_goals_are_met(tmp_path):
    whole_run().write(tmp_path / "sql.json")
    page = pages.sql(tmp_path / "sql.json")
    assert "| the first answer for a day: CPU s | at most 2 | 1 | yes |" in page
    assert "| one sensor's day: time, PostgreSQL's as 1 | at most 0.5 | 1 | **no** |" in page


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda results: results.head.update(quick=True), "--quick"),
        (lambda results: results.rows.pop(), "a figure is missing"),
    ],
)
def test_a_smaller_run_is_not_published(tmp_path, spoil, reason):
    results = whole_run()
    spoil(results)
    results.write(tmp_path / "sql.json")
    with pytest.raises(SystemExit, match=reason):
        pages.sql(tmp_path / "sql.json")

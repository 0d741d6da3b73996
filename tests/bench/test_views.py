"""`python -m bench views` measures real views, notices wrong rows, and publishes only whole runs."""

from __future__ import annotations

import time
from unittest import mock

import pytest

from bench.harness.results import Results, head
from bench.harness.worker import BenchError
from bench.peers.base import Client
from bench.report import pages
from bench.views import command, goals, latency, workload

TINY = ["--scale", "0.002", "--runs", "1", "--seconds", "0.2"]


def run(tmp_path, capsys, *words):
    status = command.main([*TINY, *words, "--json", str(tmp_path / "views.json")])
    results = Results.read(tmp_path / "views.json")
    assert results.failed == results.skipped == []
    assert bool(status) == ("MISSED" in capsys.readouterr().out)
    return results


@pytest.fixture(autouse=True)
def _keep_the_keys_of_the_tests(monkeypatch):
    monkeypatch.setattr(command.keys, "choose", lambda _keys: None)


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.keyless("the benchmark has no keys")
def test_a_restart_is_measured_on_a_view_with_final_rows(tmp_path, capsys):
    ((goal, seconds),) = goals.GOALS.measured(run(tmp_path, capsys, "--case", "restart"))
    assert goal.case == goals.RESTART
    assert seconds > 0


@pytest.mark.soak
@pytest.mark.keyless("the benchmark has no keys")
@pytest.mark.timeout(900)
def test_every_goal_gets_a_figure(tmp_path, capsys):
    results = run(tmp_path, capsys)
    assert [goal for goal, _ in goals.GOALS.measured(results)] == list(goals.GOALS)
    assert {row.system for row in results.rows} == set(goals.SYSTEMS)


@pytest.mark.slow
def test_a_wrong_or_missing_row_fails_the_check():
    readings = workload.Readings(mock.Mock(), "readings", 0)
    readings.fill(101)
    rows = [{"device": f"oven-{device}", "n": 1 if device else 2} for device in range(100)]
    readings.check(workload.COUNT, rows)
    for wrong in (rows[1:], [{"device": "oven-0", "n": 1}, *rows[1:]]):
        with pytest.raises(BenchError, match="oven-0"):
            readings.check(workload.COUNT, wrong)


@pytest.mark.slow
def test_a_reading_counts_as_arrived_with_the_first_result_that_has_it():
    now = time.monotonic()
    results = [(now + 1000, 0), (now + 2000, 2), (now + 3000, 2), (now + 4000, 3)]
    readings = workload.Readings(mock.Mock(), "readings", 0)
    delays = latency.delays_ms(readings, mock.Mock(counted=iter(results).__next__), 0.18)
    assert [round(delay / 1e6) for delay in delays] == [2, 2, 4]


def whole_run():
    """Returns results in which every figure is 1."""
    results = Results(head(["bench"], {goals.VIEW: "DuckDB 2", goals.POSTGRES: "15"}, scale=1, runs=3, seconds=3))
    results.head["commit"] = "abc"
    for goal in goals.GOALS:
        system = goal.peer or goals.VIEW
        results.add(goals.SCENARIO, goal.case, system, Client(system, (), frozenset()), goal.metric, 1)
    return results


def test_the_page_says_which_goals_are_met(tmp_path):
    whole_run().write(tmp_path / "views.json")
    page = pages.views(tmp_path / "views.json")
    assert "| latency of a join: median, ms | at most 500 | 1 | yes |" in page
    assert "| latency of a join: median, PostgreSQL's as 1 | at most 0.5 | 1 | **no** |" in page
    assert "| idle: records written | at most 0 | 1 | **no** |" in page


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda results: results.head.update(scale=0.1), "--scale"),
        (lambda results: results.head.update(seconds=1), "--seconds"),
        (lambda results: results.rows.pop(), "a figure is missing"),
    ],
)
def test_a_smaller_run_is_not_published(tmp_path, spoil, reason):
    results = whole_run()
    spoil(results)
    results.write(tmp_path / "views.json")
    with pytest.raises(SystemExit, match=reason):
        pages.views(tmp_path / "views.json")

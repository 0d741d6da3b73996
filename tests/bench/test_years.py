"""`python -m bench years` measures real commands, notices wrong answers, and publishes only whole runs."""

from __future__ import annotations

import json

import pytest

from bench.harness.results import Results, head
from bench.harness.worker import ROOT, BenchError
from bench.peers.base import Client
from bench.report import pages
from bench.years import cases, command, goals, site, workload


@pytest.mark.processes
@pytest.mark.real_starts
@pytest.mark.slow
@pytest.mark.keyless("the benchmark has no keys")
def test_a_query_is_measured_and_must_count_every_reading(tmp_path):
    with site.Site(tmp_path, site.QUICK) as place:
        readings = place.twentieth
        assert cases.query(place, readings) > 0.05
        place.producer.send(readings.topic, workload.VALUES[0], workload.KEYS[0]).result()
        with pytest.raises(BenchError, match="1,001 instead of 1,000"):
            cases.query(place, readings)


@pytest.mark.soak
@pytest.mark.keyless("the benchmark has no keys")
@pytest.mark.timeout(900)
def test_every_goal_gets_a_figure(tmp_path, monkeypatch):
    monkeypatch.setattr(command.keys, "choose", lambda _keys: None)
    command.main(["--quick", "--against", str(ROOT), "--json", str(tmp_path / "years.json")])
    results = Results.read(tmp_path / "years.json")
    assert results.failed == results.skipped == []
    assert goals.GOALS.are_all_measured(results)


def test_postgresql_gets_the_topics_readings():
    readings = workload.Readings("readings", 450, 10**12)
    records = sorted(record for number in range(workload.PARTITIONS) for record in readings.of_partition(number))
    sent = [
        (key, at, json.loads(value)["celsius"], json.loads(value)["air"]["humidity"]) for at, key, value, _ in records
    ]
    lines = [line.split(b"\t") for line in b"".join(readings.as_table()).splitlines()]
    assert [(key, int(at), float(celsius), float(humidity)) for key, at, celsius, humidity in lines] == sent
    assert len(sent) == 450


def whole_run(path, spoil=lambda _results: None):
    """Writes results in which every figure is 1."""
    versions = {goals.OWN: "DuckDB 2", goals.POSTGRES: "15", goals.CHECKOUT: goals.EARLIER_COMMIT}
    results = Results(head(["bench"], versions, quick=False, runs=3))
    results.head["commit"] = "abc"
    for goal in goals.GOALS:
        for system in filter(None, (goals.OWN, goal.peer)):
            results.add(goals.SCENARIO, goal.case, system, Client(system, (), frozenset()), goal.metric, 1)
    spoil(results)
    results.write(path)
    return path


def test_the_page_says_which_goals_are_met(tmp_path):
    page = pages.years(whole_run(tmp_path / "years.json"))
    assert "| a first conversion: CPU time, that of 0.25.1 as 1 | at most 1.25 | 1 | yes |" in page
    assert "| monthly means: CPU time, PostgreSQL's as 1 | at most 0.5 | 1 | **no** |" in page


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda results: results.head.update(quick=True), "--quick"),
        (lambda results: results.head["versions"].update({goals.CHECKOUT: "changed files"}), "--against"),
        (lambda results: results.rows.pop(), "a figure is missing"),
    ],
)
def test_a_run_that_departs_from_the_method_is_not_published(tmp_path, spoil, reason):
    with pytest.raises(SystemExit, match=reason):
        pages.years(whole_run(tmp_path / "years.json", spoil))

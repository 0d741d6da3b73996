"""`python -m bench queues celery` gives its figures, notices wrong work, and publishes only whole measurements."""

from __future__ import annotations

import pytest

from bench.harness.results import Results, head
from bench.harness.worker import BenchError
from bench.queues import command as queues
from bench.queues.celery import command, goals, site
from bench.report import pages


def whole_run():
    """Each of zbroker's figures is 2, and each of the peers' is 1."""
    results = Results(head(["bench"], dict.fromkeys(goals.SYSTEMS, "1"), runs=3, quick=False) | {"commit": "abc"})
    for goal in goals.GOALS:
        for system in goals.SYSTEMS:
            results.add(goals.SCENARIO, goal.case, system, command.CLIENT, goal.metric, 1 + (system == goals.OWN))
    return results


def test_the_page_says_which_goals_are_met(tmp_path):
    whole_run().write(tmp_path / "celery.json")
    page = pages.celery(tmp_path / "celery.json")
    assert "tasks for each CPU second, the flushing Redis's as 1 | at least 1 | 2 | yes |" in page
    assert "median latency, the flushing Redis's as 1 | at most 1.5 | 2 | **no** |" in page


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda results: results.head.update(quick=True), "--quick"),
        (lambda results: results.rows.pop(0), "a figure is missing"),
    ],
)
def test_a_smaller_run_is_not_published(tmp_path, spoil, reason):
    results = whole_run()
    spoil(results)
    results.write(tmp_path / "celery.json")
    with pytest.raises(SystemExit, match=reason):
        pages.celery(tmp_path / "celery.json")


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.keyless("the benchmark has no keys")
def test_a_repeated_task_is_noticed():
    with site.Site(goals.OWN, goals.DEFAULTS) as place:
        place.start()
        place.run_tasks(2)
        place._sender.go("1 1 0")
        with pytest.raises(BenchError, match="1 were not done"):
            place.run_tasks(1)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.keyless("the benchmark has no keys")
def test_the_quick_form_gives_zbrokers_figures(tmp_path, monkeypatch):
    monkeypatch.setattr(command.keys, "choose", lambda _keys: None)
    status = queues.main(["celery", "--quick", "--peers", "none", "--json", str(tmp_path / "found.json")])
    found = Results.read(tmp_path / "found.json")
    assert found.failed == []
    assert status == 0, "an idle worker polls"
    figures = {(row.case, row.metric): row.median for row in found.rows}
    assert {(goal.case, goal.metric) for goal in goals.GOALS} <= set(figures)
    assert all(value > 0 for (_, metric), value in figures.items() if metric != goals.POLLS)

"""`python -m bench wide` notices cliffs and wrong answers, is not tripped by noise, and publishes only whole runs."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace

import pytest

from bench.harness.results import Results
from bench.harness.worker import BenchError
from bench.report import pages
from bench.wide import clients, command, page, site
from bench.wide.jobs import Floor, Job


def job(name, cost_s, growth=page.LINEAR):
    """Returns a job whose cost is a function of its size. Its floor costs a second."""
    floor = Floor("a floor", lambda place, _size: setattr(place, "cpu_s", 1))
    return Job(name, lambda place, size: setattr(place, "cpu_s", cost_s(size)), floor, growth, 10)


@pytest.fixture
def run(monkeypatch, tmp_path):
    """Runs the command on some jobs without a cluster. Returns its status; the results are in `wide.json`."""

    def run(*jobs, words=()):
        monkeypatch.setattr(command, "FEATURES", {"feature": (site.Setup(), jobs)})
        monkeypatch.setattr(command, "Site", lambda *_: contextlib.nullcontext(SimpleNamespace()))
        monkeypatch.setattr(command.gc, "freeze", lambda: None)
        monkeypatch.setattr("bench.harness.results.commit", lambda: "abc")
        return command.main([*words, "--json", str(tmp_path / "wide.json")])

    return run


@pytest.mark.parametrize(
    ("growth", "power", "status"),
    [(page.CONSTANT, 0, 0), (page.CONSTANT, 1, 1), (page.LINEAR, 1, 0), (page.LINEAR, 2, 1)],
)
def test_a_cost_must_not_grow_faster_than_its_job(run, capsys, growth, power, status):
    assert run(job("job", lambda size: size**power, growth)) == status
    assert ("missed" in capsys.readouterr().out) == bool(status)


@pytest.mark.parametrize(("cost_s", "status"), [(2, 0), (2.1, 1)])
def test_a_gap_must_not_exceed_its_limit(run, capsys, cost_s, status):
    assert run(job("job", lambda _size: cost_s)._replace(gap_max=2)) == status
    assert ("MISSED" in capsys.readouterr().out) == bool(status)


def test_a_suspect_job_is_repeated_before_it_counts(run):
    disturbed = [1, 1, 5, 1, 5, 1, 5]  # the warm-up, and three runs of both sizes
    assert run(job("job", lambda _size: disturbed.pop(0) if disturbed else 1, page.CONSTANT)) == 0


def test_a_wrong_answer_fails_and_the_other_jobs_go_on(run, capsys):
    assert run(job("wrong", lambda size: site.check_readings(b"", size)), job("right", float)) == 1
    _, right, wrong = capsys.readouterr().out.splitlines()
    assert right.startswith("feature: right")
    assert "0 instead of 10" in wrong


def test_the_page_has_the_worst_gap_first(run, tmp_path):
    run(job("near", lambda _size: 2, page.CONSTANT), job("far", float))
    assert pages.wide(tmp_path / "wide.json").splitlines()[-2:] == [
        "| feature: far | 10 and 100 records | 10,000 | 100,000 | 10 | linear | a floor | 1,000 | 100 |",
        "| feature: near | 10 and 100 records | 2,000 | 2,000 | 1 | constant | a floor | 1,000 | 2 |",
    ]


@pytest.mark.parametrize(("words", "reason"), [(["--quick"], "fewer than 3 runs"), (["--case", "job"], "--case")])
def test_a_run_that_departs_from_the_method_is_not_published(run, tmp_path, words, reason):
    run(job("job", float), words=words)
    with pytest.raises(SystemExit, match=reason):
        pages.wide(tmp_path / "wide.json")


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.keyless("the benchmark chooses its keys")
def test_a_real_job_is_measured_and_must_get_every_reading(tmp_path):
    with site.Site(tmp_path, site.Setup(), calls=1) as place:
        clients.read(place, 100)
        assert place.cpu_s > 0
        place.admin.delete_records(place.history(100), 0, 1)
        with pytest.raises(BenchError, match="99 instead of 100"):
            clients.read(place, 100)


@pytest.mark.soak
@pytest.mark.real_starts
@pytest.mark.keyless("the benchmark chooses its keys")
@pytest.mark.timeout(900)
def test_every_job_gets_a_figure(tmp_path, monkeypatch):
    monkeypatch.setenv("_ZBROKER_PACK_REST_MS", "0")
    command.main(["--quick", "--json", str(tmp_path / "wide.json")])
    results = Results.read(tmp_path / "wide.json")
    assert results.failed == results.skipped == []
    assert page.goals(results).are_all_measured(results)

"""Queues whose workers are missing or hang, in simulated time."""

import pytest
from system.test_retention_floors import Site

from zbroker.core.metadata.health import queue_checks
from zbroker.core.queues import pace

HOUR = 3_600_000


@pytest.fixture
def site(monkeypatch):
    """A site whose queue is stalled after 10 s, and without workers after 40 s."""
    monkeypatch.setattr(pace, "SHORT_MS", 2000)
    monkeypatch.setattr(queue_checks, "UNATTENDED_MS", 40_000)
    return Site()


def hold(site, job, seconds, **fields):
    """Renews a lease, as the client's thread does while a handler runs or hangs."""
    for _ in range(seconds // 2):
        site.work(holding=[job.receipt], **{"max_jobs": 0, **fields})
        site.cluster.run(2)


def run_job(site, seconds):
    (job,) = site.take(1)
    hold(site, job, seconds)
    site.work(ack=[job.receipt], max_jobs=0)


def switch_off_for_the_night(site):
    (machine,) = site.cluster.up
    machine.stop()
    site.cluster.run(100)
    machine.start()


@pytest.mark.slow
def test_a_plant_that_is_switched_off_each_night_adds_up_its_days(site):
    site.batch(2)
    found = []
    for _ in range(3):
        site.cluster.run(19)
        found.append("queue_without_workers" in site.findings())
        switch_off_for_the_night(site)
    assert found == [False, False, True]
    run_job(site, 0)
    site.work(leave=True)
    site.cluster.run(2)
    switch_off_for_the_night(site)
    site.cluster.run(10)
    assert "queue_without_workers" not in site.findings()


@pytest.mark.slow
def test_a_worker_that_hangs_is_a_finding_until_it_finishes_also_after_a_restart_of_the_node(site):
    site.batch(4)
    run_job(site, 0)
    (job,) = site.take(1)
    hold(site, job, 8)
    assert "queue_stalled" not in site.findings()
    hold(site, job, 8)
    finding = site.findings()["queue_stalled"]
    assert "has 2 waiting jobs" in finding.sentence
    assert finding.command == "zbroker queue describe q"
    switch_off_for_the_night(site)
    hold(site, job, 6)
    assert "queue_stalled" in site.findings()
    site.work(ack=[job.receipt], max_jobs=0)
    site.cluster.run(2)
    assert "queue_stalled" not in site.findings()


@pytest.mark.slow
def test_jobs_that_always_take_long_are_no_finding(site):
    site.batch(4)
    for _ in range(2):
        (job,) = site.take(1)
        hold(site, job, 24)
        assert "queue_stalled" not in site.findings()
        site.work(ack=[job.receipt], max_jobs=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("jobs", "asks"), [(2, {}), (4, {"max_jobs": 1, "partitions": {"t": []}})], ids=["none waits", "a thread is free"]
)
def test_one_long_job_is_no_finding_if_it_holds_up_no_other(site, jobs, asks):
    site.batch(jobs)
    run_job(site, 0)
    hold(site, *site.take(1), 20, **asks)
    assert "queue_stalled" not in site.findings()


def test_a_weekly_long_job_stays_usual_among_short_jobs_and_a_single_one_is_forgotten():
    measured = pace.Pace()
    longest = []
    for day in range(1, 32):
        now = day * pace.DAY
        measured.on_finished(now - (HOUR - day if day in (1, 8, 15) else 10), now)
        longest.append(measured.longest_job)
    assert longest == [HOUR - 1] * 23 + [pace.SHORT_MS] * 8

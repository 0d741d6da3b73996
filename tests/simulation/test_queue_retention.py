"""Retention never takes a job in silence, and a job never keeps a log in silence.

Users of other queues report both: expiry deletes delayed jobs, and one forgotten job fills the disk.
"""

from __future__ import annotations

import pytest
from simulation.queue_scenario import QUEUE, QueueScenario

from zbroker.protocol import messages

AGING = {"retention": "1s", "segment_age": "1s"}
PATIENCE = 30.0
"""Simulated seconds. Many times what retention takes when nothing holds it."""


def aging(nodes: int = 1, **settings: int | str) -> QueueScenario:
    scenario = QueueScenario(settings, nodes=nodes, **AGING)
    scenario.observer.aging.add("t")
    return scenario


def starts(scenario: QueueScenario) -> set[int]:
    """Where the topic's log begins on the nodes that are up."""
    kept = [machine.broker.replica_manager.find(scenario.topic_id, 0) for machine in scenario.cluster.up]
    return {partition.log.start_offset for partition in kept if partition is not None}


def expires(scenario: QueueScenario, up_to: int) -> None:
    scenario.cluster.run_until(lambda: starts(scenario) == {up_to}, PATIENCE, f"records expire up to {up_to}")


def holds(scenario: QueueScenario) -> list[messages.Finding]:
    findings = scenario.admin.call(messages.Metadata(include_findings=True)).findings
    return [finding for finding in findings if finding.code == "queue_holds_retention"]


def wait_until_said(scenario: QueueScenario, *, is_held: bool) -> None:
    until = scenario.cluster.now + PATIENCE
    while bool(holds(scenario)) != is_held:
        assert scenario.cluster.now < until, holds(scenario)
        scenario.cluster.run(1)


@pytest.mark.slow
def test_a_delayed_job_outlives_its_retention_through_fail_overs_and_that_is_said() -> None:
    scenario = aging(nodes=3)
    cluster = scenario.cluster
    worker = scenario.worker()
    scenario.done(scenario.put(3))
    expires(scenario, 3)
    (delayed,) = scenario.put(delay=40_000)
    scenario.done(scenario.put(3))
    wait_until_said(scenario, is_held=True)
    (finding,) = holds(scenario)
    assert QUEUE in finding.command.split()

    for victims in (lambda: [scenario.coordinator], lambda: [scenario.leader], lambda: cluster.up):
        for machine in victims():
            machine.lose_power()
        cluster.run(2)
        cluster.form()
        cluster.run(3)
    assert (starts(scenario), delayed.last) == ({3}, None)

    scenario.done([delayed], 60)
    expires(scenario, 7)
    wait_until_said(scenario, is_held=False)
    assert [attempt.job.offset for attempt in worker.attempts] == [0, 1, 2, 4, 5, 6, 3]
    assert scenario.describe().lost == 0


@pytest.mark.slow
def test_jobs_wait_for_their_first_worker() -> None:
    scenario = aging()
    jobs = scenario.put(3)
    wait_until_said(scenario, is_held=True)
    assert starts(scenario) == {0}
    scenario.worker()
    scenario.done(jobs)
    expires(scenario, 3)


@pytest.mark.slow
@pytest.mark.parametrize("way_out", ["redrive", "discard", "keep_dead", "hold_retention", "delete_queue"])
def test_a_dead_job_keeps_the_log_until_somebody_decides(way_out: str) -> None:
    scenario = aging(keep_dead="40s" if way_out == "keep_dead" else "14d")
    outcomes = iter(["reject"])
    scenario.worker(handler=lambda _attempt: (0, next(outcomes, "ack"), None))
    dead, *others = scenario.put(3)
    scenario.done(others)
    wait_until_said(scenario, is_held=True)
    scenario.cluster.run(10)
    assert (starts(scenario), scenario.describe().dead) == ({0}, 1)

    if way_out == "redrive":
        scenario.observer.redriven.add(None)
        scenario.admin.call(messages.AlterJobs(queue=QUEUE, action="redrive"))
        scenario.done([dead])
    elif way_out == "keep_dead":
        scenario.cluster.run(20)
    else:
        scenario.observer.discarded.add(dead.place)
        requests = {
            "discard": messages.AlterJobs(queue=QUEUE, action="discard"),
            "hold_retention": messages.DeclareQueue(queue=QUEUE, settings={"hold_retention": "no"}),
            "delete_queue": messages.DeleteQueue(queue=QUEUE),
        }
        scenario.admin.call(requests[way_out])
    expires(scenario, 3)
    wait_until_said(scenario, is_held=False)


@pytest.mark.slow
def test_a_leader_that_does_not_hear_the_coordinator_deletes_nothing() -> None:
    scenario = aging(nodes=3)
    cluster = scenario.cluster
    jobs = scenario.put(3)
    cluster.run(6)
    leader = scenario.leader
    for machine in scenario.followers:
        machine.kill()
    leader.kill()
    leader.start()
    cluster.run(10)
    cluster.form()
    cluster.run(10)
    assert starts(scenario) == {0}
    scenario.worker()
    scenario.done(jobs)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["hold_retention", "retention_size", "delete_records"])
def test_jobs_that_are_deleted_all_the_same_count_as_lost(cause: str) -> None:
    settings = {"hold_retention": "no" if cause == "hold_retention" else "yes"}
    topic = {"hold_retention": AGING, "retention_size": {"retention_size": "2KiB", "segment_size": "1KiB"}}
    scenario = QueueScenario(settings, nodes=1, **topic.get(cause, {}))
    first = scenario.worker()
    (delayed,) = scenario.put(delay=20_000)
    scenario.done(scenario.put())
    first.leave()
    scenario.cluster.run(0.1)
    waiting = [job for _ in range(30) for job in scenario.put()]
    if cause == "delete_records":
        scenario.admin.call(messages.DeleteRecords(topic="t", before_offset=10))
    scenario.cluster.run(20)
    (start,) = starts(scenario)
    assert start > 2

    scenario.worker(hand=10)
    scenario.done([*waiting[start - 2 :], *scenario.put()])
    scenario.cluster.run(2)
    queue = scenario.describe()
    assert (queue.waiting, queue.delayed, queue.leased, queue.lost) == (0, 0, 0, start - 1)
    assert delayed.last is None

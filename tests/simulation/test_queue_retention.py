"""Retention never takes a job in silence, and a job never keeps a log in silence.

Users of other queues report both: expiry deletes delayed jobs, and one forgotten job fills the disk.
"""

from __future__ import annotations

import pytest
from simulation.queue_copies import committed_copies, files_with
from simulation.queue_scenario import QUEUE, QueueScenario

from zbroker.core.broker.coordinator import queue_shard
from zbroker.core.broker.partitions.bundler import Bundler
from zbroker.core.log.packs.packer import PackTools
from zbroker.core.queues import copier
from zbroker.errors import UnsupportedVersion
from zbroker.protocol import messages
from zbroker.protocol.erasures import make_erasure
from zbroker.protocol.features import COPY_LEVEL
from zbroker.shared.topics import QUEUES_TOPIC
from zbroker.testing.simulator.errors import InvariantViolated

AGING = {"retention": "1s", "segment_age": "1s"}
PATIENCE = 30.0
"""Simulated seconds. Many times what retention takes when nothing holds it."""


def aging(nodes: int = 1, level: int | None = None, **settings: int | str) -> QueueScenario:
    scenario = QueueScenario(settings, nodes=nodes, feature_level=level, **AGING)
    scenario.observer.aging.add("t")
    return scenario


def starts(scenario: QueueScenario) -> set[int]:
    """Where the topic's log begins on the nodes that are up."""
    kept = [machine.broker.replica_manager.find(scenario.topic_id, 0) for machine in scenario.cluster.up]
    return {partition.log.start_offset for partition in kept if partition is not None}


def expires(scenario: QueueScenario, up_to: int) -> None:
    scenario.cluster.run_until(lambda: starts(scenario) == {up_to}, PATIENCE, f"records expire up to {up_to}")


def copies(scenario: QueueScenario) -> set[bytes]:
    return committed_copies(scenario.cluster, scenario.invariants, QUEUE)


def holds(scenario: QueueScenario) -> list[messages.Finding]:
    findings = scenario.admin.call(messages.Metadata(include_findings=True)).findings
    return [finding for finding in findings if finding.code == "queue_holds_retention"]


def wait_until_said(scenario: QueueScenario, *, is_held: bool) -> None:
    until = scenario.cluster.now + PATIENCE
    while bool(holds(scenario)) != is_held:
        assert scenario.cluster.now < until, holds(scenario)
        scenario.cluster.run(1)


@pytest.mark.slow
def test_a_delayed_job_runs_from_its_copy_after_fail_overs() -> None:
    scenario = aging(nodes=3)
    cluster = scenario.cluster
    worker = scenario.worker()
    scenario.done(scenario.put(3))
    expires(scenario, 3)
    (delayed,) = scenario.put(delay=40_000)
    scenario.done(scenario.put(3))
    expires(scenario, 7)

    for victims in (lambda: [scenario.coordinator], lambda: [scenario.leader], lambda: cluster.up):
        for machine in victims():
            machine.lose_power()
        cluster.run(2)
        cluster.form()
        cluster.run(3)
    assert (starts(scenario), delayed.last) == ({7}, None)
    assert not any(machine.broker.replica_manager.find(scenario.topic_id, 0).log.size for machine in cluster.up)

    scenario.done([delayed], 60)
    assert (holds(scenario), copies(scenario)) == ([], set())
    assert [attempt.job.offset for attempt in worker.attempts] == [0, 1, 2, 4, 5, 6, 3]
    assert scenario.describe().lost == 0


@pytest.mark.slow
def test_jobs_wait_for_their_first_worker() -> None:
    scenario = aging()
    jobs = scenario.put(3)
    wait_until_said(scenario, is_held=True)
    assert starts(scenario) == {0}
    (finding,) = holds(scenario)
    assert finding.sentence.endswith("Job t/0/0 waits for a worker: start one, or more")
    assert QUEUE in finding.command.split()
    scenario.worker()
    scenario.done(jobs)
    expires(scenario, 3)


@pytest.mark.slow
@pytest.mark.parametrize("way_out", ["redrive", "discard", "keep_dead", "hold_retention", "delete_queue", "upgrade"])
def test_a_dead_job_keeps_the_log_before_the_upgrade_is_finished(way_out: str) -> None:
    scenario = aging(level=COPY_LEVEL - 1, keep_dead="40s" if way_out == "keep_dead" else "14d")
    outcomes = iter(["reject"])
    scenario.worker(handler=lambda _attempt: (0, next(outcomes, "ack"), None))
    dead, *others = scenario.put(3)
    scenario.done(others)
    wait_until_said(scenario, is_held=True)
    scenario.cluster.run(10)
    assert (starts(scenario), scenario.describe().dead) == ({0}, 1)
    assert "finish-upgrade" in holds(scenario)[0].sentence

    if way_out == "redrive":
        scenario.observer.redriven.add(None)
        scenario.admin.call(messages.AlterJobs(queue=QUEUE, action="redrive"))
        scenario.done([dead])
    elif way_out == "upgrade":
        scenario.cluster.up[0].kill()
        scenario.cluster.settings = {**scenario.cluster.settings, "feature_level": COPY_LEVEL}
        scenario.cluster.form()
        scenario.admin.call(messages.FinishUpgrade())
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


# Copies ---


def with_a_copied_dead_job(nodes: int = 1, outcomes=("reject",)):
    scenario = aging(nodes)
    left = iter(outcomes)
    scenario.worker(handler=lambda _attempt: (0, next(left, "ack"), None))
    (dead,) = scenario.put(key=b"Alice Example")
    scenario.done(scenario.put(2))
    expires(scenario, 3)
    return scenario, dead


@pytest.mark.slow
def test_a_dead_job_keeps_its_copy_through_redrives_and_fail_overs() -> None:
    scenario, dead = with_a_copied_dead_job(3, ["reject", "ack", "ack", "retry", "release", "reject"])
    scenario.observer.redriven.add(None)
    scenario.admin.call(messages.AlterJobs(queue=QUEUE, action="redrive"))
    scenario.cluster.run_until(lambda: dead.outcomes["reject"] == 2, 20, "the job is dead again")
    scenario.cluster.run(1)
    scenario.coordinator.lose_power()
    scenario.cluster.run(8)
    (job,) = scenario.admin.call(messages.ListJobs(queue=QUEUE)).jobs
    assert (job.record.key, job.record.value) == (dead.key, dead.value)
    with pytest.raises(UnsupportedVersion, match="upgrade the client"):
        scenario.admin.call(messages.ListJobs(queue=QUEUE, state="all"))
    scenario.admin.call(messages.AlterJobs(queue=QUEUE, action="redrive"))
    scenario.done([dead])
    assert (scenario.describe().lost, copies(scenario)) == (0, set())


@pytest.mark.slow
def test_a_copy_that_is_not_committed_frees_nothing() -> None:
    send, unsent = Bundler.send_append, set()

    def send_append(self, node, message, batches, *more, **named):
        if not (batches and message.topic_id in unsent):
            send(self, node, message, batches, *more, **named)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Bundler, "send_append", send_append)
        scenario = QueueScenario(nodes=3, retention="4s", segment_age="1s")
        scenario.observer.aging.add("t")
        scenario.worker(handler=lambda _attempt: (0, "reject", None))
        scenario.put()
        scenario.cluster.run(1)
        unsent.add(scenario.invariants.metadata.topic_ids[QUEUES_TOPIC])
        scenario.cluster.run(20)
        assert (starts(scenario), copies(scenario)) == ({0}, set())
        unsent.clear()
        expires(scenario, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "limit", [(copier, "QUEUE_BYTES_MAX"), (queue_shard, "COPIES_BYTES_MAX")], ids=["queue", "all"]
)
def test_without_room_a_job_holds_the_log_and_that_is_said(monkeypatch, limit) -> None:
    monkeypatch.setattr(*limit, 1)
    scenario, dead = with_a_copied_dead_job()
    (delayed,) = scenario.put(delay=45_000)
    scenario.done(scenario.put())
    wait_until_said(scenario, is_held=True)
    assert "Job t/0/3 is delayed or dead, and the queue cannot keep a copy" in holds(scenario)[0].sentence
    assert "room for copies is used up" in holds(scenario)[0].sentence
    assert starts(scenario) == {3}
    scenario.observer.redriven.add(None)
    scenario.admin.call(messages.AlterJobs(queue=QUEUE, action="redrive"))
    expires(scenario, 5)
    assert (dead.is_confirmed, copies(scenario)) == (True, {delayed.value})


def on_disks(scenario: QueueScenario, wanted: bytes) -> list[str]:
    machines = scenario.cluster.machines.values()
    return [f"{machine.name}:{path}" for machine in machines for path in files_with(machine.disk, wanted)]


def erasing(scenario: QueueScenario) -> tuple[str, ...]:
    return scenario.admin.call(messages.Metadata(topics=["t"])).topics[0].erasing


@pytest.mark.slow
@pytest.mark.parametrize("before", ["nothing", "discard", "delete_queue", "coordinator_down", "restarts"])
def test_an_erasure_removes_a_copy_from_all_disks(before: str) -> None:
    scenario, dead = with_a_copied_dead_job(3)
    cluster = scenario.cluster
    scenario.observer.discarded.add(dead.place)
    assert len(on_disks(scenario, dead.key)) >= 3
    down = scenario.coordinator
    if before == "discard":
        scenario.admin.call(messages.AlterJobs(queue=QUEUE, action="discard"))
    elif before == "delete_queue":
        scenario.admin.call(messages.DeleteQueue(queue=QUEUE))
    elif before == "coordinator_down":
        down.kill()
        cluster.run(5)
    erasure = make_erasure("e", [(3, scenario.state.epoch)], [dead.key])
    scenario.admin.call(messages.EraseRecords(name="t", topic_id=scenario.topic_id, erasure=erasure))
    if before == "coordinator_down":
        cluster.run(15)
        assert erasing(scenario) == (down.name,)
        cluster.form()
    for _ in range(3 * (before == "restarts")):
        cluster.pack_tools = PackTools(swap_delay_ms=2000)  # so that the replicas of `__queues` wait for their turns
        cluster.run(0.15)
        for machine in cluster.up:
            machine.lose_power()
        cluster.form()
    until = cluster.now + PATIENCE
    while erasing(scenario):
        assert cluster.now < until
        cluster.run(0.05)
    if left := on_disks(scenario, dead.key):
        raise InvariantViolated(f"erasure-bytes: {left} have an erased job")
    if before != "delete_queue":
        assert (scenario.describe().dead, scenario.describe().lost) == (0, 0)


@pytest.mark.slow
def test_the_copies_of_a_deleted_topic_leave_the_disks() -> None:
    scenario, dead = with_a_copied_dead_job(3)
    scenario.admin.delete_topic("t")
    scenario.cluster.run(10)
    assert on_disks(scenario, dead.key) == []

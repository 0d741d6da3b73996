"""Faults of queues that random histories meet only rarely, by script."""

from __future__ import annotations

from simulation.queue_scenario import QUEUE, QueueScenario

from zbroker.broker.partitions.partition import partition_folder
from zbroker.errors import InvalidRequest
from zbroker.protocol.messages import Work
from zbroker.testing.simulator.cluster import Machine
from zbroker.testing.simulator.timeline import MS, SECOND


def test_a_coordinator_hears_of_a_leader_that_is_elected_right_after_its_start() -> None:
    scenario = QueueScenario(nodes=1, fsync="never")
    scenario.worker()
    scenario.done(scenario.put())
    scenario.leader.lose_power()
    scenario.cluster.form()
    scenario.done(scenario.put())


def test_a_frozen_worker_knows_that_its_job_is_lost_before_another_gets_it() -> None:
    scenario = QueueScenario({"lease": "1s"}, nodes=1)
    slow = scenario.worker(handler=lambda _attempt: (60 * SECOND, "ack", None))
    (job,) = scenario.put()
    scenario.cluster.run_until(lambda: job.last, 5, "it begins")
    other = scenario.worker()
    scenario.cluster.run(3)
    slow.freeze()
    scenario.done([job])
    assert [attempt.job.attempt for attempt in (*slow.attempts, *other.attempts)] == [1, 2]


def test_a_request_that_comes_late_releases_nothing() -> None:
    scenario = QueueScenario(nodes=1)
    slow = scenario.worker(handler=lambda _attempt: (3 * SECOND, "ack", None))
    (job,) = scenario.put()
    scenario.cluster.run_until(lambda: job.last, 5, "it begins")
    other = scenario.worker()
    late = scenario.ask("n1", Work(queue=QUEUE, worker_id=slow.name, number=1))
    scenario.done([job])
    assert isinstance(late[0], InvalidRequest)
    assert not other.attempts


def test_a_coordinator_that_is_cut_off_confirms_no_ack() -> None:
    scenario = QueueScenario()
    worker = scenario.worker(handler=lambda _attempt: (200 * MS, "ack", None))
    (job,) = scenario.put()
    scenario.cluster.run_until(lambda: job.last, 5, "it begins")
    old = scenario.coordinator
    scenario.cut_off(old)
    scenario.cluster.run(0.4)
    old.lose_power()
    scenario.done([job, *scenario.put()])
    assert [attempt.job.offset for attempt in worker.attempts] == [0, 1]


def test_a_worker_that_starts_as_the_cluster_fails_goes_on_when_that_is_back() -> None:
    scenario = QueueScenario()
    cluster, (job,) = scenario.cluster, scenario.put()
    coordinator = scenario.coordinator
    worker = scenario.worker()
    cluster.network.cut(worker.name, coordinator.name)
    cluster.run(0.5)
    for machine in cluster.up:
        machine.lose_power()
    cluster.network.mend()
    cluster.run(5)
    cluster.form()
    cluster.run_until(lambda: job.is_confirmed or worker.errors, 20, "the job is done")
    assert not worker.errors


def test_a_job_that_is_damaged_only_at_its_leader_comes_from_another_replica() -> None:
    scenario = QueueScenario()
    (job,) = scenario.put()
    others = scenario.put(3)
    scenario.cluster.run(1)
    machine, folder = scenario.leader, partition_folder(scenario.topic_id, 0)
    copy = machine.disk_logs.of(folder)
    copy.is_suspect = copy.is_damaged_on_purpose = True
    machine.disk.flip_bits(f"{folder}/{0:020}.log", 105, 1)
    scenario.worker()
    scenario.done([job, *others], 60)
    assert scenario.describe().lost == 0
    assert scenario.state.epoch > 0, "nobody has met the damage"


def test_a_long_job_runs_once_through_fail_overs() -> None:
    scenario = QueueScenario({"lease": "2s"})
    cluster = scenario.cluster
    slow = scenario.worker(handler=lambda _attempt: (12 * SECOND, "ack", None))
    (job,) = scenario.put()
    cluster.run_until(lambda: job.last, 5, "it begins")
    other = scenario.worker()
    for fail in (Machine.kill, Machine.freeze):
        fail(scenario.coordinator)
        cluster.run(4)
        cluster.heal()
        cluster.run(1)
    scenario.done([job])
    assert (len(slow.attempts), len(other.attempts)) == (1, 0)

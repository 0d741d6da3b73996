"""Faults of queues that random histories meet only rarely, by script."""

from __future__ import annotations

import random

import pytest
from simulation.queue_purges import Purger
from simulation.queue_scenario import QUEUE, QueueScenario

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.errors import InvalidRequest, ServersUnreachable
from zbroker.protocol.messages import DeclareQueue, ListJobs, Work
from zbroker.testing.simulator.cluster import Machine
from zbroker.testing.simulator.timeline import MS, SECOND


@pytest.mark.slow
def test_a_coordinator_hears_of_a_leader_that_is_elected_right_after_its_start() -> None:
    scenario = QueueScenario(nodes=1, fsync="never")
    scenario.worker()
    scenario.done(scenario.put())
    scenario.leader.lose_power()
    scenario.cluster.form()
    scenario.done(scenario.put())


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_purge_holds_through_a_fail_over_and_its_copies_take_nothing() -> None:
    scenario = QueueScenario()
    scenario.put(3)
    purger = Purger(scenario.cluster, scenario.observer, random.Random(0))
    purger.purge()
    scenario.cluster.run_until(lambda: not purger.is_busy, 5, "the purge returns")
    later = scenario.put()
    scenario.coordinator.lose_power()
    scenario.cluster.run(4)
    assert scenario.describe().lost == 0
    worker = scenario.worker()
    scenario.done(later)
    assert [attempt.job.offset for attempt in worker.attempts] == [3]


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [5, 40])
def test_a_worker_that_starts_as_the_cluster_fails_goes_on_when_that_is_back(seconds) -> None:
    scenario = QueueScenario()
    cluster, (job,) = scenario.cluster, scenario.put()
    coordinator = scenario.coordinator
    worker = scenario.worker()
    cluster.network.cut(worker.name, coordinator.name)
    cluster.run(0.5)
    worker.connection_lost(coordinator.name)
    for machine in cluster.up:
        machine.lose_power()
    cluster.network.mend()
    cluster.run(seconds)
    cluster.form()
    cluster.run_until(lambda: job.is_confirmed or worker.raised, 20, "the job is done")
    assert not worker.raised


@pytest.mark.slow
def test_a_worker_that_starts_cut_off_from_its_coordinator_is_told_and_can_try_again() -> None:
    scenario = QueueScenario()
    cluster, jobs = scenario.cluster, scenario.put()
    coordinator = scenario.coordinator
    worker = scenario.worker()
    cluster.network.cut(worker.name, coordinator.name)
    cluster.run(1)
    worker.connection_lost(coordinator.name)  # as a socket says that cannot connect
    cluster.run_until(lambda: worker.raised, 30, "it is told")
    assert isinstance(worker.raised[0], ServersUnreachable)
    assert worker.raised[0].details["node"] == coordinator.name
    cluster.network.mend()
    scenario.done(jobs)


@pytest.mark.slow
def test_a_worker_that_leaves_twice_fails_its_job_once() -> None:
    scenario = QueueScenario(nodes=1)
    worker = scenario.worker(handler=lambda _attempt: (60 * SECOND, "ack", None))
    (job,) = scenario.put()
    scenario.cluster.run_until(lambda: job.last, 5, "it begins")
    worker.crash()
    receipt = job.last.job._receipt
    for number, lost in (1000, []), (1001, [receipt]):  # as if the first answer had not arrived
        answers = scenario.ask(
            "n1", Work(queue=QUEUE, worker_id=worker.name, number=number, holding=[receipt], leave=True)
        )
        scenario.cluster.run(0.5)
        assert answers[0].lost == lost
    assert [each.attempts for each in scenario.admin.call(ListJobs(queue=QUEUE, state="delayed")).jobs] == [1]


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_description_says_that_it_lacks_a_partition_without_a_leader() -> None:
    scenario = QueueScenario()
    cluster = scenario.cluster
    for topic in "u", "v":  # two, so that one is not on the coordinator's node
        scenario.admin.create_topic(topic, partitions=1, replicas=1)
    scenario.admin.call(DeclareQueue(queue=QUEUE, topics=["u", "v"]))
    leaders = {scenario.invariants.metadata.topic_by_name(topic).partitions[0].leader: topic for topic in "uv"}
    node = min(leaders.keys() - {scenario.coordinator.name})
    scenario.put(2, leaders[node])
    cluster.machines[node].kill()
    for seconds in 0, 5:  # before and after the controller has noticed
        cluster.run(seconds)
        assert scenario.describe().incomplete
    cluster.heal()
    cluster.run_until(lambda: len(cluster.up) == 3, 20, "the node is back")
    cluster.run(5)
    found = scenario.describe()
    assert (found.waiting, found.incomplete) == (2, False)

"""What queues keep from retention, and what their findings and metrics say, in simulated time."""

import itertools
from collections import Counter
from types import SimpleNamespace

import pytest
from simulation.scenario import Scenario

from zbroker.core.groups.records import partition_of
from zbroker.core.metadata.health import queue_checks
from zbroker.core.metadata.health.queue_report import QueueReport
from zbroker.core.queues import ledger
from zbroker.node.monitoring import metrics
from zbroker.protocol import messages as m
from zbroker.protocol.batch import encode_batch

NUMBERS = itertools.count(1)
EXPIRED = 9
"""Seconds after which a record has expired, and a floor above it has been told."""


class Site(Scenario):
    """The queue `q` on the topic `t`, whose records expire after a second."""

    def __init__(self, nodes=1, **topic):
        super().__init__(nodes=nodes, retention="1s", **topic)
        self.declare()

    def declare(self, name="q", **settings):
        self.admin.call(m.DeclareQueue(queue=name, topics=["t"], settings=settings))

    def fill(self, count):
        """Sends records, each into a segment of its own."""
        for _ in range(count):
            self.takes()
            self.cluster.run(2.5)

    def work(self, queue="q", **fields):
        node = self.admin.call(m.FindCoordinator(queue=queue)).node
        return self.admin.call(m.Work(queue=queue, worker_id="w", number=next(NUMBERS), **fields), node=node)

    def take(self, count, queue="q"):
        jobs, deadline = [], self.cluster.now + 20
        while len(jobs) < count:
            assert self.cluster.now < deadline, jobs
            holding = [job.receipt for job in jobs]
            jobs += self.work(queue, holding=holding, max_jobs=count - len(jobs), max_wait=1000).jobs
        return jobs

    def starts(self, after=EXPIRED):
        self.cluster.run(after)
        return {machine.broker.partitions[self.topic_id][0].log.start_offset for machine in self.cluster.up}

    def findings(self):
        return {each.code: each for each in self.admin.call(m.Metadata(include_findings=True)).findings}


@pytest.mark.slow
def test_records_stay_from_the_oldest_waiting_or_leased_job_on_and_a_finding_says_so():
    site = Site()
    site.fill(4)
    assert site.starts(18) == {0}
    held = site.findings()["queue_holds_retention"]
    assert (held.subject, held.command, held.unhealthy) == ("q", "zbroker queue describe q", False)
    assert "keeps t/0 beyond its retention, and the disk fills meanwhile. Job t/0/0 waits for a worker" in held.sentence
    first, second, third, fourth = (job.receipt for job in site.take(4))
    site.work(ack=[first, fourth], reject=[m.Failure(receipt=third, error="no\nphoto")], holding=[second])
    assert site.starts() == {1}
    site.work(ack=[second])
    assert site.starts() == {4}
    assert r"has 1 dead job (one with the error 'no\nphoto')" in site.findings()["queue_dead_jobs"].sentence
    site.admin.call(m.AlterJobs(queue="q", action="discard"))
    site.cluster.run(EXPIRED)
    assert site.findings() == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    "request_",
    [
        m.DeleteQueue(queue="slow"),
        m.DeclareQueue(queue="slow", settings={"hold_retention": "no"}),
    ],
    ids=["deleted", "holds no more"],
)
def test_the_slowest_queue_holds_a_topic_until_it_lets_go(request_):
    site = Site()
    site.declare("slow")
    site.fill(3)
    site.work(ack=[job.receipt for job in site.take(2)], leave=True)
    assert site.starts() == {0}
    site.admin.call(request_)
    assert site.starts(3) == {2}


@pytest.mark.slow
def test_a_name_that_is_used_again_does_not_inherit_a_floor():
    site = Site()
    site.admin.call(m.AlterTopic(name="t", settings={"retention": "forever", "segment_age": "1s"}))
    site.fill(2)
    site.work(ack=[job.receipt for job in site.take(2)])
    site.cluster.run(6)
    site.admin.call(m.DeleteQueue(queue="q"))
    site.declare()
    site.admin.call(m.AlterTopic(name="t", settings={"retention": "1s"}))
    assert site.starts() == {0}


@pytest.mark.slow
def test_size_deletes_in_spite_of_a_hold_and_the_loss_is_a_finding():
    site = Site()
    site.fill(3)
    site.admin.call(m.AlterTopic(name="t", settings={"retention_size": 0}))
    assert site.starts(3) == {3}
    site.work(max_jobs=1, max_wait=1000)
    site.cluster.run(2)
    assert site.findings()["queue_lost_jobs"].count == 3


@pytest.mark.slow
def test_jobs_that_wait_for_long_without_a_worker_are_a_finding(monkeypatch):
    monkeypatch.setattr(queue_checks, "UNATTENDED_MS", 10_000)
    site = Site()
    site.cluster.run(12)
    assert "queue_without_workers" not in site.findings()
    site.batch(2)
    site.cluster.run(8)
    assert "queue_without_workers" not in site.findings()
    site.cluster.run(10)
    assert "has 2 waiting jobs, and has had no worker" in site.findings()["queue_without_workers"].sentence
    site.take(1)
    site.cluster.run(2)
    assert "queue_without_workers" not in site.findings()


def test_a_malformed_header_is_named_by_a_finding():
    site = Site()
    batch = encode_batch([(0, None, b"job", (("zbroker-delay", b"soon"),))], base_timestamp=1, max_timestamp=1)
    site.ask("n1", m.Produce(topic="t"), batch)
    assert site.work(max_jobs=1, max_wait=1000).jobs == []
    site.cluster.run(2)
    assert "zbroker-delay" in site.findings()["queue_dead_jobs"].sentence


@pytest.mark.parametrize("order", ["none", "key"])
def test_the_finding_of_an_ordered_queue_says_that_a_redriven_job_comes_last(order):
    site = Site()
    site.declare("rows", order=order)
    site.batch(1)
    (job,) = site.take(1, "rows")
    site.work("rows", reject=[m.Failure(receipt=job.receipt, error="no database")])
    site.cluster.run(2)
    assert ("after the later jobs of its key" in site.findings()["queue_dead_jobs"].sentence) == (order == "key")


def test_a_full_queue_is_a_finding_until_there_is_room(monkeypatch):
    monkeypatch.setattr(ledger, "PAGES_BYTES_MAX", 1)
    site = Site()
    site.batch(2)
    site.work(reject=[m.Failure(receipt=site.take(1)[0].receipt)])
    assert site.work(max_jobs=1, max_wait=2000).jobs == []
    full = site.findings()["queue_full"]
    assert (full.subject, full.command, full.unhealthy) == ("q", "zbroker queue jobs q --state dead", True)
    assert "0 delayed and 1 dead" in full.sentence
    site.admin.call(m.AlterJobs(queue="q", action="discard"))
    assert [job.offset for job in site.take(1)] == [1]
    site.cluster.run(2)
    assert "queue_full" not in site.findings()


def test_the_metrics_count_jobs_and_show_the_age_of_a_lease():
    site = Site()
    site.batch(4)
    first, second, third = (job.receipt for job in site.take(3))
    site.work(ack=[first], reject=[m.Failure(receipt=second)], holding=[third])
    site.cluster.run(6)
    sockets = SimpleNamespace(client_count=int, subscription_count=int, counters=Counter())
    text = metrics.exposition(metrics.collect(site.leader.broker, sockets, sockets)).decode()
    found = dict(line.removeprefix("zbroker_queue_").rsplit(" ", 1) for line in text.splitlines())
    assert [found[f'jobs{{queue="q",state="{state}"}}'] for state in ("waiting", "leased", "dead")] == ["1.0"] * 3
    assert found['outcomes_total{outcome="ack",queue="q"}'] == found['workers{queue="q"}'] == "1.0"
    assert found['lost_total{queue="q"}'] == "0.0"
    assert 4.5 < float(found['oldest_lease_seconds{queue="q"}']) < 6.5


def test_a_floor_that_is_told_during_a_restore_does_not_count():
    site = Site()
    topic_id = site.admin.call(m.CreateTopic(name="r", restored_from="old")).topic.topic_id
    site.admin.call(m.DeclareQueue(queue="q", topics=["r"]))
    site.admin.call(m.AlterJobs(queue="q", action="restore", cursors=[m.QueueCursor(topic="r", offset=50)]))
    site.cluster.run(EXPIRED)
    manager = site.leader.broker.replica_manager
    assert manager.floors.floor_of(manager.find(topic_id, 0)) == 0


@pytest.mark.slow
def test_new_leaders_and_restarted_nodes_delete_nothing_that_is_needed():
    site = Site(nodes=3)
    site.fill(3)
    site.work(ack=[job.receipt for job in site.take(1)], leave=True)
    assert site.starts() == {1}
    old = site.leader
    old.kill()
    site.another_leads(old)
    assert site.starts() == {1}
    for machine in site.cluster.up:
        machine.kill()
    site.cluster.start()
    site.cluster.run_until(lambda: len(site.cluster.serving) == 3, 30, "all serve")
    assert site.starts() == {1}
    site.work(ack=[job.receipt for job in site.take(2)])
    assert site.starts() == {3}


@pytest.mark.slow
def test_a_leader_that_hears_no_floor_or_one_of_another_history_keeps_the_records():
    site = Site()
    site.fill(2)
    machine, epoch = site.leader, site.state.epoch
    machine.kill()
    machine.start()
    floors = machine.broker.replica_manager.floors
    floors.reports = tuple
    site.serves(machine)
    site.fill(2)
    assert site.starts() == {0}
    # As if the log had lost records up to offset 100, and the coordinator did not know yet.
    queue_id = machine.broker.metadata.queues["q"].queue_id
    floors.reports = lambda: [QueueReport(queue_id=queue_id, name="q", floors={(site.topic_id, 0): (100, epoch)})]
    assert site.starts() == {2}


@pytest.mark.slow
def test_with_start_latest_exactly_the_records_after_the_reply_are_jobs():
    site = Scenario()
    site.takes()
    site.admin.call(m.DeclareQueue(queue="first"))
    for node in site.cluster.names:
        request = m.DeclareQueue(queue=node, topics=["t"], settings={"start": "latest"})
        found = site.ask(node, request)
        site.cluster.run_until(lambda found=found: found, 5, "an answer")
        assert isinstance(found[0], m.DeclareQueueReply)
        offset = site.batch(1)
        shards = site.invariants.metadata.topic_by_name("__queues").partitions
        work = m.Work(queue=node, worker_id="w", number=1, max_jobs=9, max_wait=2000)
        jobs = site.admin.call(work, node=shards[partition_of(node, len(shards))].leader).jobs
        assert [job.offset for job in jobs] == [offset]

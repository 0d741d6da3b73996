"""A job whose record is erased counts as discarded, in whichever state it is."""

from __future__ import annotations

import pytest
from core.queues.queue_harness import World, delay

from zbroker.core.queues import operations, purges
from zbroker.errors import NotReady
from zbroker.protocol.messages import DescribeQueue, PurgeQueue


@pytest.mark.parametrize("restarts", [False, True])
def test_erased_jobs_leave_the_counts_and_lists_and_reach_no_worker(restarts):
    world = World()
    world.produce(b"dead", b"dead, stays")
    world["a"].work(reject=world["a"].take(2), error="customer Smith is unknown")
    world.produce(b"delayed", b"delayed, stays", headers=delay(60_000))
    world.produce(b"done", b"waits", b"waits, stays", b"waits")
    world["a"].work(ack=world["a"].take())  # the waiting jobs are cached now
    assert world.counts() == {"dead": 2, "delayed": 2, "waiting": 3}
    world.erase(0, 2, 4, 5, 7, tell=not restarts)
    if restarts:
        world.restart()
    assert world.counts() == {"dead": 1, "delayed": 1, "waiting": 1}
    assert [job.offset for job in world.jobs("all")] == [1, 3]
    assert world.alter("discard", 0, 5) == 0
    assert (world.floor(), world.queue.ledger.outcomes["erased"]) == (1, 2)
    assert [job.value for job in world["a"].drain()] == [b"waits, stays"]
    assert (world.counts(), world.events) == ({"dead": 1, "delayed": 1}, [])


def test_a_cached_job_is_not_leased_and_reads_name_the_erasure():
    world = World()
    world.produce(b"0", b"1", b"2")
    assert world["a"].values() == [b"0"]
    world.erase(1, tell=False)
    world.decide(lambda: world.queue.update(world.view()))
    assert {read.request.erasure for read in world.reads[-1:]} == {"erasure 0"}
    assert world["b"].values(9) == [b"2"]


@pytest.mark.parametrize("outcome", ["ack", "retry", "reject", "release", "expiry"])
def test_a_running_job_may_end_but_never_runs_again(outcome):
    world = World(order="key", attempts=1 if outcome == "expiry" else 5)
    world.produce(b"runs", b"next", key=b"k")
    jobs = world["a"].take(2)
    world.erase(0)
    assert world.counts()["leased"] == 1
    assert world["b"].take() == []
    if outcome == "expiry":
        world.tick(2 * world.settings.lease)
    else:
        assert world["a"].work(**{outcome: jobs}).lost == []
    assert world.counts() == {"waiting": 1}
    assert world["b"].values() == [b"next"]


def test_an_erased_delayed_job_frees_its_key():
    world = World(order="key")
    world.produce(b"delayed", key=b"k", headers=delay(3_600_000))
    world.produce(b"next", key=b"k")
    assert world["a"].take() == []
    world.erase(0)
    assert world["a"].values() == [b"next"]


def backlog(count=20_000):
    world = World()
    for _ in range(count // 100):
        world.log.append([(0, None, b"x" * 20, ())] * 100, world.run_time)
    return world


def test_a_large_backlog_is_counted_through_two_erasures_a_discard_and_a_purge():
    world = backlog()
    assert world.alter("discard", 7, 15_000) == 2
    world.erase(*range(10_000))
    assert world.counts() == {"waiting": 9999}
    world.erase(*range(19_000, 20_000))
    world.produce(b"later")
    assert world.counts() == {"waiting": 9000}
    reads = world.sent["erased"]
    world.tick(20_000)
    assert world.sent["erased"] == reads
    assert [job.offset for job in world["a"].take()] == [10_000]
    ticket = world.ask(lambda to: purges.purge(world.queue, to, PurgeQueue())).ticket
    assert world.ask(lambda to: purges.purge(world.queue, to, PurgeQueue(ticket=ticket))).count == 8999


def test_erased_jobs_are_not_lost_with_the_start_of_their_log():
    world = backlog(200)
    world.erase(*range(150))
    assert world.counts() == {"waiting": 50}
    world.log.start = 160
    assert world.counts() == {"waiting": 40, "lost": 10}


def test_answers_wait_for_the_search_but_not_for_a_silent_leader():
    world = World()
    world.produce(b"dead")
    world["a"].work(reject=world["a"].take())
    world.log.is_silent = True
    world.erase(0)
    with pytest.raises(NotReady, match="erased"):
        world.jobs()
    world.decide(lambda: operations.describe(world.queue, "asks", DescribeQueue(), "n"))
    world.tick(2000)
    assert world.answers["asks"].incomplete
    assert len(world.jobs()) == 1
    world.log.is_silent = False
    world.tick(2000)
    assert world.jobs() == []


def test_offsets_that_a_new_leader_uses_again_are_new_jobs():
    world = World()
    world.produce(b"0")
    world.produce(b"1", b"2")
    world.erase(1, 2)
    assert world.counts() == {"waiting": 1}
    world.log.truncate(1)
    world.new_leader()
    world.produce(b"new 1", b"new 2")
    assert world.counts() == {"waiting": 3}
    assert [job.value for job in world["a"].drain()] == [b"0", b"new 1", b"new 2"]

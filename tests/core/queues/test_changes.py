"""Delayed releases, discarded waiting jobs, topics that leave, strict priorities, and records with many headers."""

import pytest
from core.queues.queue_harness import World, delay

from zbroker.core.queues import operations
from zbroker.errors import LimitReached, NotReady
from zbroker.protocol.chunks import HEADERS_MAX
from zbroker.protocol.messages import AlterJobs, JobId


def test_a_released_job_waits_for_its_delay_keeps_its_key_and_uses_no_attempt():
    world = World(order="key", attempts=1)
    world.produce(b"first", b"second", key=b"k")
    world["a"].work(release=world["a"].take(), delay=1000)
    world.restart()
    world.tick(900)
    assert world["a"].take() == []
    world.tick(100)
    assert [(job.value, job.attempt) for job in world["a"].drain()] == [(b"first", 1), (b"second", 1)]


def test_a_job_is_discarded_before_any_worker_has_reached_it():
    world = World()
    world.produce(b"0", b"1", b"2")
    world.produce(b"3", headers=delay(60_000))
    assert world.alter("discard", 1, 3, 4) == 2
    assert world.alter("discard", 1) == 0
    world.restart()
    world.new_leader()
    world.produce(b"4")
    assert world.counts() == {"waiting": 3}
    assert [job.value for job in world["a"].drain()] == [b"0", b"2", b"4"]
    assert world.counts() == {}
    assert not world.stored()["id of q"].partitions["id of t", 0].discards


@pytest.mark.parametrize("missing", [1, 2, 3])
def test_a_discarded_job_stays_so_if_the_decision_that_passes_it_is_cut_short(missing):
    world = World()
    world.produce(b"0", b"1")
    world.alter("discard", 0)
    world["a"].take()
    world.restart(without_last=missing)
    world["a"].in_hand.clear()
    assert [job.value for job in world["a"].drain()] == [b"1"]
    assert not world.stored()["id of q"].partitions["id of t", 0].discards


def test_a_new_record_at_the_offset_of_a_discarded_one_is_a_job():
    world = World()
    world.produce(b"0")
    world.produce(b"discarded")
    world.alter("discard", 1)
    world.log.truncate(1)
    world.new_leader()
    world.produce(b"new")
    assert [job.value for job in world["a"].drain()] == [b"0", b"new"]


def test_a_discarded_job_whose_record_is_deleted_is_not_lost():
    world = World()
    world.produce(b"0", b"1")
    world.alter("discard", 1)
    world.log.start = 2
    assert world.counts() == {"lost": 1}


def test_deleted_records_that_were_read_ahead_are_dropped_within_two_seconds():
    world = World()
    world.produce(*[b"v"] * 9)
    world["a"].take()
    world.reads.clear()  # a read at the end tells nothing until the leader answers it
    world.log.start = 9
    world.tick(2000)
    assert world["a"].take() == []


def test_a_discard_of_a_waiting_job_that_is_refused_changes_nothing(monkeypatch):
    world = World()
    world.produce(b"0", b"1")
    monkeypatch.setattr(operations, "DISCARDS_MAX", 1)
    with pytest.raises(LimitReached, match="queue purge"):
        world.alter("discard", 0, 1)
    world.log.is_silent = True
    request = AlterJobs(action="discard", jobs=[JobId(topic="t")])
    world.decide(lambda: operations.alter_jobs(world.queue, "operator", request))
    world.tick(1100)
    assert isinstance(world.answers["operator"], NotReady)
    world.log.is_silent = False
    world.tick(200)
    assert world["a"].values(2) == [b"0", b"1"]


def test_discarded_jobs_are_listed_for_a_backup_in_pages():
    world = World()
    world.produce(*[b"v"] * 9)
    world["a"].take()
    world.alter("discard", 2, 4, 6, 8)
    listed = [(job.offset, job.discarded) for job in world.jobs("all", limit=2)]
    assert listed == [(0, False), (2, True), (4, True), (6, True), (8, True)]
    assert world.jobs("dead") == world.jobs("delayed") == []


def test_a_topic_that_left_and_came_back_unseen_begins_anew():
    world = World()
    world.produce(b"done", b"dead", b"discarded")
    done, dead = world["a"].take(2)
    world["a"].work(ack=[done], reject=[dead])
    world.alter("discard", 2)
    world.stored_ids["t"] = "id of t#1"
    world.restart()
    assert [job.value for job in world["a"].drain()] == [b"done", b"dead", b"discarded"]
    assert list(world.stored()["id of q"].partitions) == [("id of t#1", 0)]


def test_an_urgent_job_goes_first_although_the_read_that_waits_for_it_is_not_answered_yet():
    world, order = World({"urgent": 1, "t": 1}), {"topics": ["urgent", "t"]}
    world.produce(b"normal", b"normal")
    assert world["a"].values(**order) == [b"normal"]
    world.logs["urgent"][0].append([(0, None, b"urgent", ())], world.run_time)
    assert world["a"].values(**order) == [b"urgent"]
    assert world["a"].values(ack=list(world["a"].in_hand.values()), **order) == [b"normal"]


def test_a_record_with_too_many_headers_is_a_dead_job_and_holds_up_no_other():
    world = World()
    world.produce(b"too many", headers=[("", b"")] * (HEADERS_MAX + 1))
    world.produce(b"many", headers=[("", b"")] * HEADERS_MAX)
    assert [job.value for job in world["a"].drain()] == [b"many"]
    assert world.alter("redrive") == 1
    assert world["a"].take() == []
    assert [job.error for job in world.jobs()] == ["the record has 50,001 headers, and a job may have at most 50,000"]
    assert world.counts() == {"dead": 1}

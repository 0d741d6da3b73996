"""Purges: what they drop and leave, with late copies of their requests, fail-overs and logs that lose their ends."""

from __future__ import annotations

import pytest
from core.queues.queue_harness import World, delay

from zbroker.core.queues import purges
from zbroker.errors import InvalidRequest, NotReady, UnknownQueue
from zbroker.protocol.messages import ListOffsets, PurgeQueue

HOUR = 3_600_000


def send(world, ticket=0):
    return world.ask(lambda requester: purges.purge(world.queue, requester, PurgeQueue(ticket=ticket)))


def purge(world, ticket=0):
    """Does what a client does, and returns the count."""
    while (reply := send(world, ticket)).ticket:
        ticket = reply.ticket
    return reply.count


def begin(world):
    """Takes only the first slice of a purge. Its answer will be that to "purger"."""
    request = PurgeQueue(ticket=send(world).ticket)
    world.decide(lambda: purges.purge(world.queue, "purger", request))
    assert "purger" not in world.answers
    return request.ticket


def with_delayed_jobs(count=1000, **settings):
    """Returns a queue with so many jobs in its pages that a purge takes several slices."""
    world = World(**settings)
    world.produce(*[b"delayed"] * count, headers=delay(HOUR))
    assert not world["w"].take()
    assert world.counts() == {"delayed": count}
    return world


def drained(world):
    return [job.value for job in world["other"].drain()]


def test_waiting_and_delayed_jobs_of_all_partitions_are_dropped_and_counted():
    world = World({"t": 2, "u": 1})
    world.produce(b"retried", b"released")
    retried, released = world["w"].take(2)
    world["w"].work(retry=[retried], release=[released], delay=HOUR)
    world.produce(b"waiting", b"discarded")
    world.produce(b"waiting", partition=1)
    world.produce(b"unseen", topic="u", headers=delay(HOUR))
    assert world.alter("discard", 3) == 1
    assert purge(world) == 5
    assert (world.counts(), world.floor(), purge(world)) == ({}, 4, 0)
    assert not world.stored()["id of q"].partitions["id of t", 0].discards
    world.produce(b"after")
    assert drained(world) == [b"after"]


def test_a_late_copy_takes_no_job_that_was_sent_retried_or_redriven_since():
    world = World()
    world.produce(b"dead", b"leased", b"waiting")
    dead, leased = world["w"].take(2)
    world["w"].work(reject=[dead])
    ticket = send(world).ticket
    assert purge(world, ticket) == 1
    world.produce(b"after")
    world["w"].work(retry=[leased], delay=0)
    world.alter("redrive")
    assert send(world, ticket).count == 1  # for a client that has missed the answer
    send(world)
    world.restart()
    assert send(world, ticket).count == 0
    assert drained(world) == [b"dead", b"leased", b"after"]


def test_a_request_that_is_delayed_takes_no_job_that_was_sent_after_its_ticket():
    world = with_delayed_jobs()
    ticket = send(world).ticket
    world.produce(b"after", headers=delay(100))
    assert not world["w"].take()  # the cursor passes the ticket's end, and puts the job into a page
    assert purge(world, ticket) == 1000
    world.tick(200)
    assert drained(world) == [b"after"]


def test_a_purge_in_slices_takes_no_job_that_is_sent_meanwhile():
    world = with_delayed_jobs()
    ticket = begin(world)
    world.log.append([(0, None, b"after", delay(100))], world.run_time)
    world["w"].send(max_jobs=1)
    assert send(world, ticket).count == world.answers["purger"].count == 1000
    world.tick(200)
    assert drained(world) == [b"after"]


def test_offsets_that_a_new_leader_uses_again_are_not_purged_with_an_old_ticket():
    world = World()
    world.produce(b"old")
    world.produce(b"cut")
    ticket = send(world).ticket
    world.log.truncate(1)
    world.new_leader()
    world.produce(b"new")
    reply = send(world, ticket)
    assert (bool(reply.ticket), reply.count) == (True, 0)
    assert drained(world) == [b"old", b"new"]


def test_the_count_includes_the_partitions_that_an_earlier_ticket_has_purged():
    world = World({"t": 2})
    world.produce(b"a")
    world.produce(b"b", partition=1)
    ticket = send(world).ticket
    world.new_leader()
    assert (purge(world, ticket), world.counts()) == (2, {})


def test_offsets_that_are_used_again_after_a_purge_are_jobs():
    world = World()
    world.produce(b"old")
    world.produce(b"cut")
    world.new_leader()  # so the leader's epoch is not that of the last record
    purge(world)
    assert world.stored()["id of q"].partitions["id of t", 0].cursor.epoch == 0
    world.log.truncate(1)
    world.new_leader()
    world.produce(b"new", b"newer")
    assert drained(world) == [b"new", b"newer"]


def test_jobs_behind_an_open_transaction_stay(monkeypatch):
    world = World()
    world.produce(b"before")
    world.produce(b"in the transaction", b"behind it")
    real = world.log.answer

    def answer(request):
        reply, data = real(request)
        if isinstance(request, ListOffsets) and request.isolation == "committed":
            reply.offset = 1
        return reply, data

    monkeypatch.setattr(world.log, "answer", answer)
    assert purge(world) == 1
    assert drained(world) == [b"in the transaction", b"behind it"]


def test_purged_jobs_come_neither_from_the_cache_nor_after_a_fail_over():
    world = World()
    world.produce(b"leased", b"cached", b"cached")
    world["w"].take()
    assert purge(world) == 2
    assert not drained(world)
    world.restart()
    assert (drained(world), world.counts()) == ([], {"leased": 1})


@pytest.mark.parametrize("missing", [0, 1, 2, 8])
def test_a_purge_whose_coordinator_fails_is_completed_by_its_repetition(missing):
    world = with_delayed_jobs()
    world.produce(b"waiting")
    ticket = begin(world)
    world.restart(without_last=missing)
    assert world.counts()["delayed"]
    purge(world, ticket)
    world.restart()
    assert (drained(world), world.counts()) == ([], {})


def test_purged_jobs_do_not_return_when_the_last_epoch_is_lost():
    world = World()
    world.produce(b"done")
    drained(world)
    for _ in range(3):
        world.produce(b"purged", b"purged")
        world.new_leader()
    assert purge(world) == 6
    world.log.truncate(5)
    world.new_leader()
    world.produce(b"new")
    assert drained(world) == [b"new"]


def test_a_cursor_that_has_diverged_is_rewound_before_it_jumps():
    world = World()
    world.produce(b"cut")
    world["w"].work(reject=world["w"].take())
    world.log.truncate(0)
    world.log.epoch += 1
    world.log.append([(0, None, b"new", ())] * 2, world.run_time)
    world.restart(run=False)
    assert isinstance(send(world), NotReady)
    assert (purge(world), world.counts()) == (2, {})


def test_dead_jobs_stay_with_their_errors_and_nothing_counts_as_lost():
    world = World()
    world.produce(b"dead", b"waiting")
    world["w"].work(reject=world["w"].take(), error="why")
    assert purge(world) == 1
    world.restart()
    assert (world.counts(), world.floor(), [job.error for job in world.jobs()]) == ({"dead": 1}, 0, ["why"])
    world.alter("redrive")
    assert drained(world) == [b"dead"]


def test_a_job_that_is_leased_after_the_ticket_keeps_its_lease_its_key_and_its_attempts():
    world = World(order="key", lease="1s")
    world.produce(b"leased", b"behind", key=b"k")
    world["w"].work(retry=world["w"].take(2), delay=0)  # so that the job has an entry in a page
    ticket = send(world).ticket
    world["w"].take()
    assert purge(world, ticket) == 1
    world.produce(b"after", key=b"k")
    assert not drained(world)
    world.tick(1200)
    world.restart()
    assert [(job.value, job.attempt) for job in world["other"].drain()] == [(b"leased", 3), (b"after", 1)]


def test_a_late_ack_of_a_lease_from_before_the_purge_counts():
    world = World(lease="1s")
    world.produce(b"leased", b"waiting")
    jobs = world["w"].take()
    purge(world)
    world.tick(1200)
    assert world.counts() == {"waiting": 1}
    assert not world["w"].work(ack=jobs).lost
    assert world.counts() == {}


def test_a_purge_is_refused_without_a_leader_during_a_restore_and_below_its_level():
    world = World()
    world.produce(b"waiting")
    world.log.is_silent = True
    world.decide(lambda: purges.purge(world.queue, "purger", PurgeQueue()))
    world.tick(1100)
    assert isinstance(world.answers["purger"], NotReady)
    world.restoring = True
    world.update()
    with pytest.raises(InvalidRequest, match="being restored"):
        send(world)


def test_a_queue_that_is_deleted_during_a_purge_answers_once_and_leaves_nothing():
    world = with_delayed_jobs()
    begin(world)
    world.is_deleted = True
    world.update()
    assert isinstance(world.answers["purger"], UnknownQueue)
    assert not world.stored()


def test_only_the_newest_tickets_are_kept():
    world = World()
    first, *_ = [send(world).ticket for _ in range(purges.TICKETS_KEPT + 1)]
    assert send(world, first).ticket

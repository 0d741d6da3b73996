"""Where a queue begins and ends, and what it does when its logs lose records."""

import pytest
from core.queues.queue_harness import Log, World, delay

from zbroker.protocol.messages import Work


def test_latest_begins_at_the_end_and_an_added_partition_at_its_first_record():
    world = World({}, start="latest")
    world.logs["u"] = [Log()]
    world.produce(b"before", topic="u")
    world.update()
    world.produce(b"after", topic="u")
    view = world.view()
    world.logs["u"].append(Log())
    world.produce(b"added", topic="u", partition=1)
    grown = view._replace(topics=(world.view().topics[0]._replace(latest=1),))
    world.decide(lambda: world.queue.update(grown))
    assert sorted(job.value for job in world["a"].drain()) == [b"added", b"after"]


def test_what_was_deleted_before_the_queue_began_is_not_lost():
    world = World()
    world.logs["u"] = [Log()]
    world.produce(b"0", b"1", b"2", topic="u")
    world.logs["u"][0].start = 2
    world.update()
    assert (world["a"].values(9), world.counts()) == ([b"2"], {"leased": 1})


def test_deleted_records_are_counted_as_lost_and_logged_without_any_worker():
    world = World(order="key")
    world.produce(b"delayed", key=b"k", headers=delay(3_600_000))
    world.produce(b"dead", b"leased", b"done", b"waiting", b"waiting")
    world.produce(b"kept", key=b"k")
    dead, leased, done = world["a"].take(3)
    world["a"].work(reject=[dead], ack=[done])
    world.log.start = 6
    world.tick(7000)
    (facts,) = [facts for event, facts in world.events if event == "queue_jobs_lost"]
    assert (facts["jobs"], facts["reason"]) == (4, "the records before offset 6 were deleted")
    assert (world.counts(), world.floor()) == ({"lost": 4, "leased": 1, "waiting": 1}, 2)
    world["a"].work(retry=[leased], delay=0)
    assert [job.value for job in world["a"].drain()] == [b"kept"]
    world.restart()
    assert world.counts()["lost"] == 5


@pytest.mark.slow
def test_the_first_description_after_a_deletion_counts_it():
    world = World()
    world.produce(*[b"v"] * 20_000, headers=delay(60_000))
    world["a"].take()
    world.produce(b"waiting")
    world.log.start = 20_001
    assert world.counts() == {"lost": 20_001}


def test_unreadable_records_are_stepped_over_and_counted():
    world = World()
    world.produce(b"0")
    world.produce(b"1", b"2")
    world.log.append([(0, None, b"3", ()), "no record", (0, None, b"5", ())], world.run_time)
    world.log.damaged = range(1, 3)
    assert [job.value for job in world["a"].drain()] == [b"0", b"3", b"5"]
    assert world.counts() == {"lost": 3}


@pytest.mark.parametrize("spoil", [lambda data: b"", lambda data: data[:-1], lambda data: data[:-1] + b"?"])
def test_a_chunk_that_was_spoilt_on_its_way_is_read_again(spoil):
    world = World()
    world.produce(b"0")
    world.produce(b"1")
    world["a"].send(max_jobs=9, max_wait=5000)
    read = world.reads.pop()
    reply, data = world.log.answer(read.request)
    world.decide(lambda: world.queue.reader.on_answer(read, reply, spoil(data)))
    world.tick()
    assert [job.value for job in world["a"].reply().jobs] == [b"0", b"1"]


def test_compacted_records_are_skipped_and_their_jobs_are_finished():
    world = World(order="key")
    world.produce(b"old", key=b"k", headers=delay(10_000))
    world.produce(b"new", key=b"k")
    assert not world["a"].take()
    world.tick(9000)
    for values in [b"2", b"3"], [b"4"], [b"5"], [b"6"]:
        world.log.append([(0, None, value, ()) for value in values], world.run_time)
    world.log.compact(0, 2, 4, 6)
    world.tick(1000)
    assert [job.value for job in world["a"].drain()] == [b"new", b"3", b"5"]
    assert (world.counts(), world.floor(), world.queue.ledger.outcomes["compacted"]) == ({}, 7, 1)


def test_jobs_that_compaction_removes_free_their_key_and_the_floor_before_they_are_due():
    world = World(order="key")
    world.compacts = True
    world.update()
    world.produce(b"dead" * 50_000, key=b"j")
    world.produce(b"stays" * 50_000, key=b"i", headers=delay(3_600_000))
    world.produce(b"delayed", key=b"k", headers=delay(3_600_000))
    world.produce(b"new", key=b"k")
    world["a"].work(reject=world["a"].take(9))
    assert not world["a"].take()
    world.tick(20_000)
    assert world.counts() == {"dead": 1, "delayed": 3}
    world.log.compact(0, 2)
    world.tick(20_000)
    assert (world.counts(), world.floor()) == ({"delayed": 1, "waiting": 1}, 1)
    assert world.queue.ledger.outcomes["compacted"] == 2


def test_a_receipt_from_before_a_disk_image_was_put_back_finishes_no_other_record():
    lost = World()
    lost.restart()
    lost.produce(b"lost with the disk")
    (old,) = lost["a"].take()
    world = World()
    world.produce(b"new")
    world["b"].work(release=world["b"].take())
    assert world.ask(lambda to: world.queue.work(to, Work(worker_id="a", ack=[old.receipt]))).lost == [old.receipt]
    assert world.counts() == {"waiting": 1}


@pytest.mark.parametrize("restarts", [False, True])
def test_a_cursor_goes_back_with_its_log_and_a_late_ack_finishes_no_other_record(restarts):
    world = World(backoff="0s")
    world.produce(b"kept")
    world.produce(b"leased", b"dead", b"read ahead")
    kept, leased, dead = world["a"].take(3)
    world["a"].work(reject=[dead])
    world.log.truncate(1)
    world.new_leader()
    world.produce(b"1", b"2", b"3")
    assert world.counts() == {"leased": 1, "waiting": 3}
    jobs = world["b"].take(9)
    assert [job.value for job in jobs] == [b"1", b"2", b"3"]
    world["b"].work(release=jobs)
    if restarts:
        world.restart()
    assert world["a"].work(ack=[kept, leased]).lost == [leased.receipt]
    assert world.counts() == {"waiting": 3}


def test_an_ack_whose_answer_was_lost_can_be_repeated_after_the_cursor_went_back():
    world = World()
    world.produce(b"kept")
    world.produce(b"cut")
    kept, cut = world["a"].take(2)
    world["a"].work(ack=[kept, cut])
    world.log.truncate(1)
    world.new_leader()
    assert world.counts() == {}
    assert world["a"].work(ack=[kept, cut]).lost == [cut.receipt]


def test_a_leader_whose_older_epoch_goes_on_longer_has_all_its_records_delivered():
    world = World()
    world.produce(b"0")
    world.new_leader()
    world.produce(b"replaced", b"replaced")
    world["a"].drain()
    world.log.truncate(1)
    world.log.epoch = 0
    world.produce(b"1", b"2", b"3")
    world.log.epoch = 2
    world.restart()
    assert [job.value for job in world["a"].drain()] == [b"1", b"2", b"3"]


def test_a_new_leader_with_the_same_log_repeats_nothing():
    world = World()
    world.produce(b"0", b"1")
    jobs = world["a"].take()
    world.new_leader()
    assert world["a"].values(9) == [b"1"]
    assert not world["a"].work(ack=jobs).lost


def test_a_queue_is_empty_only_by_ends_that_were_confirmed_after_the_request():
    world = World()
    world.produce(b"0", b"1")
    done, dead = world["a"].take(2)
    assert world["b"].work(max_jobs=1, max_wait=9000, until_empty=True) is None
    world.log.is_silent = True
    world["a"].work(ack=[done], reject=[dead])
    world.tick(3000)
    assert world["b"].reply() is None
    world.produce(b"2")
    world.log.is_silent = False
    world.run()
    jobs = world["b"].reply().jobs
    assert [job.value for job in jobs] == [b"2"]
    assert world["b"].work(ack=jobs, max_jobs=1, max_wait=9000, until_empty=True).empty
    assert world["b"].work(max_jobs=1, until_empty=True).empty


@pytest.mark.parametrize("topics", [{"t": 1}, {}])
def test_a_queue_without_records_is_empty(topics):
    assert World(topics)["a"].work(max_jobs=1, max_wait=9000, until_empty=True).empty


def test_a_request_that_waits_costs_one_read_in_two_seconds():
    world = World()
    world["a"].work(max_jobs=1, max_wait=9000)
    world.sent.clear()
    written = len(world.written)
    world.tick(8000)
    assert (world.sent, len(world.written)) == ({"ahead": 4}, written)

"""Copies of records: a job that is set aside for long lets retention pass, and is neither lost nor repeated."""

from __future__ import annotations

import pytest
from core.queues.queue_harness import WALL, World, delay

from zbroker.core.queues import copier, operations
from zbroker.core.queues.copies import RECORD_BYTES_MAX
from zbroker.errors import DiskFull, InvalidRequest, LimitReached
from zbroker.protocol.erasures import make_erasure
from zbroker.protocol.messages import JobRecord, QueueCursor

RETENTION = 4000


def aging(**settings):
    world = World(**settings)
    world.retention = RETENTION
    world.update()
    return world


def bury(world, *values, **record):
    world.produce(*values, **record)
    world["w"].work(reject=world["w"].take(len(values)))


def expire(world):
    """Lets the retention pass, and deletes what the queue allows."""
    world.tick(RETENTION)
    world.log.start = world.floor()
    world.tick(6000)
    return world.log.start


def stored_copies(world):
    return sorted(world.stored()["id of q"].partitions["id of t", 0].copies)


def cause(world):
    (source,) = world.queue.sources.values()
    return world.queue.copier.cause_of_hold(source, world.floor())


def erase(world, key, *, tell=True):
    world.erasures["t"] = (make_erasure("e", [(world.log.end, world.log.epoch)], [key]),)
    if tell:
        world.update()


def test_a_job_runs_once_from_its_copy_with_its_whole_record():
    world = aging()
    headers = (*delay(20_000), ("empty", None))
    world.produce(b"later", key=b"k", headers=headers)
    world.produce(b"now")
    assert [job.value for job in world["w"].drain()] == [b"now"]
    world.tick(RETENTION // 2)
    assert (world.floor(), world.sent["copy"]) == (0, 1)
    assert expire(world) == 2
    world.restart()
    world.produce(b"next")
    assert [job.value for job in world["w"].drain()] == [b"next"]
    world.tick(10_000)
    (job,) = world["w"].drain()
    assert (job.offset, job.timestamp, job.key, job.value, job.headers) == (0, WALL, b"k", b"later", headers)
    assert (world.counts(), stored_copies(world), world.queue.ledger.copies_bytes) == ({}, [], 0)


def test_copied_jobs_keep_the_order_of_their_key():
    world = aging(order="key")
    world.produce(b"1", b"2", key=b"k")
    world["w"].work(retry=world["w"].take(2), delay=15_000)
    assert expire(world) == 2
    world.produce(b"3", key=b"k")
    assert world["w"].drain() == []
    world.tick(6000)
    assert [job.value for job in world["w"].drain()] == [b"1", b"2", b"3"]


def test_a_lease_holds_the_log_only_without_a_copy():
    world = aging(lease="1h")
    bury(world, b"dead")
    world.produce(b"slow")
    slow = world["w"].take()
    assert (expire(world), cause(world)) == (1, "leased")
    world.alter("redrive")
    assert (world["other"].values(), world.floor()) == ([b"dead"], 1)
    bury(world, *[b"x"] * 200)
    world["w"].work(reject=slow)
    assert world.floor() == 1
    assert expire(world) == 202


def test_a_job_that_is_set_aside_below_copied_pages_holds_the_log():
    world = aging(lease="1h")
    world.produce(b"slow")
    slow = world["other"].take()
    bury(world, *[b"x"] * 200)
    assert (expire(world), len(stored_copies(world))) == (0, 200)
    world["other"].work(reject=slow)
    assert world.floor() == 0


@pytest.mark.parametrize("outcome", ["ack", "retry", "reject", "discard"])
def test_no_part_of_a_step_loses_a_copied_job_or_leaves_its_copy(outcome):
    lost = 0
    while True:
        world = aging(lease="1s", backoff="0s")
        bury(world, b"job")
        expire(world)
        world.alter("redrive")
        jobs = [] if outcome == "discard" else world["w"].take()
        before = len(world.written)
        world.alter("discard", 0) if outcome == "discard" else world["w"].send(**{outcome: jobs})
        if lost > len(world.written) - before:
            return
        is_whole = not lost
        world.restart(without_last=lost)
        world.tick(2000)
        world.alter("redrive")
        values = [job.value for job in world["other"].drain()]
        if outcome in ("retry", "reject"):
            assert values == [b"job"]
        elif is_whole:
            assert values == []
        assert (world.counts(), stored_copies(world)) == ({}, [])
        lost += 1


@pytest.mark.parametrize("meanwhile", ["discard", "lost_end"])
def test_a_late_read_copies_nothing_for_a_job_that_is_gone(meanwhile):
    world = aging()
    bury(world, b"old")
    world.tick(2000)
    world.log.is_silent = True
    world.tick(1500)
    (read,) = [each for each in world.reads if each.kind == "copy"]
    world.reads.remove(read)
    answer = world.log.answer(read.request)
    world.log.is_silent = False
    if meanwhile == "discard":
        world.alter("discard", 0)
    else:
        world.log.truncate(0)
        world.new_leader()
        world.tick(1000)
        bury(world, b"new")
    world.decide(lambda: world.queue.reader.on_answer(read, *answer))
    world.run()
    assert stored_copies(world) == []


def test_an_offset_that_is_used_again_does_not_run_the_old_copy():
    world = aging()
    bury(world, b"old")
    world.tick(RETENTION)
    assert stored_copies(world) == [0]
    world.alter("redrive")
    world.log.truncate(0)
    world.log.epoch += 1
    world.produce(b"new")
    world.update()
    assert ([job.value for job in world["w"].drain()], stored_copies(world)) == ([b"new"], [])


def test_a_job_whose_copy_is_lost_counts_as_lost():
    world = aging()
    bury(world, b"a", b"b")
    expire(world)
    world.written = [record for record in world.written if not (b"copy" in record[1] and record[1].endswith(b"\0"))]
    world.restart()
    assert (world.counts(), [job.record.value for job in world.jobs()]) == ({"dead": 1, "lost": 1}, [b"b"])


@pytest.mark.parametrize(("holds", "counts"), [("yes", {"dead": 1, "lost": 1}), ("no", {"lost": 2})])
def test_a_copy_outlasts_a_deletion_unless_jobs_are_to_expire(holds, counts):
    world = aging()
    bury(world, b"copied")
    world.tick(RETENTION)
    bury(world, b"young")
    world.settings = world.settings.changed({"hold_retention": holds})
    world.update()
    world.log.start = 2
    world.tick(6000)
    assert world.counts() == counts


@pytest.mark.parametrize("obstacle", ["large", "compacted", "unreadable", "old_level", "no_room"])
def test_a_job_without_a_copy_holds_the_log_and_is_not_read_again_and_again(obstacle, monkeypatch):
    world = aging()
    bury(world, b"x" * (RECORD_BYTES_MAX if obstacle == "large" else 1))
    bury(world, b"behind it")
    world.compacts, world.may_copy = obstacle == "compacted", obstacle != "old_level"
    world.log.damaged = range(obstacle == "unreadable")
    if obstacle == "no_room":
        monkeypatch.setattr(copier, "QUEUE_BYTES_MAX", 0)
    world.update()
    assert (expire(world), cause(world), stored_copies(world)) == (0, obstacle, [])
    assert world.sent["copy"] <= 2


@pytest.mark.parametrize("case", ["forever", "no_hold", "full_disk"])
def test_nothing_is_copied_without_need_or_room_on_the_disk(case):
    world = World() if case == "forever" else aging(hold_retention="no" if case == "no_hold" else "yes")
    bury(world, b"dead")
    world.refusal = DiskFull("full") if case == "full_disk" else None
    world.tick(2 * RETENTION)
    assert stored_copies(world) == []


def test_a_step_copies_no_more_than_it_is_allowed():
    world = aging()
    bury(world, *[b"x" * 1000] * 50)
    world.copy_allowance = 0
    world.tick(RETENTION)
    world.copy_allowance = 2000
    world.tick(1000)
    assert len(stored_copies(world)) == 2
    world.copy_allowance = 1 << 20
    world.tick(1000)
    assert len(stored_copies(world)) == 50


def test_lists_are_paged_by_the_bytes_of_their_copies(monkeypatch):
    world = aging()
    bury(world, *[b"%d" % number * 100 for number in range(5)])
    expire(world)
    monkeypatch.setattr(operations, "LISTED_BYTES_MAX", 200)
    assert len(operations.list_jobs(world.queue, operations.ListJobs()).jobs) == 2
    assert [job.record.value[:1] for job in world.jobs()] == [b"0", b"1", b"2", b"3", b"4"]


@pytest.mark.parametrize("hears", ["at once", "after a restart"])
def test_an_erasure_reaches_copies(hears):
    world = aging()
    bury(world, b"secret", key=b"alice")
    bury(world, b"stays", key=b"bob")
    expire(world)
    erase(world, b"alice", tell=hears == "at once")
    if hears != "at once":
        world.restart()
    assert (world.counts(), stored_copies(world)) == ({"dead": 1}, [1])


def test_the_search_for_erased_jobs_spares_a_copied_job_in_a_hole_of_the_log():
    world = aging(lease="1h")
    world.produce(b"slow")
    world["other"].take()
    bury(world, b"stays", key=b"bob")
    bury(world, b"secret", key=b"alice")
    world.tick(RETENTION)
    world.log.compact(1, 2)  # as in a restored log, where retention had deleted records between two backups
    erase(world, b"alice")
    world.tick(1000)
    assert [job.record.value for job in world.jobs()] == [b"stays"]


def test_an_erased_copy_is_neither_listed_nor_leased_before_the_search_reaches_it(monkeypatch):
    world = aging()
    bury(world, b"secret", key=b"alice")
    expire(world)
    monkeypatch.setattr("zbroker.core.queues.coordinator.erase_copies", lambda _source: iter(()))
    erase(world, b"alice")
    assert (world.jobs(), world.jobs("all")) == ([], [])
    world.alter("redrive")
    assert (world["w"].drain(), world.counts()) == ([], {})


@pytest.mark.parametrize("outcome", ["retry", "reject", "release"])
def test_a_leased_job_loses_its_erased_copy_at_once_and_does_not_come_back(outcome):
    world = aging(lease="1h", backoff="0s")
    bury(world, b"secret", key=b"alice")
    expire(world)
    world.alter("redrive")
    jobs = world["w"].take()
    erase(world, b"alice")
    assert b"secret" not in world.stored()["id of q"].partitions["id of t", 0].copies[0]
    world.restart()
    world["w"].work(**{outcome: jobs})
    assert (world.counts(), stored_copies(world)) == ({}, [])


def test_a_restored_copy_is_older_than_any_erasure_and_has_limits(monkeypatch):
    old = aging()
    old.log.epoch = 7
    old.update()
    bury(old, b"secret", key=b"alice")
    expire(old)
    (job,) = old.jobs("all")
    world = aging()
    world.log.start = world.log.end = 1
    world.restoring = True
    world.update()
    world.alter("restore", cursors=[QueueCursor(topic="t", offset=1)], restored=[job])
    monkeypatch.setattr(operations, "QUEUE_BYTES_MAX", 1)
    with pytest.raises(LimitReached, match="no room for more copies"):
        world.alter("restore", restored=[job])
    job.record = JobRecord(0, value=b"x" * RECORD_BYTES_MAX)
    with pytest.raises(InvalidRequest, match="`record` has at most"):
        world.alter("restore", restored=[job])
    world.restoring = False
    world.restart()
    assert world.counts() == {"dead": 1}
    erase(world, b"alice")
    assert world.counts() == {}

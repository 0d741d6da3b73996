"""Leases, outcomes, attempts and dead jobs."""

import pytest
from core.queues.queue_harness import WALL, World

from zbroker.core.queues import jobs as jobs_module
from zbroker.core.queues import workers
from zbroker.errors import InvalidRequest, LimitReached, NotEnoughReplicas, UnknownQueue, UnknownTopic
from zbroker.protocol.messages import Work


def test_a_job_has_its_record_and_leaves_nothing_but_a_cursor():
    world = World()
    world.produce(b"v", key=b"k", headers=(("h", b"1"),))
    (job,) = world["a"].take()
    assert (job.topic, job.offset, job.key, job.value, job.headers) == ("t", 0, b"k", b"v", (("h", b"1"),))
    assert (job.timestamp, job.attempt, world.counts()) == (WALL, 1, {"leased": 1})
    assert not world["a"].work(ack=[job]).lost
    assert world.counts() == {}
    assert all(value is not None and b"page" not in key for _, key, value, _ in world.written)


def test_eight_jobs_of_one_batch_reach_eight_workers():
    world = World()
    for name in "abcdefgh":
        assert world[name].work(max_jobs=1, max_wait=5000) is None
    world.produce(*(b"%d" % number for number in range(8)))
    assert [[job.offset for job in world[name].reply().jobs] for name in "abcdefgh"] == [[at] for at in range(8)]


def test_a_job_that_takes_ten_leases_runs_once():
    world = World(lease="1s")
    world.produce(b"long")
    jobs = world["a"].take()
    for _ in range(33):
        world.tick(300)
        assert not world["a"].work().lost
        assert not world["b"].take()
    assert not world["a"].work(ack=jobs).lost


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("before", "after"), [("1s", "9s"), ("9s", "1s")])
@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_worker_has_the_lease_that_it_was_last_told(is_waiting, before, after, restarts):
    world = World(lease=before)
    world.produce(b"v")
    world["a"].take()
    world["a"].work(max_jobs=1, max_wait=200 if is_waiting else 0)
    world.settings = world.settings.changed({"lease": after})
    world.update()
    world.tick(200)
    told = world["a"].reply().lease
    if restarts:
        world.restart()
    world.tick(told - 300)
    assert world.counts() == {"leased": 1}
    world.tick(max(told, world.settings.lease if restarts else 0) - told + 500)
    assert world.counts() == {"waiting": 1}


def test_jobs_are_free_after_the_lease_and_at_once_after_leaving():
    world = World(lease="1s", backoff="1h")
    world.produce(b"0", b"1")
    world["killed"].take()
    world["stops"].work(release=world["stops"].take(), leave=True)
    assert [(job.offset, job.attempt) for job in world["b"].drain()] == [(1, 1)]
    world.tick(1000)
    assert not world["b"].take()
    world.tick(100)
    assert [(job.offset, job.attempt) for job in world["b"].drain()] == [(0, 2)]
    assert world.describe().workers == 1


def test_jobs_in_the_hand_of_a_worker_that_leaves_have_failed():
    world = World(backoff="1h")
    world.produce(b"0")
    world["a"].take()
    world["a"].work(leave=True)
    assert [job.attempt for job in world["b"].take()] == [2]


@pytest.mark.parametrize("attempts", [2, 3, 5])
def test_a_job_that_kills_its_workers_dies_and_its_neighbours_live(attempts):
    world = World(lease="1s", attempts=attempts)
    world.produce(*(b"poison" if number == 40 else b"fine" for number in range(100)))
    kills = 0
    while jobs := (worker := world[f"worker {kills}"]).take(100):
        if any(job.value == b"poison" for job in jobs):
            kills += 1
            world.tick(1100)
            world.restart()
        else:
            worker.work(ack=jobs)
    assert (kills, world.counts()) == (attempts, {"dead": 1})
    (dead,) = world.jobs()
    assert (dead.offset, dead.error) == (40, f"worker worker {kills - 1} was not heard within its lease")


def test_back_off_doubles_up_to_its_limit_less_a_fifth_at_most():
    world = World(backoff="10s", backoff_max="30s")
    world.produce(b"v")
    jobs = world["a"].take()
    for longest in 10_000, 20_000, 30_000, 30_000:
        world["a"].work(retry=jobs)
        failed = world.now
        while not (jobs := world["a"].take()):
            world.tick(500, step=500)
        assert 0.8 * longest <= world.now - failed <= longest
    world["a"].work(retry=jobs, error="no luck")
    assert [(job.attempts, job.error) for job in world.jobs()] == [(5, "no luck")]


def test_a_release_is_not_counted_and_gives_another_receipt():
    world = World(attempts=1)
    world.produce(b"v")
    seen = []
    for _ in range(5):
        seen += world["a"].take()
        world["a"].work(release=seen[-1:])
    assert [job.attempt for job in seen] == [1] * 5
    assert len({job.receipt for job in seen}) == 5


def test_an_outcome_applies_only_to_its_own_attempt():
    world = World(backoff="0s")
    world.produce(b"v")
    first = world["a"].take()
    world["a"].take(retry=first)
    assert world["a"].work(retry=first).lost == world["a"].work(reject=first).lost == [first[0].receipt]
    assert world.counts() == {"leased": 1}


@pytest.mark.parametrize("attempts", [1, 5])
def test_a_late_ack_finishes_a_job_that_nobody_has_and_may_be_repeated(attempts):
    world = World(lease="1s", attempts=attempts)
    world.produce(b"v")
    jobs = world["a"].take()
    world.tick(1100)
    assert not world["a"].work(ack=jobs).lost
    world.restart()
    assert not world["a"].work(ack=jobs).lost
    assert world.counts() == {}


def test_a_late_ack_is_lost_if_another_worker_has_the_job():
    world = World(lease="1s")
    world.produce(b"v")
    jobs = world["a"].take()
    world.tick(1100)
    assert world["b"].take()
    assert world["a"].work(ack=jobs).lost == [jobs[0].receipt]
    assert world.counts() == {"leased": 1}


def test_receipts_that_were_never_given_are_lost():
    world = World()
    odd = [b"", b"x" * 24, b"y" * 32]
    assert world.ask(lambda to: world.queue.work(to, Work(worker_id="a", ack=odd))).lost == odd


def test_an_older_request_is_refused_also_after_a_restart_or_leaving():
    world = World()
    world.produce(b"v")
    worker = world["a"]
    worker.work()
    jobs = worker.take()
    world.restart()
    with pytest.raises(InvalidRequest, match="expected more than 2"):
        world.ask(lambda to: world.queue.work(to, Work(worker_id="a", number=1)))
    assert not worker.work(ack=jobs, leave=True).lost
    with pytest.raises(InvalidRequest, match="expected more than 3"):
        world.ask(lambda to: world.queue.work(to, Work(worker_id="a", number=2, max_jobs=1)))


def test_a_newer_request_ends_one_that_waits_and_a_third_of_the_lease_does():
    world = World(lease="3s")
    assert world["a"].work(max_jobs=1, max_wait=60_000) is None
    assert world["a"].work(max_jobs=1, max_wait=60_000) is None
    assert world.answers["a", 1].lease == 3000
    world.tick(900)
    assert world["a"].reply() is None
    world.tick(100)
    assert world["a"].reply().jobs == []


def test_a_reply_keeps_to_its_bytes_and_a_worker_to_its_leases():
    world = World()
    world.produce(*[b"x" * 1000] * 1500)
    assert len(world["a"].take(100, max_bytes=1)) == 1
    assert len(world["a"].take(100, max_bytes=3500)) == 3
    while world["a"].take(5000):
        pass
    assert world.counts() == {"leased": 1000, "waiting": 500}


def test_workers_are_limited(monkeypatch):
    monkeypatch.setattr(workers, "WORKERS_MAX", 1)
    world = World()
    world["a"].work()
    with pytest.raises(LimitReached):
        world["b"].work()


def test_dead_jobs_are_listed_with_their_error_and_redriven_in_place():
    world = World(attempts=1)
    world.produce(b"0", b"1", b"2", key=b"k")
    world["a"].work(reject=world["a"].take(3), error="é" * 600)
    world.restart()
    assert [(job.offset, job.attempts, job.error) for job in world.jobs(limit=2)] == [
        (n, 1, "é" * 500) for n in range(3)
    ]
    assert (world.alter("redrive", 1, 1, 7), world.alter("discard", 0)) == (1, 1)
    assert [(job.offset, job.key, job.attempt) for job in world["a"].take(9)] == [(1, b"k", 1)]
    assert (world.alter("discard", 1), world.alter("redrive")) == (0, 1)
    assert world.counts() == {"waiting": 1, "leased": 1}
    assert not world.stored()["id of q"].partitions["id of t", 0].errors


def test_errors_are_kept_for_so_many_dead_jobs(monkeypatch):
    monkeypatch.setattr(jobs_module, "ERRORS_MAX", 2)
    world = World()
    world.produce(b"0", b"1", b"2", b"3")
    world["a"].work(reject=world["a"].take(3), error="bad")
    world.alter("discard", 0)
    world["a"].work(reject=world["a"].take(), error="worse")
    assert [job.error for job in world.jobs()] == ["bad", "", "worse"]


def test_by_default_a_dead_job_can_be_redriven_after_years():
    world = World()
    assert world.settings.to_strings()["keep_dead"] == "forever"
    assert world.settings.changed({"keep_dead": "0s"}).changed({"keep_dead": "forever"}) == world.settings
    world.produce(b"0")
    world["a"].work(reject=world["a"].take())
    world.tick(3650 * 86_400_000, step=365 * 86_400_000)
    assert (world.floor(), world.counts(), world.jobs()[0].due) == (0, {"dead": 1}, -1)
    world.alter("redrive", 0)
    assert len(world["b"].take()) == 1


def test_a_dead_job_holds_the_floor_until_it_is_discarded_for_its_age():
    world = World(keep_dead="1h")
    world.produce(b"0", b"1", b"2")
    first, second, third = world["a"].take(3)
    world["a"].work(ack=[first, third])
    assert world.floor() == 1
    world["a"].work(reject=[second])
    world.restart()
    world.tick(59_000, step=1000)
    world.settings = world.settings.changed({"keep_dead": "1m"})
    world.update()
    assert (world.floor(), world.jobs()[0].due) == (1, world.wall + 1000)
    world.tick(1000)
    assert (world.floor(), world.counts()) == (3, {})


def test_nothing_is_decided_while_nothing_can_be_appended():
    world = World(lease="1s")
    assert world["a"].work(max_jobs=1, max_wait=300) is None
    world.refusal = NotEnoughReplicas("too few")
    world.produce(b"v")
    with pytest.raises(NotEnoughReplicas):
        world["b"].take()
    world.tick(300)
    assert (world["a"].reply().jobs, world.counts()) == ([], {"waiting": 1})
    world.refusal = None
    assert world["b"].values() == [b"v"]


def test_a_deleted_topic_takes_its_jobs_along_and_stops_no_worker():
    world = World({"t": 1, "u": 1})
    world.produce(b"0", b"1", b"2", topic="u")
    world["a"].work(reject=world["a"].take(2)[:1], error="bad")
    del world.logs["u"]
    world.update()
    world.produce(b"3")
    reply = world["a"].work(max_jobs=5, topics=["u", "t"])
    assert (len(reply.lost), [job.value for job in reply.jobs]) == (1, [b"3"])
    assert list(world.stored()["id of q"].partitions) == [("id of t", 0)]
    with pytest.raises(UnknownTopic, match="no topic 'u';"):
        world["new"].take(topics=["u", "t"])


@pytest.mark.parametrize("is_away", [False, True])
def test_a_deleted_queue_leaves_no_record(is_away):
    world = World()
    world.produce(*[b"v"] * 200)
    world["a"].work(reject=world["a"].take(200)[:150], error="bad")
    world["b"].work(max_jobs=1, max_wait=5000)
    world.is_deleted = True
    if is_away:
        world.restart()
    else:
        world.update()
        with pytest.raises(UnknownQueue):
            world["b"].reply()
    assert world.queue.is_gone
    assert world.stored() == {}

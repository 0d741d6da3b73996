"""When a job runs and in which order: delays, keys and priorities."""

import pytest
from core.queues.queue_harness import World, delay

from zbroker.core.queues import ledger, reader
from zbroker.shared.queue_settings import settings_of_new_queue


def test_delayed_jobs_wait_in_the_coordinator_and_run_once():
    world = World()
    world.produce(b"late", headers=delay(3000))
    world.produce(b"soon", headers=delay(1000))
    ran = []
    for _ in range(50):
        ran += [(job.value, world.now - 1000) for job in world["a"].drain()]
        world.restart()
        world.tick()
    assert ran == [(b"soon", 1000), (b"late", 3000)]


@pytest.mark.slow
def test_a_job_behind_100_000_delayed_ones_is_delivered_in_slices():
    world = World()
    for _ in range(5):
        world.produce(*[b"later"] * 20_000, headers=delay(60_000))
    world.produce(b"now")
    world["a"].send(max_jobs=1, max_wait=5000)
    written = list(iter(world.step, None))
    assert [job.value for job in world["a"].reply().jobs] == [b"now"]
    assert max(written) < 20
    assert sum(len(source.passed) for source in world.queue.sources.values()) < 5
    assert world.counts() == {"delayed": 100_000, "leased": 1}
    assert sum(map(len, world.queue.ledger.timers)) == 100_000 // 64 + 1
    world.restart()
    world.tick(60_000, step=60_000)
    assert world.counts() == {"waiting": 100_000, "leased": 1}
    assert world["b"].values(100) == [b"later"] * 100


def test_a_wrong_wall_clock_moves_only_jobs_with_a_date():
    world = World(backoff="1m")
    world.produce(b"retried")
    world.produce(b"delayed", headers=delay(60_000))
    world.produce(b"dated", headers=(("zbroker-not-before", b"%d" % (world.wall + 60_000)),))
    world["a"].work(retry=world["a"].take(3))
    world.wall += 86_400_000
    world.tick()
    assert [job.value for job in world["a"].drain()] == [b"dated"]
    world.wall -= 2 * 86_400_000
    world.tick(60_000, step=1000)
    assert [job.value for job in world["a"].drain()] == [b"retried", b"delayed"]


@pytest.mark.parametrize(
    ("headers", "error"),
    [
        ((("zbroker-delay", b"1.5"),), "header zbroker-delay: found '1.5'"),
        ((("zbroker-delay", b"-1"),), "found '-1'"),
        ((("zbroker-delay", b""),), "found ''"),
        ((("zbroker-not-before", None),), "found no value"),
        ((("zbroker-not-before", b"9" * 19),), "1 to 18 decimal digits"),
        ((("zbroker-delay", b"1"), ("zbroker-not-before", b"1")), "more than one"),
    ],
)
def test_a_malformed_header_makes_its_job_dead_and_a_redrive_runs_it(headers, error):
    world = World(order="key")
    world.produce(b"bad", key=b"k", headers=headers)
    world.produce(b"good", key=b"k")
    assert [job.value for job in world["a"].drain()] == [b"good"]
    assert error in world.jobs()[0].error
    world.alter("redrive")
    assert world["a"].values() == [b"bad"]


def test_the_longest_delays_are_stored_and_listed():
    world = World()
    world.produce(b"0", headers=delay(10**18 - 1))
    world.produce(b"1")
    world["a"].work(retry=world["a"].take(2), delay=2**63 - 1)
    world.restart()
    assert [job.due > 10**18 for job in world.jobs("all")] == [True, True]


# Keys ---


def keyed(keys, **settings):
    world = World(order="key", **settings)
    for key in keys:
        world.produce(b"v", key=None if key == "-" else key.encode())
    return world


def offsets(jobs):
    return [job.offset for job in jobs]


def test_a_key_has_one_lease_at_a_time_and_belongs_to_no_worker():
    world = keyed("aab--a")
    first = world["x"].take(9)
    assert (offsets(first), world.counts()) == ([0, 2, 3, 4], {"leased": 4, "delayed": 2})
    world.restart()
    assert world["new"].work(max_jobs=9, max_wait=5000) is None
    world["x"].work(ack=first)
    assert offsets(world["new"].reply().jobs) == [1]


def test_a_retried_job_holds_up_its_key_and_a_dead_one_frees_it():
    world = keyed("aa", attempts=2)
    world["x"].work(retry=world["x"].take(9), delay=1000)
    assert not world["x"].take()
    world.tick(1000)
    jobs = world["x"].take(9)
    assert offsets(jobs) == [0]
    assert offsets(world["x"].take(9, retry=jobs)) == [1]


def test_a_redriven_job_waits_until_its_key_is_free_and_then_goes_first():
    world = keyed("aaa")
    second = world["x"].take(9, reject=world["x"].take(9))
    world.alter("redrive")
    assert not world["y"].take()
    world.restart()
    assert not world["y"].take()
    world["x"].work(release=second)
    assert offsets(world["y"].drain()) == [0, 1, 2]


def test_a_redriven_job_goes_before_one_that_was_ready():
    world = keyed("aa")
    world["x"].work(reject=world["x"].take(9))
    world.alter("redrive")
    assert world.counts() == {"waiting": 1, "delayed": 1}
    assert offsets(world["x"].take(9)) == [0]


def test_a_discarded_job_frees_its_key():
    world = World(order="key")
    world.produce(b"0", key=b"", headers=delay(60_000))
    world.produce(b"1", key=b"")
    assert not world["a"].take()
    world.alter("discard", 0)
    assert world["a"].values() == [b"1"]


@pytest.mark.parametrize(("limit", "value"), [("KEYED_MAX", 10), ("PAGES_BYTES_MAX", 550 + 10 * 20)])
def test_a_full_queue_stops_its_cursors_and_drops_nothing(monkeypatch, limit, value):
    monkeypatch.setattr(ledger, limit, value)
    world = World(order="key")
    world.produce(*[b"v"] * 30, key=b"k", headers=delay(1000))
    assert not world["a"].take()
    assert (world.queue.ledger.is_full, world.counts()) == (True, {"delayed": 10, "waiting": 20})
    world.tick(1000)
    assert offsets(world["a"].drain()) == list(range(30))
    assert not world.queue.ledger.is_full


# Priorities ---


def two_topics(**settings):
    world = World({"t": 1, "urgent": 2}, **settings)
    world.produce(*[b"normal"] * 50)
    return world, {"topics": ["urgent", "t"]}


def test_a_later_topic_gives_nothing_while_an_earlier_one_has_a_job():
    world, order = two_topics()
    for partition in 0, 1:
        for _ in range(3):
            world.produce(b"u" * 100_000, topic="urgent", partition=partition)
    world.restart()
    assert [job.topic for job in world["a"].drain(**order)] == ["urgent"] * 6 + ["t"] * 50


def test_each_worker_has_its_own_priorities():
    world, order = two_topics()
    world.produce(b"urgent", topic="urgent")
    assert world["a"].values() == [b"normal"]
    assert world["b"].values(**order) == [b"urgent"]


@pytest.mark.parametrize("pause", [0, 1900, 2100, 4900, 20_000])
def test_an_urgent_job_that_came_while_the_worker_was_busy_goes_first(pause):
    world, order = two_topics()
    assert world["a"].values(**order) == [b"normal"]
    world.tick(pause)
    world.produce(b"urgent", topic="urgent", partition=1)
    assert world["a"].values(**order) == [b"urgent"]
    assert world["a"].values(**order) == [b"normal"]


def test_a_due_job_whose_record_must_be_read_again_goes_first():
    world, order = two_topics()
    world.produce(b"due", topic="urgent", headers=delay(10_000))
    assert world["a"].values(**order) == [b"normal"]
    world.tick(10_000)
    world.produce(b"new", topic="urgent", partition=1)
    assert [value for _ in range(3) for value in world["a"].values(**order)] == [b"due", b"new", b"normal"]
    assert world.sent["again"] == 1


def test_jobs_of_an_earlier_topic_that_the_worker_cannot_have_hold_nothing_up():
    world, order = two_topics(order="key")
    world.produce(b"0", b"1", topic="urgent", key=b"k")
    world.produce(b"2", topic="urgent", partition=1)
    only = {"partitions": {"urgent": [0]}, **order}
    assert world["a"].values(**only) == [b"0"]
    assert world["b"].values(**only) == [b"normal"]


def test_a_silent_leader_holds_up_later_topics_for_one_second_once():
    world, order = two_topics()
    world.logs["urgent"][0].is_silent = True
    world.restart()
    assert world["a"].work(max_jobs=1, max_wait=5000, **order) is None
    world.tick(900)
    assert world["a"].reply() is None
    world.tick(100)
    assert world["a"].reply().jobs
    for _ in range(30):
        world.tick(300)
        assert world["a"].values(**order) == [b"normal"]


def test_partitions_take_turns():
    world = World({"t": 3})
    for partition in range(3):
        world.produce(*[b"v"] * 20, partition=partition)
    taken = [world["a"].take()[0].partition for _ in range(30)]
    assert [taken.count(partition) for partition in range(3)] == [10, 10, 10]


@pytest.mark.slow
def test_more_large_batches_than_fit_in_memory_are_not_read_over_and_over(monkeypatch):
    monkeypatch.setattr(reader, "CACHE_BYTES", 16 * 12_000)
    world = World({"t": 40})
    for partition in range(40):
        world.produce(*[b"x" * 100] * 100, partition=partition)
    while jobs := world["a"].take(10):
        world["a"].work(ack=jobs)
        chunks = [chunk for source in world.queue.sources.values() for chunk in source.ahead + source.passed]
        assert sum(chunk.size for chunk in chunks) <= reader.CACHE_BYTES
    assert world.counts() == {}
    assert world.sent["ahead"] < 4 * 40


def test_a_batch_that_is_larger_than_the_memory_is_delivered(monkeypatch):
    monkeypatch.setattr(reader, "CACHE_BYTES", 1000)
    world = World({"t": 2}, backoff="0s", attempts=9)
    for partition in 0, 1:
        world.produce(*[b"x" * 1000] * 3, partition=partition)
    for _ in range(6):
        world["a"].work(retry=world["a"].take())
    assert len(world["a"].drain()) == 6


def test_a_waiting_worker_is_served_while_many_jobs_come_due():
    world = World()
    world.produce(*[b"v"] * 6400, headers=delay(1000))
    assert world["a"].work(max_jobs=1, max_wait=5000) is None
    world.run_time += 1000
    world.decide()
    assert world.queue.is_busy
    assert world["a"].reply().jobs


def test_the_order_of_a_key_survives_an_hour_of_failures():
    world = World(**settings_of_new_queue({"order": "key"}).to_strings())
    world.produce(b"created", b"paid", key=b"order")
    for _ in range(120):
        jobs = world["a"].take(2)
        assert [job.value for job in jobs] == [b"created"]
        world["a"].work(retry=jobs)
        world.tick(30_000, step=30_000)
    assert [job.value for job in world["a"].drain()] == [b"created", b"paid"]

"""What is stored: its format, restarts, decisions that are cut short, and restores."""

import random

import msgspec
import pytest
from core.queues.queue_harness import World, delay

from zbroker.core.queues import operations, records
from zbroker.core.queues.jobs import offsets_in
from zbroker.errors import InvalidRequest, UnsupportedVersion
from zbroker.protocol.messages import JobListing, QueueCursor

pack = msgspec.msgpack.encode


def test_the_stored_format_stays_as_it_is():
    world = World(order="key")
    world.first_serial = 0
    world.produce(b"0", b"1", key=b"k")
    world["a"].take(2, reject=world["a"].take(), error="bad", client_id="mail")
    latest = {tuple(msgspec.msgpack.decode(key)): msgspec.msgpack.decode(value) for _, key, value, _ in world.written}
    assert latest == {
        ("cursor", "id of q", "id of t", 0): {"offset": 2, "epoch": 0, "epochs": [[0, 0]]},
        ("error", "id of q", "id of t", 0, 0): {"text": "bad"},
        ("page", "id of q", "id of t", 0, 0): {"jobs": bytes.fromhex("00 02 0100 e803000000000000 ac52cb5ff985d463")},
        ("worker", "id of q", "a"): {
            "number": 2, "client_id": "mail", "leases": [[0x1636d6819bbe08e7, 1, 3, 1, 0, 0x63d485f95fcb52ac, 1000]],
            "lease": 30_000,
        },
    }  # fmt: skip


def test_fields_of_a_later_version_are_ignored():
    queues = {}
    value = {"number": 3, "leases": [[1, 2, 3, 4, 0, 0, 5, "more"]], "more": 1}
    records.replay(queues, (0, pack(["worker", "q", "a"]), pack(value), ()))
    assert queues["q"].workers["a", 0] == records.WorkerValue(3, [records.Lease(1, 2, 3, 4, 0, 0, 5)])


@pytest.mark.parametrize("key", [["schedule", "q", "t", 0], ["schedule", "q"], ["cursor", "q", "t", 0, 1], [], "text"])
def test_a_kind_of_record_of_a_later_version_is_refused(key):
    with pytest.raises(UnsupportedVersion, match="start the version that wrote it"):
        records.replay({}, (0, pack(key), pack({"offset": 1}), ()))


@pytest.mark.slow
def test_no_acknowledged_job_returns_after_a_restart_with_50_000_gaps():
    world = World()
    for _ in range(10):
        world.produce(*[b"v"] * 10_000)
    while jobs := world["a"].take(1000):
        odd, even = [job for job in jobs if job.offset % 2], [job for job in jobs if not job.offset % 2]
        world["a"].work(ack=even, retry=odd, delay=60_000)
    world.restart()
    assert (world.counts(), world["b"].take()) == ({"delayed": 50_000}, [])
    world.tick(60_000, step=60_000)
    assert sorted(job.offset for job in world["b"].drain()) == list(range(1, 100_000, 2))


def test_a_new_coordinator_starts_leases_anew():
    world = World(lease="1s")
    world.produce(b"v")
    world["a"].take()
    world.tick(900)
    world.restart()
    world.tick(1000)
    assert [(job.worker, job.attempts) for job in world.jobs("leased")] == [("a", 1)]


def bytes_for_a_job(world, held):
    world.produce(*[b"v"] * (held + 50))
    while len(world["a"].in_hand) < held:
        world["a"].take(held - len(world["a"].in_hand))
    before = len(world.written)
    for _ in range(50):
        world["a"].work(ack=world["a"].take())
    return sum(len(key) + len(value) for _, key, value, _ in world.written[before:]) / 50


@pytest.mark.slow
def test_what_a_job_stores_does_not_grow_with_the_jobs_in_hand():
    world = World()
    assert bytes_for_a_job(world, 900) < 1.2 * bytes_for_a_job(World(), 20)
    world.restart()
    assert (world["a"].work().lost, world.counts()) == ([], {"leased": 900})
    world["a"].work(ack=list(world["a"].in_hand.values()), leave=True)
    assert not world.stored()["id of q"].workers


def test_leases_that_are_stored_in_one_record_are_read(monkeypatch):
    world = World()
    monkeypatch.setattr("zbroker.core.queues.workers.GROUP_LEASES", 1000)
    world.produce(*[b"v"] * 200)
    world["a"].take(100)
    assert {msgspec.msgpack.decode(key)[0] for _, key, _, _ in world.written} == {"cursor", "worker"}
    monkeypatch.undo()
    world.restart()
    world["a"].take(100)
    world.restart()
    assert (world["a"].work().lost, world.counts()) == ([], {"leased": 200})


def test_a_list_goes_on_beyond_pages_without_such_jobs(monkeypatch):
    monkeypatch.setattr(operations, "PAGES_SEARCHED_MAX", 2)
    world = World({"t": 2})
    for partition in 0, 1:
        world.produce(b"leased", partition=partition)
        world.produce(*[b"v"] * 400, partition=partition, headers=delay(60_000))
        world.produce(b"dead", b"leased", partition=partition)
    while jobs := world["a"].take(9):
        world["a"].work(reject=[job for job in jobs if job.value == b"dead"])
    for state, offsets in ("dead", [401]), ("leased", [0, 402]), ("delayed", range(1, 401)), ("all", range(403)):
        listed = [(job.partition, job.offset) for job in world.jobs(state, limit=100)]
        assert listed == [(partition, offset) for partition in (0, 1) for offset in offsets]


# Restoring ---


def restoring(**settings):
    world = World(**settings)
    world.restoring, world.written = True, []
    world.restart()
    return world


def test_a_restore_brings_back_delayed_and_dead_jobs_and_releases_leased_ones():
    old = World(order="key")
    old.tick(900_000, step=900_000)
    old.new_leader()
    for value, key in (b"done", b"a"), (b"dead", b"a"), (b"retried", b"b"), (b"behind", b"b"), (b"leased", b"c"):
        old.produce(value, key=key)
    done, retried, _ = old["a"].take(9)
    old["a"].work(reject=old["a"].take(ack=[done], retry=[retried], delay=5000), error="bad")
    old.produce(b"new", key=b"c")
    cursors, jobs = old.describe(include_cursors=True).cursors, old.jobs("all")

    world = restoring(order="key", start="latest", keep_dead="14d")
    world.alter("restore", cursors=cursors)
    for _ in range(2):
        world.restart()
        assert world.alter("restore", cursors=cursors, restored=jobs) == 4
    assert (world["a"].take(), world.sent["ahead"], operations.floors(world.queue)) == ([], 0, {})
    for _, _, _, rows, _ in old.log.batches:
        world.log.append(rows, world.run_time)
    world.restoring = False
    world.update()
    assert [(job.value, job.attempt) for job in world["a"].drain()] == [(b"leased", 1), (b"new", 1)]
    assert [(job.offset, job.error, job.due - world.wall) for job in world.jobs()] == [(1, "bad", 14 * 86_400_000)]
    world.tick(4900)
    assert not world["a"].take()
    world.tick(100)
    assert [(job.value, job.attempt) for job in world["a"].drain()] == [(b"retried", 2), (b"behind", 1)]
    with pytest.raises(InvalidRequest, match="not being restored"):
        world.alter("restore", cursors=cursors)


def test_a_restored_cursor_beyond_the_end_goes_back():
    world = restoring()
    world.alter("restore", cursors=[QueueCursor(topic="t", offset=9)])
    world.produce(b"0", b"1")
    world.restoring = False
    world.update()
    world.produce(b"2")
    assert world["a"].values(9) == [b"2"]


@pytest.mark.parametrize(
    ("offset", "saved", "error"),
    [(5, b"\1" + bytes(19), "not below"), (0, b"", "`saved`"), (0, b"\1\3" + bytes(18), "`saved`")],
)
def test_a_restore_that_makes_no_sense_changes_nothing(offset, saved, error):
    world = restoring()
    job = JobListing(topic="t", offset=offset, saved=saved)
    with pytest.raises(InvalidRequest, match=error):
        world.alter("restore", cursors=[QueueCursor(topic="t", offset=5)], restored=[job])
    assert not world.written


# Random histories ---


def check_books(world):
    """The counts and masks are what the pages and leases say."""
    queue = world.queue
    sources = queue.sources.values()
    assert sum(len(each.leases) for each in sources) == sum(len(each.leases) for each in queue.workers.by_id.values())
    assert queue.ledger.pages_bytes == sum(len(page.data) for each in sources for page in each.pages.values())
    assert queue.ledger.keyed == sum(len(offsets) for each in sources for offsets in each.keys.values())
    assert queue.ledger.errors == sum(len(each.errors) for each in sources)
    for source in sources:
        entries = {at: source.entry(at) for n, page in source.pages.items() for at in offsets_in(n, page.present)}
        alive = {at: entry[4] for at, entry in entries.items() if entry[1] & records.KIND != records.DEAD}
        assert (source.aside, source.dead) == (len(entries.keys() - source.leases), len(entries) - len(alive))
        assert source.waiting == sum((page.ready | page.suspect).bit_count() for page in source.pages.values())
        assert source.numbers == sorted(source.pages)
        alive |= {at: lease.key for at, (lease, _) in source.leases.items()}
        assert source.keys == {key: sorted(at for at in alive if alive[at] == key) for key in alive.values() if key}
        leased_keys = [lease.key for lease, _ in source.leases.values() if lease.key]
        assert len(leased_keys) == len(set(leased_keys))


@pytest.mark.parametrize("seed", range(8))
def test_decisions_that_are_cut_short_lose_no_job_and_repeat_none(seed, monkeypatch):
    monkeypatch.setattr("zbroker.core.queues.workers.GROUP_LEASES", 3)
    rng = random.Random(seed)
    world = World({"t": 2}, order=rng.choice(["none", "key"]), lease="1s", backoff="200ms", attempts=3)
    due, tried, confirmed, acks = {}, set(), set(), {}

    def read_replies():
        for name, worker in world.workers.items():
            if name in acks and (reply := worker.reply()) is not None:
                confirmed.update(job.value for job in acks.pop(name) if job.receipt not in reply.lost)
                for job in reply.jobs:
                    assert job.value not in confirmed
                    assert world.run_time >= due[job.value]

    for number in range(500):
        choice, written = rng.random(), 0
        if choice < 0.15:
            partition, wait = rng.randrange(2), rng.choice([0, 0, 700])
            values = [b"%d.%d" % (number, each) for each in range(rng.choice([1, 3, 20]))]
            rows = [(0, rng.choice([None, b"a", b"b", b"c"]), value, delay(wait)) for value in values]
            world.logs["t"][partition].append(rows, world.run_time)
            due.update(dict.fromkeys(values, world.run_time + wait))
        elif choice < 0.6:
            worker = world[rng.choice("abcd")]
            outcomes = {name: [] for name in ("ack", "retry", "reject", "release", "hold")}
            for job in worker.in_hand.values():
                outcomes[rng.choices(list(outcomes), [5, 2, 1, 1, 3])[0]].append(job)
            del outcomes["hold"]
            acks[worker.name] = outcomes["ack"]
            tried.update(job.value for job in outcomes["ack"])
            written = worker.send(
                **outcomes, error="bad", max_jobs=rng.choice([0, 1, 30]), max_wait=rng.choice([0, 300])
            )
        elif choice < 0.85:
            written = world.step() or 0
        elif choice < 0.97:
            world.tick(rng.choice([100, 100, 600]))
        elif choice < 0.99:
            world.alter("redrive")
        else:
            world.new_leader(partition=rng.randrange(2))
        if written and rng.random() < 0.15:
            acks.clear()  # no reply of this decision was sent
            world.restart(without_last=rng.randint(1, written))
        read_replies()
        if number % 10 == 0:
            check_books(world)

    world.tick(3000)
    world.alter("redrive")
    rest = [job.value for job in world["last"].drain()]
    assert len(rest) == len(set(rest) - confirmed)
    assert tried | set(rest) == set(due)
    assert world.counts() == {}
    assert not any(each.pages or each.errors for each in world.stored()["id of q"].partitions.values())

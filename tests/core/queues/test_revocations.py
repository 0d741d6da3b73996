"""A revoked task is leased at once with a mark, and its revocation lasts exactly as long as its jobs."""

from __future__ import annotations

import json
import random

import pytest
from core.queues.queue_harness import World, delay

from zbroker.core.queues import operations, revocations
from zbroker.errors import LimitReached
from zbroker.protocol.messages import RevokeTasks
from zbroker.shared.celery_layout import REVOKED_HEADER, task_digest

YEAR = 365 * 86_400_000


def task(name):
    return json.dumps({"body": "", "headers": {"task": "mail", "id": name}}).encode()


def revoke(world, *names, run=True):
    request = RevokeTasks(tasks=[task_digest(name) for name in names])
    world.decide(lambda: operations.revoke_tasks(world.queue, object(), request))
    if run:
        world.run()


def seen(jobs):
    return sorted((json.loads(job.value)["headers"]["id"], (REVOKED_HEADER, b"") in job.headers) for job in jobs)


def stored(world):
    return {digest for queue in world.stored().values() for digest in queue.revoked}


@pytest.mark.parametrize("is_set_aside", [False, True])
def test_a_reminder_is_marked_and_due_at_once_also_after_a_fail_over(is_set_aside):
    world = World()
    world.produce(task("a"), task("b"), headers=delay(YEAR))
    if is_set_aside:
        assert world["w"].take() == []
    revoke(world, "a", "unknown", run=False)
    world.restart()
    world.tick(5000)
    assert stored(world) == {task_digest("a")}
    assert seen(world["w"].drain()) == [("a", True)]
    world.tick(3000)
    assert (stored(world), world.counts()) == (set(), {"delayed": 1})


def test_a_leased_and_a_dead_task_keep_their_revocations():
    world = World()
    world.produce(task("leased"), task("dead"))
    leased, dead = world["w"].take(2)
    world["w"].work(reject=[dead])
    revoke(world, "leased", "dead")
    world.tick(5000)
    world["w"].work(release=[leased])
    world.alter("redrive")
    assert seen(world["w"].drain()) == [("dead", True), ("leased", True)]


def test_a_copy_is_found_after_retention_has_deleted_its_record():
    world = World()
    world.retention = 1000
    world.update()
    world.produce(task("a"), headers=delay(YEAR))
    assert world["w"].take() == []
    world.tick(5000)
    assert world.floor() == 1
    world.log.start = 1
    revoke(world, "a")
    world.tick(3000)
    assert seen(world["w"].drain()) == [("a", True)]


def test_a_lease_whose_record_is_deleted_does_not_stop_the_search():
    world = World()
    world.produce(task("leased"))
    world["w"].take()
    world.log.start = 1
    revoke(world, "unknown")
    world.tick(5000)
    assert stored(world) == set()


def test_a_silent_leader_delays_only_the_removal():
    world = World()
    world.produce(task("a"))
    world.log.is_silent = True
    revoke(world, "a", "unknown")
    world.tick(5000)
    assert len(stored(world)) == 2
    world.log.is_silent = False
    world.tick(5000)
    assert stored(world) == {task_digest("a")}


def test_values_that_are_no_tasks_are_never_marked():
    world = World()
    values = [None, b"\xff", b"[" * 5000, b'{"headers": {"id": "a"}}', b'{"headers": {"id": 1, "task": "t"}}']
    world.produce(*values, task("a"))
    revoke(world, "a")
    assert [bool(job.headers) for job in world["w"].drain()] == [False] * len(values) + [True]


def test_the_limit_refuses_a_whole_request_and_a_deleted_queue_leaves_nothing(monkeypatch):
    monkeypatch.setattr(revocations, "REVOCATIONS_MAX", 2)
    world = World()
    world.produce(task("a"))
    revoke(world, "a")
    with pytest.raises(LimitReached, match="run a worker"):
        revoke(world, "b", "c")
    assert stored(world) == {task_digest("a")}
    world.is_deleted = True
    world.update()
    assert world.stored() == {}


@pytest.mark.parametrize("seed", range(8))
def test_no_revoked_task_is_leased_without_its_mark_through_partial_writes_and_new_leaders(seed):
    dice, world = random.Random(seed), World(topics={"t": 2})
    unfinished, revoked, safe = set(), set(), 0

    def work():
        jobs = world["w"].take(dice.randint(1, 3))
        for name, is_marked in seen(jobs):
            assert is_marked == (name in revoked), name
        if dice.random() < 0.5:
            world["w"].work(ack=jobs)
            unfinished.difference_update(name for name, _ in seen(jobs))
        else:
            world["w"].work(release=jobs)

    for number in range(120):
        match dice.randrange(7):
            case 0 | 1:
                unfinished.add(name := str(number))
                world.produce(task(name), partition=dice.randrange(2), headers=delay(dice.choice([0, YEAR])))
            case 2 if unfinished:
                revoked.add(name := dice.choice(sorted(unfinished)))
                revoke(world, name, run=False)
                safe = len(world.written)
                for _ in range(dice.randrange(6)):
                    world.step()
            case 3:
                work()
                safe = len(world.written)
            case 4:
                world.restart(without_last=dice.randint(0, len(world.written) - safe))
                safe = min(safe, len(world.written))
            case 5:
                world.new_leader(partition=dice.randrange(2))
            case _:
                world.tick(1000)
    world.tick(10_000)
    assert {name for name, is_marked in seen(world["w"].drain()) if is_marked} == revoked & unfinished
    world.tick(5000)
    assert revoked
    assert stored(world) == set()

"""A node with many partitions: what happens in one of them costs nothing in the others, and nothing is forgotten."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from core.broker.simulated_node import SimulatedNode

from zbroker.core.broker.partitions.pacer import STEPS_A_TICK
from zbroker.core.broker.partitions.partition import TOPICS_FOLDER, Partition
from zbroker.core.broker.partitions.tick_scheduler import IDLE_CHECKED_MAX
from zbroker.protocol.messages import AlterTopic, CreateTopic, DeleteTopic, Fetch

MANY = IDLE_CHECKED_MAX + 100


class Calls:
    """Which partitions had a method called, and how often."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.monkeypatch = monkeypatch

    def of(self, name: str) -> Counter[int]:
        found: Counter[int] = Counter()
        call: Callable[..., Any] = getattr(Partition, name)

        def counted(partition: Partition, *args: Any, **more: Any) -> Any:
            found[partition.number] += 1
            return call(partition, *args, **more)

        self.monkeypatch.setattr(Partition, name, counted)
        return found


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Calls:
    return Calls(monkeypatch)


@pytest.fixture(scope="module")
def simulated() -> SimulatedNode:
    simulated = SimulatedNode()
    simulated.start()
    simulated.create(partitions=MANY)
    for _ in range(10):
        simulated.tick()
        simulated.run()
    assert all(partition.is_idle for partition in simulated.broker.replica_manager)
    return simulated


def live(simulated: SimulatedNode, seconds: float) -> None:
    for _ in range(int(seconds * 10)):
        simulated.tick()
        simulated.run()


@pytest.mark.slow
def test_the_time_is_told_where_something_is_going_on(simulated: SimulatedNode, calls: Calls) -> None:
    ticks, seconds = calls.of("on_tick"), calls.of("on_second")
    simulated.produce(b"a", partition=7)
    live(simulated, 3)
    assert set(ticks) == {7}
    assert seconds[7] >= 2
    assert len(seconds) == MANY, "those at rest are looked at in turn"


def test_what_is_due_by_time_is_done_without_being_looked_for(simulated: SimulatedNode, calls: Calls) -> None:
    partition = simulated.broker.replica_manager.find(simulated.create("lazy", fsync="interval"), 0)
    assert partition is not None
    live(simulated, 1)
    simulated.produce(b"a", topic="lazy")
    live(simulated, 0.3)
    assert partition.is_idle
    assert partition.log.flushed_offset == 0
    ticks = calls.of("on_tick")
    live(simulated, 1)
    assert partition.log.flushed_offset == 1
    assert sum(ticks.values()) < 6


@pytest.mark.slow
def test_who_waits_for_a_record_costs_nothing_before_the_time_is_up(simulated: SimulatedNode, calls: Calls) -> None:
    number = simulated.send(Fetch(topic="t", partition=3, offset=0, max_wait=5000))
    live(simulated, 0.2)
    ticks = calls.of("on_tick")
    live(simulated, 4)
    assert sum(ticks.values()) <= 1
    assert simulated.answer(number) is None
    live(simulated, 1)
    assert simulated.answer(number) is not None


def test_a_change_of_one_partition_is_followed_in_that_one(simulated: SimulatedNode, calls: Calls) -> None:
    simulated.create("other")
    appointed = calls.of("apply_leadership")
    simulated.ask(AlterTopic(name="other", settings={"partitions": 2}))
    assert sum(appointed.values()) <= 4
    simulated.ask(DeleteTopic(name="other"))
    assert sum(appointed.values()) <= 4
    assert simulated.broker.metadata.topic_by_name("other") is None


@pytest.fixture
def fresh():
    node = SimulatedNode()
    node.start()
    return node


@pytest.mark.slow
def test_a_large_topic_is_opened_and_deleted_in_steps(fresh, calls):
    opened, deleted = calls.of("open"), calls.of("delete")
    created = fresh.send(CreateTopic(name="big", settings={"partitions": 3 * STEPS_A_TICK}))
    fresh.run()
    assert len(opened) == STEPS_A_TICK
    assert fresh.answer(created) is None, "it is answered once all take records"
    assert fresh.broker.due <= fresh.now + 1
    live(fresh, 0.2)
    assert len(opened) == len(fresh.answer(created).topic.partitions) == 3 * STEPS_A_TICK

    live(fresh, 0.1)
    fresh.send(DeleteTopic(name="big"))
    fresh.run()
    assert len(deleted) == STEPS_A_TICK
    live(fresh, 0.2)
    assert len(deleted) == 3 * STEPS_A_TICK
    assert not fresh.disk.list(TOPICS_FOLDER)


@pytest.mark.slow
@pytest.mark.parametrize("then", ["delete", "stop", "delete and stop"])
def test_steps_that_wait_leave_nothing_behind(fresh, then, monkeypatch):
    monkeypatch.setattr("zbroker.core.log.log.Log.make_lazy", lambda _: None)  # so that empty partitions have files
    fresh.send(CreateTopic(name="big", settings={"partitions": 4 * STEPS_A_TICK}))
    fresh.run()
    if "delete" in then:
        fresh.send(DeleteTopic(name="big"))
        fresh.run()
    assert fresh.broker.replica_manager.pacer.deferred
    if "stop" in then:
        fresh.stop()
        assert fresh.broker.state == "stopped"
    else:
        live(fresh, 1)
    assert bool(fresh.disk.list(TOPICS_FOLDER)) == (then == "stop")


def test_which_subjects_are_known(simulated):
    known = [b"t/0/", b"t/%d/" % (MANY - 1), b"t/", b"t", b"!cluster/"]
    unknown = [b"t/%d/" % MANY, b"t/00/", b"t/0///", b"t//", b"u/0/", b"\xff/0/"]
    assert [each for each in known + unknown if simulated.broker.knows_subject(each)] == known

"""A node with many partitions: what happens in one of them costs nothing in the others, and nothing is forgotten."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from broker.simulated_node import SimulatedNode

from zbroker.broker.partitions.partition import Partition
from zbroker.broker.partitions.tick_scheduler import IDLE_CHECKED_MAX
from zbroker.protocol.messages import AlterTopic, DeleteTopic, Fetch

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

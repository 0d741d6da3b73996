"""A partition stays at rest while records pass through it, and does nothing later for that."""

from __future__ import annotations

import pytest
from core.broker.instant_plant import BATCH, Plant
from support.segments import fill_up

from zbroker.core.broker.partitions.partition import FLOW_TICK_MS, Partition
from zbroker.core.replication.replica import LeaderAndIsr
from zbroker.protocol.messages import Produce

pytestmark = pytest.mark.keyless("the plant's devices have no keys")


def history(nodes, fsync):
    """Returns what each replica has flushed and knows to be committed, tick by tick, and whether any was flowing."""
    plant = Plant(nodes, fsync)
    plant.create_topics(1)
    replicas = [partition for node in plant.nodes.values() for partition in node.broker.replica_manager]
    states = []
    has_flowed = False
    for records in "1111111111110000000001000100000000000000000000000001100000000000000":
        assert plant.live(seconds=0.1, rate=10 * int(records)) == int(records)
        states.append([(each.log.flushed_offset, each.high_watermark) for each in replicas])
        assert all(each.watermarks.last == each.high_watermark for each in replicas if each.is_idle)
        has_flowed |= any(each.is_flowing for each in replicas)
    return states, has_flowed


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("fsync", ["always", "interval", "never"])
def test_records_are_flushed_and_committed_as_with_ticks(nodes, fsync, monkeypatch):
    states, has_flowed = history(nodes, fsync)
    assert has_flowed
    monkeypatch.setattr(Partition, "_records_need_no_ticks", lambda _: False)
    assert history(nodes, fsync) == (states, False)


@pytest.fixture
def flowing():
    plant = Plant(1, "always")
    plant.create_topics(1)
    plant.live(seconds=1, rate=10)
    node = plant.nodes["a"]
    (partition,) = node.broker.replica_manager
    assert partition.is_flowing
    return plant, node, partition


@pytest.mark.slow
def test_the_flow_has_few_ticks_and_ends_with_the_records(flowing, monkeypatch):
    plant, _, partition = flowing
    ticks = []
    on_tick = Partition.on_tick
    monkeypatch.setattr(Partition, "on_tick", lambda *args: ticks.append(on_tick(*args)))
    plant.live(seconds=2 * FLOW_TICK_MS / 1000, rate=10)
    assert len(ticks) == 2
    plant.live(seconds=2 * FLOW_TICK_MS / 1000)
    assert (partition.is_idle, partition.is_flowing, partition.due) == (True, False, None)


@pytest.mark.parametrize("timeout", [300, FLOW_TICK_MS, FLOW_TICK_MS + 700])
def test_a_producer_is_answered_in_time_while_the_disk_hangs(flowing, timeout):
    _, node, _ = flowing
    number = node.send(Produce(topic="t0", timeout=timeout), BATCH)
    for _ in range(timeout // 100):
        assert node.answer(number) is None
        node.tick()
    assert node.answer(number).code == "timed_out"


def test_a_full_disk_is_noticed_at_once(flowing):
    plant, node, partition = flowing
    fill_up(node.disk, 0)
    while plant.live(seconds=0.025, rate=40):  # the segment has unused space
        assert partition.is_flowing
    assert node.broker.replica_manager.refused_logs == [partition.log]


def test_a_replica_that_begins_to_lead_others_gets_ticks(flowing):
    plant, node, partition = flowing
    appointment = LeaderAndIsr(epoch=1, leader="a", isr=["a", "b"], replicas={"a": 1, "b": 1})
    partition.apply_leadership(appointment, partition.version + 1, node.now)
    node.tick()
    assert partition.replica.state == "beginning"
    plant.live(seconds=0.1)
    assert partition.leads
    assert not partition.is_idle

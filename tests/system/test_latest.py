"""Where `"latest"` is when a node starts again around a consumer's first poll, whatever the wall clocks say."""

import msgspec
import pytest
from simulation.scenario import Scenario

from zbroker.client.consumer.consumer_coordinator import ConsumerCoordinator
from zbroker.protocol.messages import ListOffsets
from zbroker.testing.simulator.clients import SimulatedConsumer
from zbroker.testing.simulator.group_members import GroupDeliveries, SimulatedMember

YEAR = 365 * 86_400_000
CLOCKS = pytest.mark.parametrize("clock_error", [-50 * YEAR, 0, YEAR])


def produce(scenario):
    """Writes for a second, and returns the partition's end."""
    producer = scenario.producer(f"p{scenario.cluster.timeline.now}")
    scenario.cluster.run(1)
    producer.sending = False
    scenario.cluster.run(1)
    return scenario.cluster.machines["n1"].broker.replica_manager.partitions[scenario.topic_id][0].high_watermark


def position(client):
    (fetcher,) = client.fetcher.partitions.values()
    return fetcher.merger.position


@pytest.mark.slow
@CLOCKS
def test_a_consumer_that_starts_before_the_node_gets_no_old_record(clock_error):
    scenario = Scenario(nodes=1, steady=True)
    assert produce(scenario) > 0
    cluster, box = scenario.cluster, scenario.cluster.machines["n1"]
    box.lose_power()
    box.wall_offset = clock_error
    consumer = SimulatedConsumer("valve", cluster, scenario.history, ("t",), start="latest")
    cluster.run(3)
    box.start()
    cluster.run(10)
    assert position(consumer) > 0
    assert not [poll for poll in scenario.history.polls if poll.records]


@pytest.mark.slow
@CLOCKS
def test_a_member_that_gets_its_partition_after_a_restart_starts_where_its_first_poll_began(clock_error, monkeypatch):
    scenario = Scenario(nodes=1, steady=True)
    cluster, box = scenario.cluster, scenario.cluster.machines["n1"]
    end = produce(scenario)
    starts = []
    monkeypatch.setattr(ConsumerCoordinator, "_on_start_found", lambda _, found: starts.append(found.merger.position))
    member = SimulatedMember("billing", cluster, GroupDeliveries(), ("t",))
    member.fetcher.settings = msgspec.structs.replace(member.fetcher.settings, start="latest")
    with monkeypatch.context() as slow_coordinator:
        slow_coordinator.setattr(member.coordinator.membership, "step", lambda _now: None)
        cluster.run(1)
        assert produce(scenario) > end
        box.kill()
        box.wall_offset = clock_error
        box.start()
    cluster.run_until(lambda: starts, 30, "the member's start")
    assert starts == [end]


@pytest.mark.slow
@pytest.mark.parametrize("clock_error", [-50 * YEAR, 0])
def test_a_restarted_leader_says_where_its_log_ended_and_errs_early(clock_error):
    scenario = Scenario(nodes=1, steady=True)
    cluster, box = scenario.cluster, scenario.cluster.machines["n1"]
    long_before = produce(scenario)
    cluster.run(20)
    end = produce(scenario)
    moment = cluster.now
    assert produce(scenario) > end
    box.lose_power()
    box.wall_offset = clock_error
    cluster.run(3)
    box.start()
    cluster.run_until(lambda: scenario.end() > 0, 10, "a leader")
    found = scenario.ask("n1", ListOffsets(topic="t", ago=int((cluster.now - moment) * 1e6), errs_early=True))
    cluster.run_until(lambda: found, 5, "an answer")
    assert found[0].is_measured
    assert (long_before if clock_error else end) <= found[0].offset <= end

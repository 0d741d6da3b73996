"""A topic's `max_batch` and the nodes' limits, in simulated time."""

import pytest
from simulation.scenario import Scenario

from zbroker.errors import InvalidSetting
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.frame_size import default_frame
from zbroker.protocol.messages import AlterTopic, Produce, ProduceReply

MIB = 1 << 20


def restart(scenario, machine, **settings):
    cluster = scenario.cluster
    if machine.is_up:
        machine.kill()
    usual = cluster.settings
    cluster.settings = {**usual, **settings}
    machine.start()
    cluster.settings = usual
    scenario.serves(machine)
    cluster.run_until(lambda: scenario.in_sync() and scenario.controller, 20, "all in sync")
    cluster.run(1)


def other_than_controller(scenario):
    return next(machine for machine in scenario.followers if machine is not scenario.controller)


def alter(scenario, **settings):
    scenario.admin.call(AlterTopic(name="t", settings=settings))


def findings(machine):
    return [each for each in machine.broker.health.findings() if each.code == "frame_too_small"]


@pytest.mark.slow
def test_a_max_batch_that_one_node_does_not_take_is_refused_with_its_name():
    scenario = Scenario()
    small = other_than_controller(scenario)
    restart(scenario, small, frame_max=8 * MIB)
    sentence = rf"at most 8128KiB: the largest batch on {small.name} is 8128KiB \(limits: frame\). .*restart"
    with pytest.raises(InvalidSetting, match=sentence):
        scenario.admin.create_topic("camera", max_batch="32MiB")
    small.kill()
    scenario.cluster.run(3)
    with pytest.raises(InvalidSetting, match=sentence):
        alter(scenario, max_batch="32MiB")
    restart(scenario, small)
    alter(scenario, max_batch="32MiB")


def test_the_memory_that_a_refusal_advises_is_enough():
    scenario = Scenario(nodes=1)
    with pytest.raises(InvalidSetting, match="memory: 400MiB"):
        alter(scenario, max_batch="100MiB")
    restart(scenario, scenario.leader, frame_max=default_frame(400 * MIB), memory_max=400 * MIB)
    alter(scenario, max_batch="100MiB")


@pytest.mark.slow
def test_a_node_that_returns_with_a_small_limit_is_a_finding_and_blocks_no_other_change():
    scenario = Scenario(max_batch="32MiB")
    assert findings(scenario.leader) == []
    small = other_than_controller(scenario)
    restart(scenario, small, frame_max=8 * MIB)
    for machine in scenario.cluster.up:
        (found,) = findings(machine)
        assert (found.subject, found.unhealthy) == (small.name, True)
        assert "8128KiB (limits: frame), but the max_batch of t is up to 32MiB" in found.sentence
    alter(scenario, retention="1d")
    alter(scenario, max_batch="16MiB")
    alter(scenario, max_batch="7MiB")
    scenario.cluster.run(1)
    assert findings(scenario.leader) == []


@pytest.mark.slow
def test_a_follower_that_is_slow_to_write_a_large_batch_gives_valid_answers():
    scenario = Scenario(max_batch="32MiB")
    slow = other_than_controller(scenario)
    slow.stall_disk()
    batch = encode_batch([(0, None, bytes(9 * MIB), ())], base_timestamp=1, max_timestamp=1)
    request = Produce(topic="t", topic_id=scenario.topic_id, timeout=5000)
    replies = scenario.ask(scenario.leader.name, request, batch)
    scenario.cluster.run(1)
    slow.release_disk()
    scenario.cluster.run_until(lambda: replies, 5, "an answer")
    assert isinstance(replies[0], ProduceReply)
    assert scenario.leader.broker.peers.dropped["malformed"] == 0

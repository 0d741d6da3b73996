"""What clients are told of a dead node, and where its leaderships go."""

from collections import Counter

import pytest
from simulation.scenario import Scenario

from zbroker.core.metadata.controller import partition_leaders, reassignment
from zbroker.core.metadata.records import LeaderChanged
from zbroker.protocol.messages import Metadata, MetadataReply


@pytest.mark.slow
def test_a_new_controller_does_not_call_a_dead_node_up():
    scenario = Scenario()
    dead, returns, survivor = scenario.cluster.up
    dead.kill()
    returns.kill()
    scenario.cluster.run(4)
    returns.start()
    answers = []
    while survivor.broker.metadata.is_up(dead.name):
        answers.append(scenario.ask(survivor.name, Metadata()))
        scenario.cluster.run(0.05)
    replies = [reply for found in answers for reply in found if isinstance(reply, MetadataReply) and reply.controller]
    assert len(replies) > 3
    assert {node.alive for reply in replies for node in reply.nodes if node.name == dead.name} == {False}


@pytest.mark.slow
def test_a_node_that_only_the_controller_hears_is_up():
    scenario = Scenario()
    one, other = (machine for machine in scenario.cluster.up if machine is not scenario.controller)
    scenario.cut((one, other))
    scenario.cluster.run(5)
    found = scenario.ask(one.name, Metadata())
    scenario.cluster.run_until(lambda: found, 1, "an answer")
    assert [node.alive for node in found[0].nodes] == [True] * 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "decide",
    [
        lambda state, node: partition_leaders.fence_node(state, node, "gone"),
        partition_leaders.move_leaders_off,
        lambda state, node: reassignment.drain_node(state, node, undo=False),
    ],
    ids=["dies", "stops", "is drained"],
)
def test_leaderships_of_many_small_topics_are_spread_over_the_others(decide):
    scenario = Scenario()
    for number in range(11):
        scenario.admin.create_topic(f"t{number}", partitions=1)
    state = scenario.invariants.metadata
    moved = [record.leader for record in decide(state, "n1") if isinstance(record, LeaderChanged)]
    assert Counter(moved) == {"n2": 2, "n3": 2}

"""Who belongs to a cluster and who votes in it, as its nodes' files say, and as people say by command."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest
from simulation.scenario import Scenario

from zbroker.errors import DataFolderError, InvalidRequest
from zbroker.protocol.messages import (
    AlterTopic,
    ChangeVoters,
    FindCoordinator,
    ForgetNode,
    ReassignPartitions,
)
from zbroker.shared.topics import GROUPS_TOPIC
from zbroker.testing.simulator.cluster import Machine


def restarted(scenario: Scenario, seed: int) -> Iterator[Machine]:
    """Each node is started anew, in any order and in any way, with the others up."""
    rng = random.Random(seed)
    for machine in rng.sample(list(scenario.cluster.machines.values()), len(scenario.cluster.machines)):
        rng.choice((machine.stop, machine.kill, machine.lose_power))()
        scenario.cluster.run_until(lambda machine=machine: not machine.is_up, 20, "it ends")
        machine.start()
        scenario.serves(machine, 40)
        yield machine


@pytest.mark.parametrize("seed", range(6))
def test_one_voter_becomes_three_once_all_files_say_so(seed: int) -> None:
    scenario = Scenario(seed, nodes=3, voters=1, replicas=3, min_insync=1)
    scenario.cluster.voters = ("n1", "n2", "n3")
    *before_last, _ = (set(scenario.invariants.metadata.voters) for _ in restarted(scenario, seed))
    assert before_last == [{"n1"}, {"n1"}], "before the last one's file was known, nothing changed"
    scenario.cluster.run_until(lambda: len(scenario.invariants.metadata.voters) == 3, 20, "three vote")
    scenario.takes()
    scenario.cluster.machines["n1"].kill()
    scenario.takes()


@pytest.mark.slow
def test_a_vote_that_was_taken_by_command_does_not_come_back_by_a_restart() -> None:
    scenario = Scenario(nodes=4, replicas=3, min_insync=2)
    scenario.admin.call(ChangeVoters(node="n3", action="remove", request_id="1"))
    for _ in restarted(scenario, 1):
        assert set(scenario.invariants.metadata.voters) == {"n1", "n2"}
    scenario.cluster.run(5)
    assert set(scenario.invariants.metadata.voters) == {"n1", "n2"}


@pytest.mark.slow
def test_a_node_that_was_forgotten_is_told_so_and_may_join_anew_with_an_empty_disk() -> None:
    scenario = Scenario(nodes=4, replicas=3, min_insync=2)
    gone = scenario.cluster.machines["n4"]
    scenario.admin.call(ReassignPartitions(name="t", nodes=["n1", "n2", "n3"]))
    scenario.cluster.run_until(lambda: "n4" not in scenario.state.replicas, 20, "it keeps nothing")
    gone.stop()
    scenario.cluster.run_until(lambda: not gone.is_up, 20, "it is down")
    scenario.cluster.run(3)
    assert "n4" in scenario.invariants.metadata.nodes, "the files name it"
    scenario.admin.call(ForgetNode(node="n4", request_id="2"))
    assert "n4" not in scenario.invariants.metadata.nodes
    gone.start()
    scenario.cluster.run_until(lambda: not gone.is_up, 20, "it is refused")
    assert isinstance(gone.error, DataFolderError)
    assert "was removed from the cluster" in str(gone.error)
    gone.replace_disk()
    gone.start()
    scenario.serves(gone)
    assert "n4" in scenario.invariants.metadata.nodes


@pytest.mark.slow
def test_of_three_nodes_one_can_be_forgotten_with_what_the_system_keeps_there() -> None:
    scenario = Scenario(replicas=3, min_insync=2)
    assert scenario.ask("n1", FindCoordinator(group="g")) == []
    scenario.cluster.run(3)
    groups = scenario.invariants.metadata.topic_by_name(GROUPS_TOPIC)
    assert groups is not None
    assert groups.settings.replicas == 3
    scenario.cluster.machines["n3"].lose_power()
    scenario.cluster.run(5)
    scenario.admin.call(ChangeVoters(node="n3", action="remove", request_id="1"))
    with pytest.raises(InvalidRequest, match="zbroker topic alter t --replicas 2"):
        scenario.admin.call(ForgetNode(node="n3", request_id="2"))
    scenario.admin.call(AlterTopic(name="t", settings={"replicas": 2}))
    scenario.cluster.run(1)
    scenario.admin.call(ForgetNode(node="n3", request_id="3"))
    assert set(scenario.invariants.metadata.nodes) == {"n1", "n2"}
    assert all(sorted(each.isr) == sorted(each.replicas) for each in groups.partitions)
    assert groups.settings.replicas == 2
    gone = scenario.cluster.machines["n3"]
    gone.replace_disk()
    gone.start()
    scenario.cluster.run_until(lambda: all(len(each.isr) == 3 for each in groups.partitions), 20, "3")

"""Two machines of one name: the one that the cluster knows goes on, and the other is told."""

from __future__ import annotations

import pytest
from simulation.invariants import Invariants
from simulation.scenario import Scenario

from zbroker.errors import NameTaken
from zbroker.protocol.messages import ChangeVoters
from zbroker.testing.simulator.cluster import Machine, SimulatedCluster


def codes(machine: Machine) -> list[str]:
    return [each.code for each in machine.broker.health.findings()]


@pytest.mark.parametrize("name", ["n1", "n2", "n3", "n4"])
@pytest.mark.slow
@pytest.mark.long_cases("n3")
def test_a_twin_ends_and_nobody_else_notices(name: str) -> None:
    scenario = Scenario(nodes=4, replicas=3, min_insync=2)
    epoch = scenario.state.epoch
    twin = scenario.cluster.start_duplicate_node(name)
    scenario.cluster.run_until(lambda: not twin.is_up, 10, "the twin ends")
    assert isinstance(twin.error, NameTaken)
    known = scenario.cluster.machines[name]
    assert known.host in str(twin.error)
    assert twin.host in str(twin.error)
    assert all(scenario.invariants.metadata.is_up(each) for each in scenario.cluster.names)
    assert scenario.state.epoch == epoch
    scenario.cluster.run(3)
    for machine in scenario.cluster.up:
        (finding,) = machine.broker.health.findings()
        assert (finding.code, finding.subject) == ("two_of_one_name", name)
        assert known.host in finding.sentence
        assert twin.host in finding.sentence
    scenario.cluster.run(70)
    assert not any(codes(machine) for machine in scenario.cluster.up), "it is forgotten"


@pytest.mark.slow
def test_a_twin_that_comes_while_the_voter_restarts_does_not_keep_it_out() -> None:
    for seed in range(10):
        scenario = Scenario(seed)
        node = scenario.cluster.machines["n2"]
        node.kill()
        twin = scenario.cluster.start_duplicate_node("n2")
        scenario.cluster.run(2 + seed / 10)
        node.start()
        scenario.serves(node)
        scenario.cluster.run_until(lambda twin=twin: not twin.is_up, 10, "the twin ends")
        scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")


@pytest.mark.slow
def test_a_twin_does_not_take_the_place_of_a_node_that_restarts_and_does_not_vote() -> None:
    scenario = Scenario(nodes=4, replicas=4, min_insync=2)
    node = scenario.cluster.machines["n4"]
    node.stop()
    twin = scenario.cluster.start_duplicate_node("n4")
    scenario.cluster.run(15)
    assert "n4 was at " in twin.broker.health.facts.waiting_for
    node.start()
    scenario.serves(node)
    scenario.cluster.run_until(lambda: not twin.is_up, 10, "the twin ends")
    node.lose_power()
    twin.start()
    scenario.serves(twin, 50)  # it is a replacement by now


@pytest.mark.slow
def test_a_twin_among_nodes_that_form_a_cluster_leaves_one_cluster_of_all_names() -> None:
    for seed in range(20):
        cluster = SimulatedCluster(seed, 3, observer=Invariants())
        twin = cluster.start_duplicate_node(f"n{1 + seed % 3}")
        cluster.run(seed / 20)
        cluster.form(20)
        cluster.run_until(lambda twin=twin: not twin.is_up, 10, "the twin ends")
        assert isinstance(twin.error, NameTaken)


@pytest.mark.slow
def test_a_voter_s_replacement_elsewhere_is_told_of_once_and_waits_for_the_command_alone() -> None:
    scenario = Scenario(replicas=3, min_insync=2)
    scenario.cluster.machines["n2"].lose_power()
    new = scenario.cluster.start_duplicate_node("n2")
    scenario.cluster.run(8)
    (finding,) = scenario.cluster.machines["n1"].broker.health.findings()
    assert finding.command == "zbroker cluster replace-voter n2"
    scenario.admin.call(ChangeVoters(node="n2", action="replace", request_id="1"))
    scenario.serves(new, 5)


@pytest.mark.slow
def test_a_dead_machine_is_replaced_by_one_of_its_name() -> None:
    scenario = Scenario(nodes=4, voters=3, replicas=3, min_insync=2)
    scenario.takes()
    lost = scenario.cluster.machines["n4"]
    lost.lose_power()
    lost.replace_disk()
    lost.start()
    scenario.serves(lost, 10)
    assert not any("two_of_one_name" in codes(machine) for machine in scenario.cluster.up)

"""Busy machines slow the cluster down and do not stop it, and a healthy cluster fails over as fast as ever."""

from __future__ import annotations

from itertools import permutations

import pytest
from simulation.busy_machines import longest_wait, starve
from simulation.scenario import Scenario

from zbroker.core.broker.cluster.pauses import ALLOWANCE_MAX_MS, BUSY_MS, PAUSE_MAX_MS
from zbroker.protocol.messages import ListOffsets, ListOffsetsReply, Metadata
from zbroker.testing.simulator import clients
from zbroker.testing.simulator.group_members import GroupDeliveries, SimulatedMember
from zbroker.testing.simulator.timeline import MS


@pytest.fixture(autouse=True)
def real_clients_timeouts(monkeypatch):
    monkeypatch.setattr(clients, "REQUEST_TIMEOUT", 10.0)
    monkeypatch.setattr(clients, "DELIVERY_TIMEOUT", 120.0)


def ready_producer(scenario):
    producer = scenario.producer()
    scenario.acknowledged(1)
    producer.sending = False
    return producer


def starve_all(scenario, **how):
    for machine in scenario.cluster.up:
        starve(machine, **how)


def allowances(scenario):
    return {machine.broker.pauses.allowance for machine in scenario.cluster.up}


def busy_nodes(machine):
    return [finding.subject for finding in machine.broker.health.findings() if finding.code == "node_busy"]


def seconds_until_fenced(scenario, machine, fault):
    began = scenario.cluster.now
    getattr(machine, fault)()
    scenario.cluster.run_until(lambda: not scenario.invariants.metadata.is_up(machine.name), 60, "it is fenced")
    return scenario.cluster.now - began


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "busy", "pause"), [(3, 1, 3), (3, 2, 3), (3, 3, 3), (3, 2, 6), (3, 3, 8), (5, 5, 3)])
def test_records_are_stored_while_machines_are_busy(nodes, busy, pause):
    scenario = Scenario(nodes=nodes, voters=nodes)
    producer = ready_producer(scenario)
    for machine in scenario.cluster.up[:busy]:
        starve(machine, pause=pause, seconds=40)
    assert longest_wait(scenario, producer, 40) < 3 * pause
    assert scenario.in_sync()
    scenario.cluster.run_until(lambda: producer.is_idle, 30, "all records are answered")
    scenario.heal()


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("fault", ["kill", "lose_power"])
def test_busy_nodes_replace_a_dead_controller_in_one_election(fault, seed):
    scenario = Scenario(seed)
    epoch = scenario.controller.broker.quorum.replica.epoch
    starve_all(scenario, pause=3, seconds=100)
    scenario.cluster.run(10)
    assert seconds_until_fenced(scenario, scenario.controller, fault) < 50
    assert scenario.controller.broker.quorum.replica.epoch == epoch + 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_late_answers_change_no_leader_and_fence_nobody(seed):
    scenario = Scenario(seed)
    cluster = scenario.cluster
    producer = ready_producer(scenario)
    metadata_log = scenario.controller.broker.quorum.replica
    before = (metadata_log.epoch, scenario.state.epoch, scenario.state.version)
    for pair in permutations(cluster.names, 2):
        cluster.network.delays[pair] = 220 * MS
    assert longest_wait(scenario, producer, 10) < 1
    assert (metadata_log.epoch, scenario.state.epoch, scenario.state.version) == before
    assert not scenario.invariants.metadata.fenced


@pytest.mark.slow
def test_a_node_whose_answers_are_late_comes_back_after_a_restart():
    scenario = Scenario()
    cluster = scenario.cluster
    late = next(each for each in scenario.followers if each is not scenario.controller)
    seconds_until_fenced(scenario, late, "kill")
    for name in cluster.names:
        cluster.network.delays[late.name, name] = 400 * MS
    late.start()
    cluster.run_until(scenario.in_sync, 10, "it is in sync again")


@pytest.mark.slow
def test_records_do_not_wait_for_the_pauses_of_a_single_follower():
    scenario = Scenario()
    producer = ready_producer(scenario)
    follower = next(each for each in scenario.followers if each is not scenario.controller)
    starve(follower, pause=9, seconds=50, runs=0.5)
    scenario.cluster.run(25)
    assert longest_wait(scenario, producer, 20) < 3


@pytest.mark.slow
def test_a_busy_leader_still_answers_what_its_followers_must_confirm():
    scenario = Scenario()
    scenario.takes()
    starve_all(scenario, pause=8, seconds=60)
    answers = scenario.ask(scenario.leader.name, ListOffsets(topic="t"))
    scenario.cluster.run_until(lambda: answers, 30, "an answer")
    assert isinstance(answers[0], ListOffsetsReply)


@pytest.mark.slow
def test_a_member_of_a_group_keeps_reading():
    scenario = Scenario()
    producer = ready_producer(scenario)
    deliveries = GroupDeliveries()
    SimulatedMember("member", scenario.cluster, deliveries, ("t",), session=10.0, commits=0)
    scenario.cluster.run_until(lambda: deliveries.checks, 10, "it reads")
    starve_all(scenario, pause=3, seconds=80)
    for _ in range(4):
        before = deliveries.checks
        longest_wait(scenario, producer, 20)
        assert deliveries.checks > before


@pytest.mark.slow
def test_timeouts_grow_up_to_their_limit_and_shrink_again():
    scenario = Scenario()
    cluster = scenario.cluster
    starve_all(scenario, pause=9.5, seconds=30)
    cluster.run(30)
    assert max(allowances(scenario)) == ALLOWANCE_MAX_MS
    cluster.run(12)
    assert sorted(busy_nodes(scenario.leader)) == cluster.names
    cluster.run(BUSY_MS / 1000)
    assert allowances(scenario) == {0}
    assert busy_nodes(scenario.leader) == []
    assert seconds_until_fenced(scenario, scenario.controller, "lose_power") < 1.6


@pytest.mark.slow
def test_a_node_with_very_long_pauses_is_not_waited_for():
    scenario = Scenario()
    starve(scenario.followers[0], pause=2.6 * PAUSE_MAX_MS / 1000, seconds=70)
    for _ in range(70):
        scenario.cluster.run(1)
        assert allowances(scenario) == {0}


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "limit"), [("kill", 0.2), ("lose_power", 1.6), ("freeze", 1.6)])
def test_one_fail_over_after_another_is_as_fast_as_the_first(fault, limit):
    scenario = Scenario()
    for turn in range(6):
        victim = scenario.controller if turn % 2 else scenario.leader
        assert seconds_until_fenced(scenario, victim, fault) < limit
        scenario.cluster.heal()
        scenario.cluster.run_until(scenario.in_sync, 10, "all in sync")
        scenario.cluster.run(1)
        assert allowances(scenario) == {0}


@pytest.mark.slow
def test_a_change_of_the_controller_is_no_pause():
    scenario = Scenario()
    for _ in range(8):
        controller = scenario.controller
        controller.broker.quorum.transfer_leadership(controller.process.now)
        scenario.cluster.run(1)
        assert allowances(scenario) == {0}


@pytest.mark.slow
def test_a_controller_without_a_majority_soon_stops_naming_itself_to_clients():
    scenario = Scenario()
    starve_all(scenario, pause=3, seconds=10)
    scenario.cluster.run(14)
    controller = scenario.controller
    scenario.cut_off(controller)
    scenario.cluster.run(1)
    answers = scenario.ask(controller.name, Metadata())
    scenario.cluster.run_until(lambda: answers, 1, "an answer")
    assert controller.broker.quorum.is_controller
    assert answers[0].controller is None

"""Nodes whose disks fail to read."""

from __future__ import annotations

import pytest
from simulation.scenario import Scenario

from zbroker.core.metadata.quorum import FOLDER as METADATA


@pytest.mark.slow
def test_a_node_stops_at_unreadable_metadata_and_is_whole_afterwards():
    scenario = Scenario()
    scenario.takes()
    machine = scenario.followers[0]
    for name in machine.disk.list(METADATA):
        if name.endswith(".index"):
            continue
        machine.kill()
        machine.disk.fails_read = f"{METADATA}/{name}".__eq__
        machine.start()
        scenario.cluster.run_until(lambda: not machine.is_up, 5, f"it stops for {name}")
        assert f"fails to read {METADATA}/{name}" in str(machine.error)
        scenario.cluster.heal()
        scenario.serves(machine)
    scenario.heal()


@pytest.mark.slow
def test_others_lead_while_a_node_cannot_open_its_log():
    scenario = Scenario()
    scenario.takes()
    machine = scenario.leader
    machine.kill()
    machine.disk.fails_read = lambda path: path.startswith("topics/")
    machine.start()
    scenario.another_leads(machine)
    scenario.takes()
    scenario.cluster.run_until(lambda: "fails to read" in machine.broker.health.facts.limit_reached, 5, "a finding")
    scenario.heal()
    assert len(scenario.values()) == 2


@pytest.mark.slow
def test_no_replica_gives_up_its_log_while_no_other_leads(monkeypatch):
    monkeypatch.setattr("zbroker.core.log.read_retries.RECOVERY_TRIES", 2)
    scenario = Scenario()
    scenario.takes()
    for machine in scenario.cluster.machines.values():
        machine.kill()
        machine.disk.fails_read = lambda path: path.startswith("topics/")
        machine.start()
    scenario.cluster.run(8)
    scenario.heal()
    assert len(scenario.values()) == 1


@pytest.mark.slow
def test_unreadable_records_are_not_reported_as_damaged():
    scenario = Scenario()
    scenario.takes()
    broker = scenario.leader.broker
    (partition,) = (each for each in broker.replica_manager if each.topic == "t")
    partition.log.read_retries.on_unreadable([(0, 1)], "as told")
    broker.health.on_second(partition.now, "", is_stopping=False)
    assert partition.log.damaged
    assert not broker.health.facts.damaged

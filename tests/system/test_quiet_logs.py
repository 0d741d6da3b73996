"""Nodes warn of no ordinary event, but of each that lasts. `plant/test_ordinary_events.py` has real processes."""

import logging

import pytest
from simulation.scenario import Scenario

from zbroker.node.monitoring.event_log import EVENTS
from zbroker.testing.simulator.cluster import Process

pytestmark = pytest.mark.slow


@pytest.fixture
def warnings(monkeypatch):
    found = []

    def report(_process, event, /, **facts):
        if EVENTS[event][0] >= logging.WARNING and not facts.get("is_expected"):
            found.append(facts.get("code", event))

    monkeypatch.setattr(Process, "report", report)
    return found


def reboot(scenario, machines, seconds):
    cluster = scenario.cluster
    for machine in machines:
        machine.stop()
    cluster.run_until(lambda: not any(machine.is_up for machine in machines), 60, "they have stopped")
    cluster.run(seconds)
    for machine in machines:
        machine.start()
    cluster.run_until(lambda: len(cluster.serving) == 3 and scenario.in_sync(), 60, "they are back")
    cluster.run(7)


def test_a_rolling_restart_and_reboots_cause_no_warning(warnings):
    scenario = Scenario(session_timeout=5000, replicas=3, min_insync=2)
    machines = list(scenario.cluster.machines.values())
    for machine, seconds in zip(machines, (0, 0, 90), strict=True):
        reboot(scenario, [machine], seconds)
    reboot(scenario, machines, 90)
    assert warnings == []


def test_a_node_that_stays_off_is_a_warning(warnings):
    scenario = Scenario(session_timeout=5000, replicas=3, min_insync=2)
    reboot(scenario, [scenario.leader], 190)
    assert warnings == ["node_down", "node_down"]

"""What is wrong with a cluster is known wherever one asks."""

from __future__ import annotations

import pytest
from simulation.scenario import Scenario
from support.segments import fill_up

from zbroker.testing.simulator.cluster import Machine


def codes(machine: Machine) -> list[tuple[str, str]]:
    return [(each.code, each.subject) for each in machine.broker.health.findings()]


@pytest.mark.slow
def test_every_node_knows_what_is_wrong_with_another() -> None:
    scenario = Scenario(replicas=3, min_insync=2)
    first, second, third = scenario.cluster.machines.values()
    scenario.cluster.run(0.1)
    assert [codes(each) for each in (first, second, third)] == [[]] * 3
    assert [each.broker.peers.topic_count for each in (first, second, third)] == [1] * 3
    fill_up(third.disk)
    full = ("disk_full", third.name)
    scenario.cluster.run_until(
        lambda: scenario.send() and full in codes(first) and full in codes(second),
        20,
        "everybody knows of the full disk",
    )
    third.disk.free_bytes = None
    third.kill()
    scenario.cluster.run_until(
        lambda: codes(first) == codes(second) == [("node_down", third.name)],
        20,
        "everybody knows who is down",
    )

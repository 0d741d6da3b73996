"""Followers that keep up with a steady flow over slow links are in sync, however much is on its way."""

from itertools import permutations

import pytest
from simulation.scenario import Scenario

from zbroker.testing.simulator.clients import SimulatedProducer
from zbroker.testing.simulator.history import History
from zbroker.testing.simulator.timeline import MS

pytestmark = pytest.mark.slow


def steady_flow(scenario):
    """20 ms between nodes, and 40 ms to and from one follower, which is returned."""
    cluster = scenario.cluster
    far = next(machine for machine in scenario.followers if machine is not scenario.controller)
    for pair in permutations(cluster.names, 2):
        cluster.network.delays[pair] = (40 if far.name in pair else 20) * MS
    SimulatedProducer("flow", cluster, History(), {"t": 1}, acks="leader", interval=(4 * MS, 6 * MS), linger=0.001)
    return far


def test_followers_stay_in_sync():
    scenario = Scenario(fsync="interval")
    steady_flow(scenario)
    scenario.invariants.all_keep_up = True
    scenario.cluster.run(2.5)
    assert scenario.in_sync()
    assert scenario.end() > 400


def test_the_slowest_follower_joins_again_while_the_flow_goes_on():
    scenario = Scenario(fsync="interval")
    far = steady_flow(scenario)
    far.kill()
    scenario.cluster.run_until(lambda: far.name not in scenario.state.isr, 5, "it is out")
    far.start()
    scenario.cluster.run_until(scenario.in_sync, 4, "it is in sync again")

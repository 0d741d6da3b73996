"""A node with a bad link or a slow disk hands over its leaderships. A full link or a busy machine moves nothing."""

import pytest
from simulation.busy_machines import starve
from simulation.scenario import Scenario

from zbroker.core.metadata.controller import slow_nodes
from zbroker.protocol.messages import DrainNode
from zbroker.testing.simulator.clients import SimulatedProducer
from zbroker.testing.simulator.timeline import MS

pytestmark = pytest.mark.slow
MBIT = 125_000


def with_sensor(seed=1, **options):
    scenario = Scenario(seed, steady=True, **options)
    scenario.sensor = SimulatedProducer(
        "p", scenario.cluster, scenario.history, {"t": 1}, interval=(500 * MS, 900 * MS)
    )
    return scenario


def slow_down(machine, part):
    if part == "link":
        machine.cluster.network.bandwidths[machine.name] = 3 * MBIT
    else:
        machine.disk_slowness = 2000


def marks(scenario):
    return [event.sentence for event in scenario.invariants.metadata.events if event.kind == "node_slow"]


def findings(machine):
    return {each.subject: each.sentence for each in machine.broker.health.findings() if each.code == "node_slow"}


@pytest.mark.parametrize(
    ("part", "options"), [("link", {}), ("link", {"nodes": 6}), ("disk", {}), ("disk", {"fsync": "interval"})], ids=str
)
def test_a_slow_leader_hands_over_until_it_has_recovered(part, options, monkeypatch):
    monkeypatch.setattr(slow_nodes, "CLEAR_AFTER_MS", 10_000)
    scenario = with_sensor(**options)
    slow = scenario.leader
    slow_down(slow, part)
    scenario.another_leads(slow, 30)
    epoch = scenario.state.epoch
    scenario.cluster.run(20)
    assert scenario.state.epoch == epoch
    assert list(findings(scenario.leader)) == [slow.name]
    assert f"{slow.name} has a much slower {part}" in findings(scenario.leader)[slow.name]
    scenario.cluster.heal()
    scenario.cluster.run_until(lambda: scenario.leader is slow, 30, "it leads again")
    assert findings(scenario.controller) == {}
    scenario.sensor.sending = False
    scenario.cluster.run_until(lambda: scenario.sensor.is_idle, 10, "all records are answered")
    scenario.heal()


@pytest.mark.parametrize("part", ["link", "disk"])
def test_a_slow_controller_hands_over_too(part):
    scenario = with_sensor()
    slow = scenario.controller
    slow_down(slow, part)
    scenario.cluster.run_until(lambda: scenario.controller not in (None, slow), 35, "another controller")
    assert scenario.invariants.metadata.slow_nodes == {slow.name: part}


@pytest.mark.parametrize("part", ["link", "disk"])
def test_nothing_moves_if_all_nodes_are_slow(part):
    scenario = with_sensor()
    scenario.cluster.run(13)
    for machine in scenario.cluster.up:
        slow_down(machine, part)
    scenario.cluster.run(35)
    assert (marks(scenario), scenario.state.epoch) == ([], 0)


def test_a_sound_link_that_is_full_is_not_slow():
    scenario = with_sensor()
    network, leader = scenario.cluster.network, scenario.leader
    network.bandwidths = dict.fromkeys(scenario.cluster.names, 20 * MBIT)
    for reader in range(8):
        network.send(leader.name, f"reader{reader}", "push", None, 1 << 30)
    scenario.cluster.run(35)
    assert min(probe.duration for probe in leader.broker.peers.speeds.sent) > 200
    assert (marks(scenario), scenario.state.epoch) == ([], 0)


@pytest.mark.parametrize("pause", [0.5, 3])
def test_a_busy_machine_has_neither_a_slow_link_nor_a_slow_disk(pause):
    scenario = with_sensor()
    starve(scenario.leader, pause=pause, seconds=45, runs=0.01)
    scenario.cluster.run(45)
    assert marks(scenario) == []


def test_a_drained_node_sends_and_gets_no_probes():
    scenario = with_sensor(nodes=4)
    scenario.cluster.run(10)
    scenario.admin.call(DrainNode(node="n4"))
    scenario.cluster.run(25)
    speeds = scenario.controller.broker.peers.reported_speeds()
    probed = {node: {probe.peer for probe in each.sent + each.received} for node, each in speeds.items()}
    assert probed == {"n1": {"n2", "n3"}, "n2": {"n1", "n3"}, "n3": {"n1", "n2"}, "n4": set()}


@pytest.mark.parametrize("seed", range(3))
def test_followers_stay_in_sync_if_the_leader_has_an_equally_slow_disk(seed, monkeypatch):
    def schedule_evenly(storage, steps):
        for _ in range(steps):
            storage._process.later(1200 * MS, "disk", storage._step)

    scenario = with_sensor(seed)
    scenario.cluster.run(2)
    monkeypatch.setattr("zbroker.testing.simulator.cluster.DelayedStorage._schedule", schedule_evenly)
    scenario.invariants.all_keep_up = True
    before = scenario.state.version
    scenario.cluster.run(40)
    assert (scenario.state.version, len(scenario.state.isr)) == (before, 3)

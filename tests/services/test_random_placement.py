"""Placement under random freezes, cuts and deaths, with nodes on which a service cannot run."""

import random

import pytest
from services.simulated_plant import NODES, Plant, one_of

NAMES = ["a", "b", "c"]
OVERLAP_S = 10.5
"""What docs/reference/services.md allows: 10 s plus `stop_timeout`, and more while machines are busy."""


class Watch:
    """Runs a plant, and checks for how long each service has two copies."""

    def __init__(self, plant):
        self._plant = plant
        self._overlaps = {}

    def run(self, seconds):
        cluster = self._plant.cluster
        for _ in range(int(seconds * 10)):
            cluster.run(0.1)
            copies = self._plant.copies()
            doubled = {name for name in NAMES if copies.count(name) > 1}
            allowance = max(machine.broker.peers.allowance for machine in cluster.up)
            deadline = cluster.now + OVERLAP_S + allowance / 1000
            self._overlaps = {name: self._overlaps.get(name, deadline) for name in doubled}
            assert all(cluster.now <= deadline for deadline in self._overlaps.values()), self._plant.running()
            assert self._plant.needless_starts == []


def disturb(plant, watch, rng):
    node, other = rng.sample(NODES, 2)
    machine = plant.cluster.machines[node]
    faults = {
        "freeze": machine.freeze,
        "isolate": lambda: plant.cluster.isolate(node),
        "cut": lambda: plant.cluster.network.cut(node, other),
        "kill": machine.kill,
        "power": machine.lose_power,
    }
    fault = rng.choice([*faults, "freeze", "isolate"])
    faults[fault]()
    watch.run(rng.choice([1, 3, 6, 15]))
    if rng.random() < 0.5:
        plant.hosts[node].crash()
    if fault == "freeze":
        if rng.random() < 0.3:
            plant.cluster.isolate(node)
        machine.thaw()
        watch.run(rng.choice([1, 9]))
    plant.cluster.network.mend()
    if not machine.is_up:
        plant.start(node)
    watch.run(rng.choice([0.5, 4]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "rounds"), [(0, 6), *(pytest.param(seed, 25, marks=pytest.mark.long) for seed in range(1, 10))]
)
def test_each_service_ends_up_on_one_node_that_can_run_it(seed, rounds):
    rng = random.Random(seed)
    plant = Plant({node: [one_of(name) for name in NAMES] for node in NODES}, seed)
    watch = Watch(plant)
    for count, name in enumerate(NAMES):
        for node in rng.sample(NODES, count):
            plant.broken[node].add(name)
    for _ in range(rounds):
        disturb(plant, watch, rng)
    watch.run(10)
    assert plant.copies() == NAMES

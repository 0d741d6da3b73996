"""Topics that stay empty while leaders change, and then get their first records around a power cut."""

from __future__ import annotations

from functools import partial

from simulation.faults import Faults

from zbroker.testing.simulator.clients import SimulatedProducer
from zbroker.testing.simulator.cluster import Machine, SimulatedCluster
from zbroker.testing.simulator.history import History
from zbroker.testing.simulator.timeline import MS, SECOND

EMPTY_TOPICS = {"idle": 3, "late": 2}
"""How many partitions each has."""
OPERATIONS_MAX = 25
"""More than the operations on a disk from a log's first folder to its first flushed batch."""


class EmptyTopicsWorkload:
    """Gives each partition its first records at a moment of its own, or only after the faults."""

    def __init__(self, cluster: SimulatedCluster, faults: Faults, history: History, seconds: float) -> None:
        """
        Args:
            seconds: for how long faults happen from now on.
        """
        self._cluster = cluster
        self._faults = faults
        self._rng = cluster.new_random("empty topics")
        self.producer = SimulatedProducer("first", cluster, history, dict(EMPTY_TOPICS))
        self.producer.sending = False
        for topic, partitions in EMPTY_TOPICS.items():
            for number in range(partitions):
                delay = int(self._rng.uniform(0, 1.2 * seconds) * SECOND)
                cluster.timeline.after(delay, partial(self._write_first, topic, number))

    def _write_first(self, topic: str, number: int) -> None:
        if not self._faults.active:
            return
        for _ in range(self._rng.randint(1, 3)):
            self.producer.put(topic, number)
        self.producer.wake_soon()
        machines = list(self._cluster.machines.values())
        kind = self._rng.choice(("during", "during", "after", "none"))
        if kind == "during":
            self._cut_during_creation(self._rng.choice(machines))
        elif kind == "after":
            dark = machines if self._rng.random() < 0.6 else [self._rng.choice(machines)]
            self._cluster.timeline.after(self._rng.randrange(5 * MS, 80 * MS), partial(self._cut_power, dark))

    def _cut_during_creation(self, machine: Machine) -> None:
        """Lets the machine lose power, or its process be killed, at one of the steps that make its next log."""
        disk = machine.disk
        steps = self._rng.randint(1, OPERATIONS_MAX)
        loses_power = self._rng.random() < 0.8

        def on_operation(kind: str, path: str) -> None:
            if kind != "make_folder" or not path.startswith("topics/"):
                return
            disk.hook = None
            if self._faults.active and machine.process is not None:
                machine.process.power_at_crash = loses_power
                disk.crash_at = disk.operations + steps
                self._faults.done["crashes in a first write"] += 1

        disk.hook = on_operation

    def _cut_power(self, machines: list[Machine]) -> None:
        """The supervisor starts them again."""
        if self._faults.active:
            self._faults.done["power cuts after a first write"] += 1
            for machine in machines:
                machine.lose_power()

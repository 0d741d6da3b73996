"""Devices that all report at the same moment, to nodes that are busy: one turn has many batches for one partition."""

from __future__ import annotations

from zbroker.testing.simulator.clients import SimulatedProducer
from zbroker.testing.simulator.cluster import SimulatedCluster
from zbroker.testing.simulator.history import History
from zbroker.testing.simulator.timeline import MS, SECOND

FLEET_SHARE = 0.4
"""The share of seeds with a fleet."""
DEVICES = 5
PAUSE = (40 * MS, 300 * MS)
"""Least and most microseconds between two reports."""
BUSY = (300, 3 * MS, 10 * MS)
"""Most microseconds for which a request waits for its turn, one of them."""


class FleetWorkload:
    """The devices of one run. They report for as long as they are `sending`."""

    def __init__(self, cluster: SimulatedCluster, history: History, topics: dict[str, int]) -> None:
        self._cluster, self._rng = cluster, cluster.new_random("fleet")
        cluster.busy = self._rng.choice(BUSY)
        rarely = (SECOND, 3 * SECOND)
        self.devices = [
            SimulatedProducer(f"d{number}", cluster, history, dict(topics), interval=rarely, linger=number % 2 * 1e-4)
            for number in range(DEVICES)
        ]
        cluster.timeline.after(PAUSE[0], self._report)

    def _report(self) -> None:
        first, rng, timeline = self.devices[0], self._rng, self._cluster.timeline
        if not first.sending:
            return
        topic = rng.choice(sorted(first.topics))
        partition = rng.randrange(first.topics[topic])

        def put(device: SimulatedProducer) -> None:
            if first.sending and topic in device.topics:
                device.put(topic, partition)
                device.wake_soon()

        for device in self.devices:
            put(device)
        again = rng.choice(self.devices)  # its second batch comes before the first is answered
        timeline.after(rng.randrange(200, MS), lambda: put(again))
        timeline.after(rng.randint(*PAUSE), self._report)

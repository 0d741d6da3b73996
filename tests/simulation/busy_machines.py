"""Simulated machines that are so busy that their nodes run only now and then."""

from __future__ import annotations

import random
from itertools import pairwise

from zbroker.testing.simulator.timeline import SECOND


def starve(machine, *, pause, seconds, runs=0.1):
    """Has a node stand still for between half of `pause` and all of it, again and again, for so many seconds."""
    cluster = machine.cluster
    chance = random.Random(f"{cluster.seed} {machine.name} busy")
    until = cluster.now + seconds

    def freeze():
        if cluster.now < until:
            machine.freeze()
            cluster.timeline.after(int(chance.uniform(pause / 2, pause) * SECOND), thaw)

    def thaw():
        machine.thaw()
        cluster.timeline.after(int(runs * SECOND), freeze)

    freeze()


def longest_wait(scenario, producer, seconds):
    """Sends two records a second. Returns the longest time without an acknowledgement, in seconds."""
    cluster = scenario.cluster
    began = cluster.now
    sends = []
    while cluster.now < began + seconds:
        sends.append(producer.put("t", 0))
        producer.wake_soon()
        cluster.run(0.5)
    times = sorted([began, cluster.now, *(send.ended for send in sends if send.outcome == "ok")])
    return max(later - earlier for earlier, later in pairwise(times))

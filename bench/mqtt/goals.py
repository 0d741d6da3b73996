"""The goals of zbroker's MQTT server, and whether results meet them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from bench.harness.results import Results, better
from bench.mqtt import cases


class Goal(NamedTuple):
    """A limit for zbroker's median. With `peer`, the limit is for that median divided by the peer's."""

    title: str
    case: str
    metric: str
    limit: float
    peer: str = ""

    @property
    def bound(self) -> str:
        """The limit in words."""
        return f"at {'least' if better(self.metric) > 0 else 'most'} {self.limit:g}"

    def is_met(self, value: float) -> bool:
        """Returns whether a measured value is within the limit."""
        return value >= self.limit if better(self.metric) > 0 else value <= self.limit


GOALS = (
    Goal("200 devices: the rate, NATS's as 1", cases.DEVICES, cases.RATE, 1.4, "nats"),
    Goal("200 devices: the rate, a durable Mosquitto's as 1", cases.DEVICES, cases.RATE, 2.5, "mosquitto-durable"),
    Goal("200 devices: reached the subscriber, %", cases.DEVICES, cases.REACHED, 100),
    Goal("one waiting device: messages a second", cases.WAITING, cases.RATE, 350),
    Goal("200 subscribers: CPU time of a delivery, Mosquitto's as 1", cases.FANOUT, cases.CPU, 1.5, "mosquitto"),
    Goal("a lone message: median, ms", cases.LONE, cases.MEDIAN, 3),
    Goal("2,000 connections: the MQTT server's memory, MiB", cases.CROWD, cases.MEMORY, 60),
    Goal("a kill: until all devices publish again, s", cases.KILL, cases.GAP, 5),
)


def measured(results: Results) -> Iterator[tuple[Goal, float]]:
    """Yields each goal whose figures the results have, with the value that its limit applies to."""
    for goal in GOALS:
        medians = {row.system: row.median for row in results.of(cases.SCENARIO, goal.case, goal.metric)}
        divisor = medians.get(goal.peer) if goal.peer else 1
        if "zbroker" in medians and divisor:
            yield goal, medians["zbroker"] / divisor

"""What stream processing is meant to reach. Measures nothing."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from typing import NamedTuple

from bench.harness.results import Results
from bench.streams.cases import RATE


class Target(NamedTuple):
    """A bound for zbroker's figure in a case. With `over` (case, metric, engine), for its ratio to that figure."""

    what: str
    case: str
    metric: str
    bound: str
    aimed: float
    over: tuple[str, str, str] | None = None


LEAST, MOST = "at least", "at most"
FILTER, ONE, P50 = "filter and map", "latency, one node", "p50 ms"
TARGETS = (
    Target("filter and map, records/s", FILTER, RATE, LEAST, 300_000),
    Target("window, records/s", "window", RATE, LEAST, 200_000),
    Target("window through .key(), records/s", "window, through .key()", RATE, LEAST, 200_000),
    Target("window, times the rate of Quix Streams", "window", RATE, LEAST, 10, ("window", RATE, "quix")),
    Target("window, times the rate of Bytewax", "window", RATE, LEAST, 10, ("window", RATE, "bytewax")),
    Target("exactly once, times the rate of at least once", FILTER, RATE, LEAST, 0.7,
           (f"{FILTER}, at least once", RATE, "zbroker")),
    Target("2 workers, times the rate of 1", "workers: 2", RATE, LEAST, 1, ("workers: 1", RATE, "zbroker")),
    Target("4 workers, times the rate of 2", "workers: 4", RATE, LEAST, 1, ("workers: 2", RATE, "zbroker")),
    Target("latency, one node, p50 ms", ONE, P50, MOST, 5),
    Target("latency, three nodes, p50 ms", "latency, three nodes", P50, MOST, 15),
    Target("latency, times the p50 of Kafka Streams", ONE, P50, MOST, 1 / 3, (ONE, P50, "kafka-streams")),
    Target("recovery, same disk, s", "recovery, same disk", "s", MOST, 1),
    Target("recovery, empty disk, s", "recovery, empty disk", "s", MOST, 5),
    Target("memory by 10 M keys, times that by 5 M", "memory", "MiB by 10 M keys", MOST, 1.1,
           ("memory", "MiB by 5 M keys", "zbroker")),
)  # fmt: skip


def reached(results: Results) -> Iterator[tuple[Target, float, bool]]:
    """Each target that was measured, the median that was found, and whether it is met. Ratios are taken run by run."""

    def values(case: str, metric: str, engine: str) -> list[float]:
        return [value for row in results.of("streams", case, metric, engine) for value in row.values]

    for target in TARGETS:
        runs = values(target.case, target.metric, "zbroker")
        if target.over:
            runs = [mine / other for mine, other in zip(runs, values(*target.over), strict=False)]
        if runs:
            found = statistics.median(runs)
            yield target, found, found >= target.aimed if target.bound == LEAST else found <= target.aimed

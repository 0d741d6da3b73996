"""The figures that are published, which results may be, and how a figure is written."""

from __future__ import annotations

from typing import NamedTuple

from bench.harness.results import Results, Row, best, better
from bench.scenarios import PUBLISHED, fleet

TITLES = {
    "zbroker": "zbroker",
    "kafka": "Kafka",
    "nats": "NATS JetStream",
    "rabbitmq": "RabbitMQ Streams",
    "redis": "Redis Streams",
}
SECONDS_MIN = 10
RUNS_MIN = 3
GENERATOR_MAX = 0.9
"""Of a core. A load generator that is busier may have set the rate."""


class Figure(NamedTuple):
    """One comparison of all systems.

    Attributes:
        note: what a reader of the chart has to know about it.
        variant: its case, where the scenario has several that are published.
    """

    title: str
    scenario: str
    metric: str
    note: str
    variant: str = ""

    @property
    def case(self) -> tuple[str, str]:
        """Its scenario, and the case of it that is published."""
        return self.scenario, self.variant or dict(PUBLISHED)[self.scenario]

    def rows(self, results: Results, system: str) -> list[Row]:
        """A row for each of a system's clients."""
        return results.of(*self.case, self.metric, system)


THROUGHPUT = Figure("Throughput", "produce", "records/s", "records of 100 B a second, one node, no fsync")
FAILOVER = Figure("Fail-over", "leader_goes", "gap ms", "longest wait after kill -9 of the leader, three nodes")
MEDIAN = Figure("Lone record, median", "latency", "p50 ms", "producer to consumer, one node, no fsync")
TAIL = Figure("Lone record, 99th percentile", "latency", "p99 ms", MEDIAN.note)
START = Figure("Start", "startup", "s", "until an empty node acknowledges a record")
MEMORY = Figure("Idle memory", "startup", "MiB", "one node with one topic")
TOPICS = Figure("Creating 1,000 topics", "create_topics", "create s", "until all have a leader, one node")
FIRST_RECORD = Figure("A new topic's first record", "create_topics", "first record ms", "until it is acknowledged")
FLEET_NOTE = "records a second, each sent alone and awaited"
FLEET_RATES = {
    name: Figure(f"Fleet, {name}", "fleet", "records/s", FLEET_NOTE, name)
    for name in fleet.NAMES
    if name != fleet.PACED
}
FLEET = (
    *FLEET_RATES.values(),
    *(Figure(f"Fleet, {name}, CPU time a record", "fleet", fleet.CPU, "", name) for name in FLEET_RATES),
    Figure(f"Fleet, {fleet.PACED}, median", "fleet", "p50 ms", "", fleet.PACED),
    Figure(f"Fleet, {fleet.PACED}, 99th percentile", "fleet", "p99 ms", "", fleet.PACED),
    Figure(f"Fleet, {fleet.CROWD}, a node's memory", "fleet", fleet.MEMORY, "", fleet.CROWD),
)
FIGURES = (THROUGHPUT, FAILOVER, MEDIAN, TAIL, START, MEMORY, TOPICS, *FLEET)
"""The figures without which nothing is published."""
COMPARED = (THROUGHPUT, FAILOVER, MEDIAN, TAIL, START, MEMORY, TOPICS, FIRST_RECORD, *FLEET)
"""The figures in the tables, as far as the results have them."""


def is_lower_bound(results: Results, row: Row) -> bool:
    """Whether the load generator may have set this rate."""
    busy = results.of(row.scenario, row.case, fleet.GENERATOR, row.system)
    return better(row.metric) > 0 and any(each.median > GENERATOR_MAX for each in busy)


def mine(results: Results, figure: Figure) -> list[Row]:
    """A row for each of zbroker's clients."""
    return figure.rows(results, "zbroker")


def peers(results: Results, figure: Figure) -> list[Row]:
    """A row for each peer that took part, of its best client; the best peer first."""
    rows = (figure.rows(results, name) for name in TITLES if name != "zbroker")
    return ranked([best(clients) for clients in rows if clients])


def ranked(rows: list[Row]) -> list[Row]:
    """The best first."""
    return sorted(rows, key=lambda row: -row.median * better(row.metric))


def number(value: float) -> str:
    """Three digits that mean something."""
    return f"{float(f'{value:.3g}'):,.10g}"


def with_spread(row: Row) -> str:
    """A table's cell: the median, and the spread."""
    return f"**{number(row.median)}** ({' to '.join(map(number, row.spread))})"


def said(row: Row) -> str:
    """A row's median, with its unit unless it is a rate."""
    return number(row.median) if better(row.metric) > 0 else f"{number(row.median)} {row.metric.split()[-1]}"


def objections(results: Results) -> list[str]:
    """Why these results cannot be published; none if they can."""
    head = results.head
    faults = {
        "it is a --quick run": head["quick"],
        f"rates were measured for less than {SECONDS_MIN} s": head["seconds"] < SECONDS_MIN,
        "it was measured with --keys": head["keys"],
        "the files differed from their commit": not head["commit"],
        "a measurement failed": results.failed,
        "a peer is missing": TITLES.keys() - head["versions"].keys(),
        "a figure is missing": not all(mine(results, each) and peers(results, each) for each in FIGURES),
        f"a figure has fewer than {RUNS_MIN} runs": any(len(row.values) < RUNS_MIN for row in results.rows),
    }
    return [reason for reason, applies in faults.items() if applies]

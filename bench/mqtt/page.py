"""The part of docs/reference/benchmarks.md that is written from `bench/results/mqtt.json`."""

from __future__ import annotations

from bench.harness.results import Results, Row
from bench.mqtt import cases
from bench.mqtt.command import SECONDS
from bench.mqtt.servers import SYSTEMS
from bench.report.features import describe_run
from bench.report.figures import is_lower_bound, with_spread

TITLES = {
    (cases.DEVICES, cases.RATE): "acknowledged messages a second",
    (cases.DEVICES, cases.REACHED): "reached the subscriber, %",
    (cases.DEVICES, cases.CPU): "CPU time of a message, µs",
    (cases.WAITING, cases.RATE): "acknowledged messages a second",
    (cases.FANOUT, cases.DELIVERIES): "deliveries a second",
    (cases.FANOUT, cases.CPU): "CPU time of a delivery, µs",
    (cases.LONE, cases.MEDIAN): "median, ms",
    (cases.CROWD, cases.MEMORY): "the MQTT server's memory, MiB",
    (cases.CROWD, cases.ALL_MEMORY): "with zbroker's node, MiB",
    (cases.KILL, cases.GAP): "until all devices publish again, s",
    (cases.KILL, cases.MISSING): "acknowledged messages missing",
}
"""The figures that are published, by case and metric."""


def faults(results: Results) -> dict[str, bool]:
    """Returns the ways in which a run can depart from the method, and whether this run does."""
    return {
        f"it has a shorter --seconds than {SECONDS:g}": results.head["seconds"] < SECONDS,
        "a system is missing": not SYSTEMS.keys() <= results.head["versions"].keys(),
    }


def conditions(results: Results) -> str:
    """Returns a sentence on what was run, where, and beside what."""
    versions = results.head["versions"]
    return f"{describe_run('mqtt', results)}, beside Mosquitto {versions['mosquitto']} and NATS {versions['nats']}.\n"


def medians(results: Results) -> list[list[str]]:
    """Returns a table with its header: a column for each system, and a row for each figure."""

    def cell(row: Row) -> str:
        is_limited = row.metric != cases.REACHED and is_lower_bound(results, row)
        return "at least " * is_limited + with_spread(row)

    lines = [["case", *(system.title for system in SYSTEMS.values())]]
    for (case, metric), title in TITLES.items():
        cells = {row.system: cell(row) for row in results.of(cases.SCENARIO, case, metric)}
        lines.append([f"{case}: {title}", *(cells.get(name, "") for name in SYSTEMS)])
    return lines

"""Converts the metrics of a node's child processes from plain numbers to Prometheus's format.

A gateway runs in a process of its own, but its node serves its metrics. So the gateway sends `Counts` through a pipe,
such as `{"requests_total": {"Produce": 12}}`, and a `MetricTable` adds each metric's help text and label.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

Counts = dict[str, dict[str, float]]
"""The samples of each metric by the value of its label, which is empty if it has none."""
MetricTable = dict[str, tuple[str, str]]
"""Each metric's help text and label. A name that ends in `_total` is a counter."""


def registry(prefix: str, table: MetricTable, latest: Callable[[], Counts]) -> CollectorRegistry:
    """Returns metrics for prometheus-client, which asks for the latest ones on a thread of its own."""
    from prometheus_client import CollectorRegistry
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    class Collector:
        def collect(self) -> Iterator[Any]:
            counts = latest()
            for name in filter(counts.__contains__, table):  # a restarted child may be of a newer version
                (text, label), samples = table[name], counts[name]
                kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
                family = kind(prefix + name, text, labels=[label] if label else [])
                for value, number in sorted(samples.items()) if label else [("", samples.get("", 0))]:
                    family.add_metric([value], number)
                yield family

    made = CollectorRegistry(auto_describe=False)
    made.register(Collector())
    return made


def exposition(prefix: str, table: MetricTable, counts: Counts) -> bytes:
    """Returns metrics in Prometheus's text format."""
    from prometheus_client import generate_latest

    return generate_latest(registry(prefix, table, lambda: counts))

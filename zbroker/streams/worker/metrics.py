"""Serves a worker's `/metrics` for Prometheus, with one series of each metric for each task that runs here.

The values are read from the tasks at each scrape, so the metrics cost nothing while records are processed. A task that
is still restoring its state has only the metric `running`, since its counts are not loaded yet.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from math import nan

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from zbroker.base.metrics_port import open_metrics_port
from zbroker.base.units import Address
from zbroker.streams.task.task import Task
from zbroker.streams.task.task_manager import TaskManager

METRICS: dict[str, tuple[str, Callable[[Task], float]]] = {
    "running": ("1 once the task's state is restored", lambda task: task.state == "running"),
    "lag": (
        "offsets that are not processed",
        lambda task: sum(max(0, source.end - source.position.offset) for source in task.inputs),
    ),
    "watermark_seconds": (
        "event time",
        lambda task: task.progress.watermark / 1000 if task.progress.watermark >= 0 else nan,
    ),
    "state_keys": ("entries of the state", lambda task: task.progress.counts.state_keys),
    "state_bytes": ("size of the state", lambda task: task.progress.counts.state_bytes),
    "processed_total": ("records read", lambda task: task.progress.counts.processed),
    "written_total": ("results written", lambda task: task.progress.counts.written),
    "late_total": ("late records", lambda task: task.progress.counts.late),
    "failed_total": ("records set aside after an exception", lambda task: task.progress.counts.failed),
}


class _Tasks(Collector):
    def __init__(self, app: str, manager: TaskManager) -> None:
        self._app, self._manager = app, manager

    def collect(self) -> Iterator[Metric]:
        tasks = list(self._manager.tasks.values())
        for name, (text, read) in METRICS.items():
            kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
            family = kind(f"zbroker_app_{name}", text, labels=("app", "stage", "task"))
            for task in tasks:
                if task.state != "restoring" or name == "running":
                    family.add_metric((self._app, task.stage.name, str(task.number)), read(task))
            yield family


@contextlib.contextmanager
def serve_metrics(address: Address, app: str, manager: TaskManager) -> Iterator[None]:
    """Serves the metrics of a worker's tasks on a thread. Raises `AddressInUse` if the port cannot be opened."""
    registry = CollectorRegistry()
    registry.register(_Tasks(app, manager))
    with contextlib.closing(open_metrics_port(address, registry, "give each worker its own port")):
        yield

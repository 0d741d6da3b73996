"""The figures of the commands beside `python -m bench` in which a peer is ahead of zbroker."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from bench.harness.results import Results, Row, best, better
from bench.lan import cases as lan_cases
from bench.lan import page as lan_page
from bench.mqtt import page as mqtt_page
from bench.mqtt.servers import SYSTEMS as MQTT_SYSTEMS
from bench.queues.celery import goals as celery_goals
from bench.queues.command import CPU
from bench.report import further
from bench.report.figures import ranked

TITLES = {"send": "`send`", "topics": "Fleet", "quiet": "Fleet", "gateway": "Kafka's clients"}
"""By file, how its rows begin, unless they begin with the file's name."""


def describe_leaders(own: Row, others: Iterable[Row], titles: Mapping[str, str]) -> str:
    """Returns the systems that are ahead, each with the ratio of the medians; empty if zbroker leads."""
    cells = []
    for other in others:
        if (other.median - own.median) * better(own.metric) > 0:
            low, high = sorted((own.median, other.median))
            cells.append(f"{titles[other.system]} ({high / low:.1f})" if low else titles[other.system])
    return ", ".join(cells)


def _rival(own: Row, clients: list[Row]) -> Row:
    """Returns the peer's row to compare with: the same client's row for the gateway, and otherwise the best row."""
    if own.system == "gateway":
        clients = [row for row in clients if row.client == own.client]
    return best(clients)


def losses_in(results: Results, titles: Mapping[str, str]) -> Iterator[tuple[Row, str]]:
    """Yields each of zbroker's rows that a peer beats, with the systems that are ahead."""
    for own in results.rows:
        if own.system in further.OWN:
            peers = (results.of(own.scenario, own.case, own.metric, name) for name in titles if name not in further.OWN)
            rivals = [_rival(own, clients) for clients in peers if clients]
            if leaders := describe_leaders(own, ranked(rivals), titles):
                yield own, leaders


def rows(folder: Path) -> Iterator[tuple[str, str]]:
    """Yields a title and the systems that are ahead, for each published loss in a folder of results."""
    for name, metrics in (further.METRICS | {"queues": ("jobs/s", CPU)}).items():
        for own, leaders in losses_in(Results.read(folder / f"{name}.json"), further.SYSTEMS):
            if own.metric in metrics:
                client = f", `{own.client}`" if name == "gateway" else ""
                yield f"{TITLES.get(name, name.capitalize())}{client}, {own.case}, {own.metric}", leaders
    if (folder / "celery.json").exists():
        for own, leaders in losses_in(Results.read(folder / "celery.json"), celery_goals.SYSTEMS):
            if own.metric in (celery_goals.EFFICIENCY, celery_goals.BACKLOG, celery_goals.RATE, celery_goals.LATENCY):
                yield f"Celery, {own.case}: {own.metric}", leaders
    titles = {name: system.title.replace(", durable", " durable") for name, system in MQTT_SYSTEMS.items()}
    for own, leaders in losses_in(Results.read(folder / "mqtt.json"), titles):
        if title := mqtt_page.TITLES.get((own.case, own.metric)):
            yield f"MQTT, {own.case}: {title}", leaders
    for own, leaders in losses_in(lan_page.publishable(folder), further.SYSTEMS):
        if own.metric != lan_cases.RATE:  # the share of the limit says the same
            yield f"Slow links, {own.case}: {own.metric}", leaders

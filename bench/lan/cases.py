"""What is measured behind slow links. A case is a function that yields figures, and an entry in `CASES`."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from bench.harness.worker import BenchError
from bench.lan.clusters import CLUSTERS, Cluster, ZBrokerCluster
from bench.lan.in_sync import counting_drops
from bench.lan.ledger import Balance
from bench.lan.writer import REPLICAS
from bench.peers.base import AdminProcess, retry

SCENARIO = "lan"
SECONDS = 16.0
"""How long an import would take at the links' limit. Beside a sensor it has half of that size."""
PATIENCE = 4
"""An import is broken off after so many times its ideal duration, and counts with what was acknowledged."""
MOVE_MAX_S = 120
RECORD_BYTES = 10_000
READING_BYTES = 100
READING_PAUSE_S = 0.02
WARM_READINGS = 50
NUMBERS = "numbers"
AFTERWARDS_S = 2
"""How long records are still sent after a change, so that each partition has to work on its new nodes."""
ARRIVAL_MAX_S = 60

RATE = "Mbit/s"
SHARE = "share of the links' limit, %"
BYTES = "bytes received for a byte"
ACKNOWLEDGED = "acknowledged, %"
P99 = "sensor's p99, ms"
DURATION = "duration, s"
DROPS = "replicas that fell out of sync"
RATE_BEFORE = "before, Mbit/s"
RATE_AFTER = "afterwards, Mbit/s"
GAIN = "afterwards against before, %"
LONGEST_WAIT = "readers' longest wait, s"
LOST = "records lost"
DOUBLED = "records doubled"

Figures = dict[str, float]


class Case(NamedTuple):
    """A cluster, and its measurement. `measure` takes a new topic name and the seconds, and yields each of `parts`."""

    nodes: int
    mbit: int
    parts: tuple[str, ...]
    measure: Callable[[Cluster, str, float], Iterator[Figures]]
    late_nodes: int = 0
    """How many of the nodes `measure` starts. Such a case needs a new cluster for each run."""
    systems: tuple[str, ...] = tuple(CLUSTERS)

    @property
    def titles(self) -> list[str]:
        """The name of each part in the results."""
        return [f"{part}, {self.nodes} nodes at {self.mbit} Mbit/s" for part in self.parts]


def throughput(cluster: Cluster, topic: str, seconds: float) -> Iterator[Figures]:
    """Yields the figures of an import into two partitions for each node."""
    network = cluster.network
    partitions = 2 * len(network.nodes)
    limit = network.bytes_per_s * len(network.nodes) / REPLICAS
    cluster.create(topic, partitions)
    with counting_drops(cluster, [topic]) as drops:
        with cluster.client(topic=topic, partitions=partitions) as importer:
            before = sum(network.received_bytes())
            size, figures = run_import(importer, limit, seconds)
        network.wait_until_quiet()
        figures[BYTES] = (sum(network.received_bytes()) - before) / size
    if cluster.has_isr:
        figures[DROPS] = drops.count
    yield figures


def sensor(cluster: Cluster, topic: str, seconds: float) -> Iterator[Figures]:
    """Yields a sensor's figures during an import into three nodes, and while a fourth node replaces the first."""
    partitions = 2 * REPLICAS
    cluster.create(topic, partitions, is_pinned=True)
    with (
        cluster.client(topic=topic, partitions=partitions) as importer,
        beside_sensor(cluster, topic, "import") as figures,
    ):
        size, imported = run_import(importer, cluster.network.bytes_per_s, seconds / 2)
    yield figures | {name: imported[name] for name in (SHARE, ACKNOWLEDGED)}
    with cluster.mover(topic, partitions) as start_move, beside_sensor(cluster, topic, "move") as figures:
        # NATS calls a replica current before it has all records, so the new node's link has to confirm that.
        copied = cluster.network.received_bytes()[REPLICAS] + size
        began_at = time.monotonic()
        start_move()
        retry(lambda: cluster.network.received_bytes()[REPLICAS] >= copied, MOVE_MAX_S)
        retry(lambda: cluster.is_in_place(topic, 1), MOVE_MAX_S, 0.25)
        duration = time.monotonic() - began_at
    yield figures | {DURATION: duration}


def growth(cluster: Cluster, topic: str, seconds: float) -> Iterator[Figures]:
    """Yields the figures of a rebalance onto the late nodes, and of the removal of all founders."""
    assert isinstance(cluster, ZBrokerCluster)
    network = cluster.network
    partitions = 2 * len(network.nodes)
    node_limit = network.bytes_per_s / REPLICAS
    cluster.create(topic, partitions)
    cluster.create(NUMBERS, len(network.nodes))

    def import_all(nodes: list[str]) -> tuple[int, float]:
        with cluster.client(topic=topic, partitions=partitions) as importer:
            size, imported = run_import(importer, node_limit * len(nodes), seconds)
        if imported[ACKNOWLEDGED] < 100:
            raise BenchError(f"{len(nodes)} nodes acknowledged only {imported[ACKNOWLEDGED]:.1f}% of an import")
        return size // RECORD_BYTES, imported[RATE]

    with cluster.readers(NUMBERS) as readers:
        with beside_readers(readers):
            pass  # the readers' internal topics have to begin on the founders
        records_before, before = import_all(cluster.founders)
        with beside_readers(readers) as figures:
            cluster.start_late_nodes()
            cluster.change("rebalance")
        records_after, after = import_all(network.nodes)
        yield {RATE_BEFORE: before, RATE_AFTER: after, GAIN: 100 * after / before} | figures
        with beside_readers(readers) as figures:
            for node in cluster.founders:
                cluster.change("remove", node)
                cluster.kill(node)
        records, distinct = cluster.admin.ask("read_back", MOVE_MAX_S, topic=topic)
        late = Balance(*readers.ask("balance", since=0))
    lost = records_before + records_after - distinct
    yield figures | {LOST: late.missing + lost, DOUBLED: late.doubled + records - distinct}


def run_import(importer: AdminProcess, limit: float, seconds: float) -> tuple[int, Figures]:
    """Imports what `limit` bytes a second carry in `seconds`. Returns the acknowledged bytes, and the figures."""
    count = max(1, int(limit * seconds / RECORD_BYTES))
    began_at = importer.ask("start", size=RECORD_BYTES, count=count)
    while True:
        time.sleep(0.1)
        acknowledged, failed, last_at = importer.ask("progress")
        if acknowledged + failed == count or time.monotonic() > began_at + PATIENCE * max(seconds, SECONDS / 2):
            break
    if not acknowledged:
        raise BenchError(f"none of {count} records was acknowledged, and {failed} have failed")
    size = acknowledged * RECORD_BYTES
    rate = size / (last_at - began_at)
    return size, {RATE: rate * 8e-6, SHARE: 100 * rate / limit, ACKNOWLEDGED: 100 * acknowledged / count}


@contextlib.contextmanager
def beside_sensor(cluster: Cluster, topic: str, activity: str) -> Iterator[Figures]:
    """Runs a sensor on a topic of its own with a leader on each node. The figures are filled in after the block."""
    readings = f"{topic}-{activity}"
    partitions = len(cluster.network.nodes)
    figures: Figures = {}
    cluster.create(readings, partitions)
    with (
        cluster.client(topic=readings, partitions=partitions) as writer,
        counting_drops(cluster, [topic, readings]) as drops,
    ):
        writer.ask("start", size=READING_BYTES, pause_s=READING_PAUSE_S)
        retry(lambda: writer.ask("progress")[0] >= WARM_READINGS)
        since = time.monotonic()
        yield figures
        until = time.monotonic()
        cluster.network.wait_until_quiet()
        waits = writer.ask("waits", since=since, until=until)
    figures[P99] = 1000 * waits[len(waits) * 99 // 100]
    if cluster.has_isr:
        figures[DROPS] = drops.count


@contextlib.contextmanager
def beside_readers(readers: AdminProcess) -> Iterator[Figures]:
    """Sends records to a group, a queue and an app. The figures are filled in after the block."""
    figures: Figures = {}
    since = time.monotonic()
    readers.ask("resume")
    yield figures
    figures[DURATION] = time.monotonic() - since
    time.sleep(AFTERWARDS_S)
    readers.ask("pause")
    deadline = time.monotonic() + ARRIVAL_MAX_S
    while (balance := Balance(*readers.ask("balance", since=since))).missing and time.monotonic() < deadline:
        time.sleep(0.2)
    figures.update({LONGEST_WAIT: balance.longest_wait_s, LOST: balance.missing, DOUBLED: balance.doubled})


COMPARISONS = (
    *(Case(nodes, 10, ("throughput",), throughput) for nodes in (3, 6, 9)),
    *(Case(4, mbit, ("import", "move"), sensor) for mbit in (50, 100)),
)
GROWTH = Case(6, 10, ("growth", "shrinking"), growth, late_nodes=3, systems=("zbroker",))
CASES = (*COMPARISONS, GROWTH)

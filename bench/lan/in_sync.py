"""Counts the replicas that fall out of sync, from a cluster's metadata."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from bench.harness.worker import BenchError
from bench.lan.clusters import Cluster

LOOK_S = 0.25
Partitions = Mapping[str, Sequence[Sequence[str]]]
"""The replicas and the in-sync replicas of each partition."""


class DropCounter:
    """Counts each time that a replica leaves the in-sync replicas, unless a move has taken the replica away."""

    def __init__(self) -> None:
        self.count = 0
        self._in_sync: dict[str, set[str]] = {}

    def on_look(self, partitions: Partitions) -> None:
        """Compares the partitions with the last look."""
        for name, (replicas, in_sync) in partitions.items():
            missing = set(replicas) - set(in_sync)
            self.count += len(missing & self._in_sync.get(name, set()))
            self._in_sync[name] = set(in_sync)


@contextlib.contextmanager
def counting_drops(cluster: Cluster, topics: list[str]) -> Iterator[DropCounter]:
    """Watches topics from a thread, with a client of its own. A system without in-sync replicas is not asked."""
    counter = DropCounter()
    if not cluster.has_isr:
        yield counter
        return
    ended = threading.Event()

    def look() -> None:
        counter.on_look(admin.ask("describe", topics=topics))

    def watch() -> None:
        while not ended.wait(LOOK_S):
            with contextlib.suppress(BenchError):  # an answer can time out behind a full link
                look()

    with cluster.client() as admin, ThreadPoolExecutor() as pool:
        look()
        watching = pool.submit(watch)
        try:
            yield counter
        finally:
            ended.set()
        watching.result()
        look()

"""Replay: records a second, read from the beginning of a log that was written before.

`warm`: the system has it in its cache; `cold`: its files were dropped from the cache first (what a server keeps itself
stays). Counted from the first piece that arrives until the last, so that who connects slowly does not read slowly.
zbroker's records arrive as `Record` objects.
"""

from __future__ import annotations

import os
from pathlib import Path

from bench.harness.session import Case, Environment, Figures, Plan
from bench.harness.steps import RATE, ProducedRecords, produce, read_back, verify
from bench.peers.base import Client, Deployment
from bench.scenarios.produce import SIZES


def filled(environment: Environment, size: int) -> tuple[str, ProducedRecords]:
    """A topic with records in it, the same for all cases on these servers."""
    key = ("replay", size)
    if key not in environment.shared:
        topic = environment.new_name()
        environment.servers.create(topic)
        sent = produce(
            environment,
            environment.fast_producer,
            topic,
            size=size,
            seconds=environment.plan.seconds * 1.5,
        )
        verify(environment, topic, sent, size=size)
        environment.shared[key] = topic, sent
    found: tuple[str, ProducedRecords] = environment.shared[key]
    return found


def drop_cache(folder: Path) -> None:
    """Has the system forget what it keeps of these files in memory."""
    for path in folder.rglob("*"):
        if path.is_file():
            handle = os.open(path, os.O_RDONLY)
            try:
                os.fsync(handle)
                os.posix_fadvise(handle, 0, 0, os.POSIX_FADV_DONTNEED)
            finally:
                os.close(handle)


def case(size: int, cold: bool) -> Case:
    """One size."""

    def measure(environment: Environment, client: Client) -> Figures:
        topic, sent = filled(environment, size)
        if cold:
            drop_cache(environment.servers.folder)
        found = read_back(environment, client, topic, sent, size=size, check="ends")
        return {RATE: found["records"] / (found["end"] - found["start"]) * 1e9}

    name = f"{SIZES[size]}, {'cold' if cold else 'warm'}"
    return Case("replay", name, Deployment(1, "never"), "consume", measure, size == 100 and not cold)


def cases(plan: Plan) -> list[Case]:
    """100 B and 1 KiB, warm and cold."""
    return [case(size, cold) for size in (100, 1024) for cold in (False, True)]

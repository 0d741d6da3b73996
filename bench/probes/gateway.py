"""Kafka's clients at zbroker's gateway and at Kafka itself: rates, and the servers' CPU time for a record.

One node, one partition, records of 100 B, no fsync. Each direction is measured alone, and every record is checked.
For the other scenarios, name the gateway as a peer: `python -m bench latency --peers kafka,gateway`.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bench import peers
from bench.harness import keys, results
from bench.harness.session import Case, Environment, Figures, Plan, Session
from bench.harness.steps import RATE, produced, producers, run_workers, verify, warm_up
from bench.harness.worker import Worker
from bench.peers.base import Client, Deployment, cpu_seconds
from bench.report import table

SIZE = 100


def timed(environment: Environment, worker: Worker) -> tuple[dict[str, Any], Figures]:
    """A load generator's result, and its figures."""
    servers = environment.servers
    groups = {"servers": servers.pids, "gateway": getattr(servers, "gateway_pids", [])}
    with worker:
        worker.ready()
        before = {pid: cpu_seconds(pid) for pid in groups["servers"]}
        found = worker.go().result()
        used = {pid: (cpu_seconds(pid) - start) / found["records"] * 1e6 for pid, start in before.items()}
    costs = {f"µs a record, {name}": sum(used[pid] for pid in pids) for name, pids in groups.items() if pids}
    return found, {RATE: found["records"] / (found["end"] - found["start"]) * 1e9, **costs}


def case(batch: int) -> Case:
    """Writes batches of so many bytes, and then reads them."""

    def measure(environment: Environment, client: Client) -> Figures:
        with environment.topic() as topic:
            with run_workers(producers(environment, client, topic, size=SIZE, batch=batch, warm_ms=0)) as workers:
                laps = warm_up(environment, client, workers)
                found, writing = timed(environment, workers[0])
            sent = produced([found]).after(laps)
            verify(environment, topic, sent, size=SIZE)
            reader = environment.worker(
                client, "consume", topic=topic, size=SIZE, ring=environment.ring(SIZE), lanes=1, check="ends",
                counts=sent.counts[0],
            )  # fmt: skip
            _, reading = timed(environment, reader)
        both = {"produce": writing, "fetch": reading}
        return {f"{way}: {metric}": value for way, figures in both.items() for metric, value in figures.items()}

    return Case("gateway", f"batches of {batch >> 10} KiB", Deployment(1, "never"), "produce", measure)


def main(argv: Sequence[str]) -> int:
    """Measures; 1 where anything failed."""
    parser = argparse.ArgumentParser(prog="python -m bench gateway", description=__doc__)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10.0, help="how long a producer sends")
    parser.add_argument("--alone", action="store_true", help="without Kafka")
    parser.add_argument("--json", type=Path, help="where every value goes")
    args = parser.parse_args(argv)
    keys.choose(False)
    systems = [peers.known()[name] for name in ("gateway", "kafka")[: 1 if args.alone else 2]]
    if reason := systems[0].why_not():
        raise SystemExit(reason)
    found, versions = results.Results(), {system.name: system.version() for system in systems}
    found.head = results.head([parser.prog, *argv], versions, quick=False, runs=args.runs)
    plan = Plan(runs=args.runs, seconds=args.seconds)
    Session(plan, systems, [case(256 << 10), case(16 << 10)], found).run()
    print("", *table.lines(found), sep="\n")
    if args.json:
        found.write(args.json)
    return 1 if found.failed else 0

"""A fleet of devices: each has a connection of its own, sends one record of 100 B, and waits for its acknowledgement.

The figures are acknowledged records a second, the CPU time of all servers for each, and the resident memory of the
largest node at the end. At a fixed rate they are latencies, from when a record was due until it was acknowledged.
`generator cores` is how busy the load generator's only thread was: near 1, it has set the rate, and not the servers.

Each case differs from the first in one respect, but for the four kinds of cluster and the quiet plant. In the
quiet plant, 200 devices send one record a second each, evenly spaced, to their own topics on three nodes. Its figure
is the CPU time.
"""

from __future__ import annotations

import os
from typing import Any

from bench.harness.session import Case, Environment, Figures, Plan
from bench.harness.steps import JVM_LAPS, RATE, still_rising
from bench.harness.worker import Worker
from bench.peers import fleet
from bench.peers.base import Client, Deployment, RunningServers, Unsupported, cpu_seconds, resident

CPU, MEMORY, GENERATOR = "CPU µs", "MiB", "generator cores"
SHARE = 0.4
"""Of the plan's seconds, for each case: there are many, and each has thousands of round trips a second."""
WARM_MS, JVM_WARM_MS = 400, 1500
QUIET_WARM_MS = 2000
"""Two records of each device."""

USUAL = Deployment(1, "interval")
CLUSTERS = {
    "200 devices": USUAL,
    "fsync always": Deployment(1, "always"),
    "three nodes": Deployment(3, "interval"),
    "three nodes, fsync always": Deployment(3, "always"),
}
CROWD, PACED = "2,000 devices", "5,000/s"
VARIANTS: dict[str, dict[str, int]] = {
    "idempotent": {"idempotent": 1},
    "live consumer": {"live": 1},
    PACED: {"rate": 5000},
    CROWD: {"devices": 2000},
}
TOPIC_EACH = {
    "a topic each": "200 devices",
    "a topic each, fsync always": "fsync always",
    "a topic each, three nodes": "three nodes",
    "a topic each, three nodes, fsync always": "three nodes, fsync always",
}
"""The cases in which each device has its own topic, with their clusters."""
QUIET, QUIET_UNFLUSHED = "quiet plant, fsync always", "quiet plant, fsync never"
QUIET_PLANTS = {QUIET: Deployment(3, "always"), QUIET_UNFLUSHED: Deployment(3, "never")}
"""The first has zbroker's default, and the second has the peers' default."""
NAMES = (*CLUSTERS, *VARIANTS)
"""The cases of `python -m bench`. The others are published from their own commands."""


def warm_up(environment: Environment, worker: Worker, name: str) -> None:
    """One short lap. Kafka compiles itself: it gets laps until its rate stops rising, and more for each new case."""
    if environment.system.name != "kafka" or environment.plan.quick:
        worker.go(WARM_MS).answer()
        return
    seen = environment.shared.setdefault("fleet", set())
    rates: list[float] = []
    while not seen and (len(rates) < JVM_LAPS * environment.servers.deployment.nodes or still_rising(rates)):
        lap = worker.go(JVM_WARM_MS).answer()
        rates.append(lap["records"] / lap["seconds"])
    worker.go(WARM_MS if name in seen else JVM_WARM_MS).answer()
    seen.add(name)


def warm_up_topics(worker: Worker) -> None:
    """Sends laps until the rate stops rising: a system may create a topic's files at the first write."""
    rates: list[float] = []
    while still_rising(rates):
        lap = worker.go(WARM_MS).answer()
        rates.append(lap["records"] / lap["seconds"])


def leaders(running: RunningServers, topic: str, topics: int) -> str:
    """Returns the address of each topic's leader, separated by commas."""
    if running.deployment.nodes == 1:
        return running.addresses[0]
    names = [topic]
    if topics > 1:
        names = [f"{topic}-{number}" for number in range(topics)]
    return ",".join(running.addresses[running.leader(name)] for name in names)


def case(name: str, deployment: Deployment, devices: int = 200, topics: int = 1, **told: Any) -> Case:
    """One fleet on one kind of cluster."""

    def measure(environment: Environment, client: Client) -> Figures:
        if client.args["wire"] == "zbroker" and os.environ.get("ZBROKER_TEST_KEY"):
            raise Unsupported("the fleet's load generator does not speak CURVE")
        fleet.build()
        running = environment.servers
        with environment.topic(topics=topics) as topic:
            servers = leaders(running, topic, topics)
            args = {"servers": servers, "topic": topic, "topics": topics, "devices": devices, **told}
            if name in QUIET_PLANTS and environment.system.name == "kafka":
                # At the plant's own rate, the JVM would still be compiling while it is measured.
                with environment.worker(client, "fleet", **(args | {"rate": 0})) as worker:
                    warm_up(environment, worker.ready(), name)
            with environment.worker(client, "fleet", **args) as worker:
                warm_up(environment, worker.ready(), name)
                if name in QUIET_PLANTS:
                    worker.go(QUIET_WARM_MS).answer()
                elif topics > 1 and not environment.plan.quick:
                    warm_up_topics(worker)
                before = sum(map(cpu_seconds, running.pids))
                lap = worker.go(int(environment.plan.seconds * SHARE * 1000)).answer()
                spent = sum(map(cpu_seconds, running.pids)) - before
                memory = max(map(resident, running.pids))
        costs = {CPU: spent / lap["records"] * 1e6, MEMORY: memory, GENERATOR: lap["cpu_s"] / lap["seconds"]}
        if "p50" in lap:
            return {"p50 ms": lap["p50"], "p99 ms": lap["p99"], **costs}
        return {RATE: lap["records"] / lap["seconds"], **costs}

    skipped = {}
    if deployment.fsync == "always":
        skipped["rabbitmq"] = "it never calls fsync"
    if topics > 1:
        skipped["rabbitmq"] = "creating and deleting so many streams would add minutes to the command"
    if deployment.nodes > 1:
        skipped["redis"] = "it acknowledges a record before any replica has it"
    if told.get("idempotent"):
        skipped["redis"] = "this version has no idempotent producers"
    at_once = frozenset({"kafka", "rabbitmq"} if deployment.nodes > 1 else ())
    return Case("fleet", name, deployment, "fleet", measure, True, skipped=skipped, at_once=at_once)


def cases(plan: Plan) -> list[Case]:
    """Returns four kinds of cluster, four other fleets, a topic each in every kind of cluster, and the quiet plants."""
    found = [case(name, deployment) for name, deployment in CLUSTERS.items()]
    found += [case(name, USUAL, **told) for name, told in VARIANTS.items()]
    found += [case(name, CLUSTERS[cluster], topics=200) for name, cluster in TOPIC_EACH.items()]
    return found + [case(name, deployment, topics=200, rate=200) for name, deployment in QUIET_PLANTS.items()]

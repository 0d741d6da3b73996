"""The usual jobs. Each gives one figure, from one partition."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from bench.harness.session import Case, Environment, Figures, deploy
from bench.harness.steps import RATE, still_rising
from bench.harness.worker import BenchError
from bench.peers.base import Client, Deployment, wait_until_quiet
from bench.scenarios import latency
from bench.usual import postgres, workload

SCENARIO = "usual"
MEDIAN = "p50 ms"
COUNTS = {"batched": 200_000, "single": 100_000}
"""The readings in a topic, by how they were sent. A sensor sends each reading as a batch of its own."""
FEWER = {
    "nats": {"batched": 50_000, "single": 50_000},
    "redis": {"batched": 50_000, "single": 50_000},
    "rabbitmq": {"single": 5_000},
}
"""The counts of the peers whose clients take long to fill such a topic."""
WARM_UP_COUNT = 6000
"""The requests that warm up a cluster of Kafka."""
QUICK_DIVISOR = 100
LONE_RATE = 47
"""Records a second; a prime, so that they do not fall into step with a system's timers."""


def scaled(environment: Environment, amount: int) -> int:
    """Returns the amount, or a small part of it in a quick run."""
    return max(amount // QUICK_DIVISOR, 2 * workload.CHUNK) if environment.plan.quick else amount


def run(environment: Environment, client: Client, action: str, **args: Any) -> dict[str, Any]:
    """Runs a load generator to its end, and returns its result."""
    with environment.worker(client, action, **args) as worker:
        return worker.result()


def one_way(environment: Environment, client: Client, receiver: str, **otherwise: int) -> Figures:
    """Returns the median time until another process has a record."""
    with environment.topic() as topic:
        skip = 1 if environment.system.driver.name == "kafka" else 0  # its consumer can take a second to begin
        seconds = skip + (1 if environment.plan.quick else 2)
        args = {"topic": topic, "size": latency.SIZE, "rate": LONE_RATE, "seconds": seconds, "skip": skip} | otherwise
        with latency.running(environment, client, args, receiver) as (reader, writer):
            writer.result()
            return {MEDIAN: reader.result(30)["p50"]}


def five_values(environment: Environment, client: Client) -> Figures:
    """Returns the median time in which an MQTT device has five values acknowledged, one after the other."""
    wakes = 3 if environment.plan.quick else 24
    (address,) = environment.servers.mqtt
    found = run(environment, client, "five_values", servers=address, topic=environment.new_name(), wakes=wakes)
    return {MEDIAN: found["p50"]}


def send(environment: Environment, client: Client, call: str) -> Figures:
    """Returns the rate of a producer, whose readings are read back afterwards."""
    with environment.topic() as topic:
        count = scaled(environment, COUNTS["batched"])
        sent = run(environment, client, "write", topic=topic, call=call, count=count, seconds=1)
        run(environment, client, "read", topic=topic, count=sent["records"])
    return {RATE: sent["rate"]}


def filled(environment: Environment, shape: str) -> dict[str, Any]:
    """Returns the `topic`, `count` and `servers` of readings that all runs share. They are read once to warm up."""
    if shape not in environment.shared:
        client = environment.system.clients[0]
        counts = COUNTS | FEWER.get(environment.system.driver.name, {})
        args = {"topic": environment.new_name(), "count": scaled(environment, counts[shape])}
        environment.servers.create(args["topic"])
        args["servers"] = environment.servers.servers  # NATS lists the newest topic's leader first
        if run(environment, client, "write", call=shape, seconds=200, **args)["records"] < args["count"]:
            raise BenchError("the topic could not be filled in time; is the machine busy?")
        run(environment, client, "read", **args)
        os.sync()
        environment.shared[shape] = args
    return environment.shared[shape]


def read(environment: Environment, client: Client, shape: str, reader: str = "read", **args: Any) -> Figures:
    """Returns the rate at which a stored topic is read."""
    return {RATE: run(environment, client, reader, **filled(environment, shape), **args)["rate"]}


def app(environment: Environment, client: Client) -> Figures:
    """Returns the rate at which a stream app filters a sensor's topic."""
    with environment.topic() as sink:
        return read(environment, client, "single", "app", sink=sink)


def bridge(environment: Environment, client: Client) -> Figures:
    """Returns the rate at which a bridge fills a new table."""
    if "postgres" not in environment.shared:
        environment.shared["postgres"] = environment.stack.enter_context(postgres.running())
    url = environment.shared["postgres"]
    return read(environment, client, "batched", "bridge", url=url, table=environment.new_name())


def large_json(environment: Environment, client: Client, mib: int, indent: int) -> Figures:
    """Returns the rate at which `produce --json` takes one large record."""
    with environment.topic() as topic:
        found = run(environment, client, "large_json", topic=topic, size=scaled(environment, mib << 20), indent=indent)
    return {"MiB/s": found["rate"] / (1 << 20)}


def warm_up(environment: Environment) -> None:
    """Waits until new servers are quiet. Kafka first gets load, so that the JVM compiles its paths."""
    if environment.system.driver.name == "kafka" and not environment.plan.quick:
        warm_up_kafka(environment, environment.system.clients[0])
    wait_until_quiet(environment.servers.pids)


def warm_up_kafka(environment: Environment, client: Client) -> None:
    """Sends lone records and batches. A cluster then gets lone records until their latency stops falling."""
    is_cluster = environment.servers.deployment.nodes > 1
    if is_cluster:  # a cold cluster would fall minutes behind a fixed pace
        with environment.topic() as topic:
            run(environment, client, "write", topic=topic, call="single", count=WARM_UP_COUNT, seconds=60)
    else:
        one_way(environment, client, "latency_consume", rate=2000, seconds=12, linger=0)
    for _ in range(3):
        send(environment, client, "plain")
    speeds: list[float] = []
    while is_cluster and still_rising(speeds):
        speeds.append(1 / one_way(environment, client, "latency_consume")[MEDIAN])


def case(name: str, action: str, job: Callable[..., Figures], **args: Any) -> Case:
    """Returns a case for the clients that know the action. Without a deployment, it runs on one node."""

    def measure(environment: Environment, client: Client) -> Figures:
        if environment.running is None:
            deploy(environment, Deployment(1, environment.system.fsync))
        if "warm" not in environment.shared:
            warm_up(environment)
            environment.shared["warm"] = True
        return job(environment, client, **args)

    return Case(SCENARIO, name, None, action, measure)


LONE = case("a lone record reaches its consumer", "lone", one_way, receiver="latency_consume")
SEND = case("`send` with JSON and a key", "send", send, call="plain")
READ = case("reading a batched topic", "read", read, shape="batched")
JOB = case("a job reaches its worker", "job", one_way, receiver="latency_work")
HEADLINE = (LONE, SEND, READ, case("reading a sensor's topic, one record in each batch", "read", read, shape="single"))
"""The cases that the README shows."""
CASES = (
    *HEADLINE,
    case("a sensor's topic through Kafka's protocol", "fetch", read, shape="single"),
    case("`send` with headers", "headers", send, call="headers"),
    case("`send` with `partition=`", "partition", send, call="partition"),
    JOB,
    case("an MQTT device sends five values, and waits for each", "mqtt", five_values),
    case("a sensor's topic in a stream app", "own", app),
    case("`consume --csv`", "own", read, shape="batched", reader="to_csv"),
    case("`consume --parquet`", "own", read, shape="batched", reader="to_parquet"),
    case("`to_pandas`", "own", read, shape="batched", reader="to_frame"),
    case("the bridge to PostgreSQL", "own", bridge),
    case("`produce --json`, a record of 31 MiB", "own", large_json, mib=31, indent=0),
    case("`produce --json`, an indented record of 16 MiB", "own", large_json, mib=16, indent=2),
)

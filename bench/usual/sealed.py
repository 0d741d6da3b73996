"""A sensor's topic once its segments are sealed, which zbroker then packs: reading it, its size, and packing's price.

The cases that have no peer run their clients in this process, so that they include no command's start.
"""

from __future__ import annotations

import os
import random
import statistics
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

import zbroker
from bench.harness.session import Environment, Figures
from bench.harness.worker import BenchError
from bench.peers.base import Client, retry
from bench.usual import cases, workload
from zbroker.backup import backup
from zbroker.client.admin.batch_client import BatchClient
from zbroker.protocol.batch import encode_batch, stamped
from zbroker.streams import App

COMMAND = "python -m bench usual --sealed --peers kafka"
SIZE_COUNT = 20_000
BACKLOG_COUNT = 400_000
"""Readings of a backlog. They fit into one segment, so packing begins only when the segment is sealed."""
ONE_SEGMENT = {"partitions": 1, "segment_size": "256MiB"}
RESTORED_AT_ONCE = 4000
ACK_PAUSE_S = 0.003
PATIENCE_S = 120
CPU_REPEATS = 3

Reading = Callable[[int], dict[str, Any]]
Job = Callable[[Environment, str, int, str], None]
"""Reads a topic with so many readings, and may use a folder."""


# Topics ---


def folder_of(environment: Environment, topic: str) -> Path:
    """Returns the folder of a topic's only partition."""
    with zbroker.Admin(environment.servers.servers) as admin:
        return environment.servers.data[0] / "topics" / admin.describe_topic(topic).id / "0"


def seal(environment: Environment, topic: str) -> Callable[[], bool]:
    """Has the node seal a topic's last segment. Returns a function that tells whether all segments are packed."""
    plain = list(folder_of(environment, topic).glob("*.log"))
    with zbroker.Admin(environment.servers.servers) as admin:
        admin.alter_topic(topic, segment_age="1ms")
    return lambda: not any(map(Path.exists, plain))


def sealed_topic(environment: Environment) -> dict[str, Any]:
    """Returns the `topic` and `count` of a sensor's readings. A peer stores its old records like its new records."""
    found = cases.filled(environment, "single")
    if environment.system.name == "zbroker":
        retry(seal(environment, found["topic"]), PATIENCE_S)
    return found


def random_floats(number: int) -> dict[str, Any]:
    """Returns a reading that hardly compresses."""
    rng = random.Random(number)
    return {axis: rng.random() for axis in "xyz"}


def live_batches(count: int, reading: Reading, producers: int, gap_ms: int = 50) -> Iterator[bytearray | memoryview]:
    """Yields the batches of sensors that send in turn, with uneven times that are about `gap_ms` apart."""
    rng = random.Random(0)
    ids = [rng.randrange(2**52, 2**53) for _ in range(producers)]
    now = time.time_ns() // 1_000_000 - 100 * count
    for number in range(count):
        now += rng.randrange(2 * gap_ms)
        batch = encode_batch(
            [(0, b"oven-%d" % (number % 20), msgspec.json.encode(reading(number)), ())], base_timestamp=now,
            max_timestamp=now, producer_id=ids[number % producers], producer_epoch=0, base_sequence=number // producers,
        )  # fmt: skip
        yield stamped(batch, number, now + rng.randrange(1, 4), 0, 0, 0)[0]


def restored_topic(environment: Environment, count: int, reading: Reading, producers: int) -> str:
    """Returns a new topic with `live_batches`. A restore keeps their times, and is faster than producers."""
    if (count, reading, producers) not in environment.shared:
        batches = list(live_batches(count, reading, producers))
        pieces = [b"".join(batches[at : at + RESTORED_AT_ONCE]) for at in range(0, count, RESTORED_AT_ONCE)]
        environment.shared[count, reading, producers] = pieces
    with BatchClient(environment.servers.servers, PATIENCE_S) as client:
        topic = client.begin_restore(environment.new_name(), ONE_SEGMENT, uuid.uuid4().hex)
        end = 0
        for piece in environment.shared[count, reading, producers]:
            end = client.restore(topic, 0, piece, end)
        client.end_restore(topic, {})
    return topic.name


# Reading, and sizes ---


def read(environment: Environment, client: Client) -> Figures:
    """Returns the rate at which the sealed topic is read."""
    sealed_topic(environment)
    return cases.read(environment, client, "single")


def sizes_of(environment: Environment, topic: str, count: int) -> Figures:
    """Returns the bytes of a reading as it was sent, and in the partition's folder with its indexes."""
    stored = sum(path.stat().st_size for path in folder_of(environment, topic).iterdir())
    with zbroker.Admin(environment.servers.servers) as admin:
        plain = admin.describe_topic(topic).partitions[0].unpacked_size
    return {"plain bytes": plain / count, "packed bytes": stored / count}


def size(environment: Environment, _client: Client) -> Figures:
    """Returns the sizes of the sealed topic."""
    return sizes_of(environment, **sealed_topic(environment))


def live_size(environment: Environment, _client: Client, reading: Reading, producers: int) -> Figures:
    """Returns the sizes of a topic with `live_batches`."""
    count = cases.scaled(environment, SIZE_COUNT)
    topic = restored_topic(environment, count, reading, producers)
    retry(seal(environment, topic), PATIENCE_S)
    return sizes_of(environment, topic, count)


# CPU time beside a batched topic ---


def run_app(environment: Environment, topic: str, count: int, folder: str) -> None:
    """Filters a topic with a stream app."""
    servers, sink = environment.servers.servers, environment.new_name()
    with zbroker.Admin(servers) as admin:
        admin.create_topic(sink, 1)
        app = App(sink, servers, state_dir=folder)
        app.stream(topic).filter(lambda reading: reading["door"]).to(sink)
        app.run(until_end=True)
        if admin.offsets(sink)[0] < count // workload.DOOR_EVERY:
            raise BenchError("the app has lost results")


def run_backup(environment: Environment, topic: str, count: int, folder: str) -> None:
    """Saves a topic."""
    workload.check([backup(environment.servers.servers, folder, [topic]).records], [count])


def run_query(environment: Environment, topic: str, count: int, _folder: str) -> None:
    """Adds up a field of a topic."""
    rows = zbroker.query(f"select sum(n) from {topic}", servers=environment.servers.servers).fetchall()
    workload.check(rows, [(count * (count - 1) // 2,)])


def cpu_seconds(environment: Environment, reader: Job, topic: str, count: int) -> float:
    """Returns the CPU time that this process and the node spend on a job."""
    node_clock = ~environment.servers.pids[0] << 3 | 2  # as from clock_getcpuclockid; /proc counts in steps of 10 ms
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        before = time.process_time() + time.clock_gettime(node_clock)
        reader(environment, topic, count, folder)
        return time.process_time() + time.clock_gettime(node_clock) - before


def cpu(environment: Environment, _client: Client, reader: Job) -> Figures:
    """Returns a job's CPU time for a reading in the sealed and in a batched topic, less its time for a tiny topic."""
    tiny = {"topic": restored_topic(environment, 1, workload.reading, 1), "count": 1}
    sealed, batched = sealed_topic(environment), cases.filled(environment, "batched")
    laps = [
        [cpu_seconds(environment, reader, **topic) for topic in (tiny, sealed, batched)] for _ in range(CPU_REPEATS)
    ]
    start_s, sealed_s, batched_s = map(min, zip(*laps, strict=True))
    return {
        "sealed, CPU µs": 1e6 * (sealed_s - start_s) / sealed["count"],
        "batched, CPU µs": 1e6 * (batched_s - start_s) / batched["count"],
    }


# Writers ---


def acknowledgements(environment: Environment, _client: Client) -> Figures:
    """Returns how long a sensor waits while another topic is packed, and for as many readings afterwards."""

    def send() -> float:
        time.sleep(ACK_PAUSE_S)
        start = time.monotonic()
        producer.send(topic, workload.reading(0), "oven").result(PATIENCE_S)
        return 1000 * (time.monotonic() - start)

    backlog = restored_topic(environment, cases.scaled(environment, BACKLOG_COUNT), workload.reading, 20)
    folder = folder_of(environment, backlog)
    servers = environment.servers.servers
    with environment.topic() as topic, zbroker.Producer(servers, serializer="json", linger_ms=0) as producer:
        send()
        os.sync()
        is_packed = seal(environment, backlog)
        retry(lambda: is_packed() or any(folder.glob("*.pack.tmp")), PATIENCE_S, pause=0.01)
        deadline = time.monotonic() + PATIENCE_S
        packing = [send(), send()]
        while not is_packed():
            packing.append(send())
            if time.monotonic() > deadline:
                raise BenchError("the backlog was not packed in time; is the machine busy?")
        idle = [send() for _ in packing]
    return {
        f"{name}, p{percent} ms": statistics.quantiles(waits, n=100, method="inclusive")[percent - 1]
        for percent in (50, 99)
        for name, waits in (("idle", idle), ("packing", packing))
    }


READS = (
    cases.case("reading a sensor's sealed segments", "read", read),
    cases.case("a sensor's sealed segments through Kafka's protocol", "fetch", read),
)
"""The cases with a peer. The README shows the first."""
OWN = (
    cases.case("size of a reading", "own", size),
    cases.case("size, 20 producers with uneven times", "own", live_size, reading=workload.reading, producers=20),
    cases.case("size, 200 producers with uneven times", "own", live_size, reading=workload.reading, producers=200),
    cases.case("size, three random floats from 20 producers", "own", live_size, reading=random_floats, producers=20),
    cases.case("a reading in an app's backlog", "own", cpu, reader=run_app),
    cases.case("a reading in a backup", "own", cpu, reader=run_backup),
    cases.case("a reading in a query", "own", cpu, reader=run_query),
    cases.case("a sensor's acknowledgement", "own", acknowledgements),
)
CASES = (*READS, *OWN)

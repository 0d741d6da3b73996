"""A topic of thousands of partitions: what it costs to make, to have, to use, and to stop and start with.

    python -m bench.probes.partitions [--partitions 4096] [--nodes 3] [--seconds 10]

Each line is said as it is found. What nodes take of a core is all of them together, and includes what they do for this
program's own questions. Reads /proc, so it runs on Linux only.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.peers.base import cpu_seconds, resident
from bench.probes.catch_up import in_words
from zbroker import Admin, Consumer, Producer
from zbroker.testing.nodes import ClusterProcesses

TOPIC = "many"
PACE_S = 0.01
PATIENCE_S = 600.0


def say(text: str) -> None:
    """One finding."""
    print(text, flush=True)


@contextmanager
def costs(cluster: ClusterProcesses, what: str) -> Iterator[None]:
    """Says how long something took, and what the nodes, and the client here, took of a core meanwhile."""
    pids = [node.pid for node in cluster.nodes.values() if node.running]
    before, start = sum(map(cpu_seconds, pids)), time.perf_counter()
    client = time.process_time()
    yield
    took = time.perf_counter() - start
    share = (sum(map(cpu_seconds, pids)) - before) / took
    own = (time.process_time() - client) / took
    say(f"{what}: {took:.1f} s, nodes at {share * 100:.0f} % of a core, client at {own * 100:.0f} %")


def paced(seconds: float, act: Callable[[int], object]) -> list[float]:
    """Acts a hundred times a second; how long each took, in ms."""
    found, start, number = [], time.perf_counter(), 0
    while (now := time.perf_counter()) < start + seconds:
        act(number)
        found.append((time.perf_counter() - now) * 1000)
        number += 1
        time.sleep(max(0.0, start + number * PACE_S - time.perf_counter()))
    return found


def use(cluster: ClusterProcesses, partitions: int, seconds: float) -> None:
    """One producer, then one consumer, beside somebody who looks after the cluster."""
    servers = cluster.servers
    with Producer(servers, delivery_timeout=PATIENCE_S) as producer, Admin(servers) as admin:
        with costs(cluster, "the first record of each partition"):
            for number in range(partitions):
                producer.send(TOPIC, b"x" * 100, partition=number)
            producer.flush(PATIENCE_S)
        with costs(cluster, "records one by one to all in turn"):
            found = paced(
                seconds,
                lambda number: producer.send(TOPIC, b"x" * 100, partition=number * 7 % partitions).result(PATIENCE_S),
            )
        say(f"  acknowledged after {in_words(found)}")
        with costs(cluster, "one batch after the other to each partition"):
            for _ in range(10):
                for number in range(partitions):
                    producer.send(TOPIC, b"x" * 100, partition=number)
            producer.flush(PATIENCE_S)
        start = time.perf_counter()
        assert admin.cluster().controller
        say(f"`cluster status` meanwhile: {(time.perf_counter() - start) * 1000:.0f} ms")
    with Consumer(servers, TOPIC, start="earliest") as consumer:
        with costs(cluster, "all of that read"):
            left = partitions * 11
            while left > 0:
                left -= len(consumer.poll(PATIENCE_S))
        with costs(cluster, "a consumer that waits"):
            paced(seconds, lambda _: consumer.poll(0.01))


def measure(folder: Path, partitions: int, nodes: int, seconds: float) -> None:
    """The whole."""
    with ClusterProcesses(folder, nodes) as cluster:
        with Admin(cluster.servers, timeout=PATIENCE_S) as admin, costs(cluster, "made"):
            admin.create_topic(TOPIC, partitions=partitions)
        with costs(cluster, "all replicas in sync"):
            cluster.wait_until_healed(PATIENCE_S)
        with costs(cluster, "at rest"):
            time.sleep(seconds)
        pids = [node.pid for node in cluster.nodes.values()]
        say("memory: " + ", ".join(f"{resident(pid):.0f} MiB" for pid in pids))
        use(cluster, partitions, seconds)
        for name in cluster.nodes:
            start = time.perf_counter()
            cluster.stop(name, PATIENCE_S)
            stopped = time.perf_counter()
            cluster.nodes[name].start(PATIENCE_S)
            served = time.perf_counter()
            cluster.wait_until_healed(PATIENCE_S)
            say(
                f"{name} stops in {stopped - start:.1f} s, serves {served - stopped:.1f} s after its start, and all "
                f"are in sync {time.perf_counter() - served:.1f} s later"
            )


def main() -> None:
    """Measures in a temporary folder."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--partitions", type=int, default=4096)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=10.0)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        measure(Path(folder), args.partitions, args.nodes, args.seconds)


if __name__ == "__main__":
    main()

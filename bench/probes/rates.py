"""The latency of a quiet client beside a user that floods the node, with a rate and without.

One node with keys, no fsync. The quiet client sends a record every 4 ms and times it until its consumer has it. The
flooding user writes as fast as it can, and reads a backlog. The cases take turns, so that a busy moment hits them all.
Exits with 1 if the p99 beside a user with a rate is more than twice the p99 alone.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import multiprocessing
import os
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from zbroker import Admin, Consumer, Producer
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import running_node, wait_for

if TYPE_CHECKING:
    from multiprocessing.sharedctypes import SynchronizedArray

INTERVAL = 0.004
VALUE = b"x" * 1000
BACKLOG = 30_000
WARM_UP = 1.2
"""Seconds in which a flood spends what its rate allows at once."""
LIMIT = 2.0


class Case(NamedTuple):
    """`batch_bytes` is that of the flood, and 0 for none."""

    name: str
    batch_bytes: int = 0
    has_rate: bool = False


CASES = (
    Case("alone"),
    Case("large batches, with a rate", 512 << 10, True),
    Case("single records, with a rate", 1, True),
    Case("large batches, no rate", 512 << 10),
)


def flood(key: Path, batch_bytes: int, moved: SynchronizedArray[int]) -> None:
    """Writes and reads until it is killed, and counts the bytes that were read."""
    os.nice(19)  # a device has its own processor

    def read() -> None:
        while True:
            with Consumer(None, "backlog", start="earliest", until_end=True, key=key) as consumer:
                for record in consumer:
                    moved[0] += len(record.value or b"")

    threading.Thread(target=read, daemon=True).start()
    with Producer(key=key, batch_bytes=batch_bytes, buffer_bytes=4 << 20, linger_ms=0) as producer:
        while True:
            producer.send("flood", VALUE)


@contextlib.contextmanager
def flooding(key: Path, case: Case, admin: Admin) -> Iterator[SynchronizedArray[int]]:
    """Runs a case's flood in a process of its own."""
    context = multiprocessing.get_context("spawn")
    moved = context.Array("q", 1, lock=False)
    if not case.batch_bytes:
        yield moved
        return
    process = context.Process(target=flood, args=(key, case.batch_bytes, moved), daemon=True)
    before = admin.offsets("flood")[0]
    process.start()
    try:
        wait_for(lambda: moved[0] and admin.offsets("flood")[0] > before, 60, "the flood")
        time.sleep(WARM_UP)
        yield moved
    finally:
        process.kill()
        process.join()


def latencies(producer: Producer, consumer: Consumer, seconds: float) -> Iterator[float]:
    """In ms, from when each record was due: a stall counts for all records that it holds up."""
    began = time.perf_counter()
    for due in itertools.islice(itertools.count(began, INTERVAL), int(seconds / INTERVAL)):
        if (pause := due - time.perf_counter()) > 0:
            time.sleep(pause)
            due = time.perf_counter()
        producer.send("quiet", b"x" * 100)
        if not consumer.poll(30):
            raise TimeoutError("a record of the quiet client did not arrive")
        yield (time.perf_counter() - due) * 1000


def measure(folder: Path, rate: str, seconds: float, rounds: int) -> dict[Case, tuple[list[float], float, float]]:
    """For each case the latencies, and the MiB a second that the flood wrote and read."""
    cluster_key(key := folder / "cluster.key").write()
    times: dict[Case, list[float]] = {case: [] for case in CASES}
    totals = {case: [0.0, 0.0, 0.0] for case in CASES}
    with running_node(folder, key=key, topics={"fsync": "never"}) as node, Admin(node.servers, 60, key=key) as admin:
        for topic in ("quiet", "flood", "backlog"):
            admin.create_topic(topic, retention_size="256MiB")
        with Producer(node.servers, key=key) as producer:
            producer.send_many("backlog", [VALUE] * BACKLOG)
        admin.add_user("quiet", quiet := folder / "quiet.key", read="quiet", write="quiet")
        with (
            Producer(key=quiet, linger_ms=0) as producer,
            Consumer(None, "quiet", start="earliest", key=quiet) as consumer,
        ):
            list(latencies(producer, consumer, 0.5))
            for number, case in enumerate(CASES * rounds):
                file = folder / f"loud{number}.key"
                admin.add_user(file.stem, file, read="backlog", write="flood", rate=rate if case.has_rate else None)
                with flooding(file, case, admin) as moved:
                    before = time.monotonic(), admin.offsets("flood")[0] * len(VALUE), moved[0]
                    times[case] += latencies(
                        producer, consumer, seconds if case.has_rate or not case.batch_bytes else 1
                    )
                    after = time.monotonic(), admin.offsets("flood")[0] * len(VALUE), moved[0]
                totals[case] = [total + new - old for total, new, old in zip(totals[case], after, before, strict=True)]
                time.sleep(0.3)  # what the node still holds of the flood is written
                admin.remove_user(file.stem)
                list(latencies(producer, consumer, 0.5))  # the consumer subscribes again
    return {
        case: (times[case], wrote / took / 2**20, read / took / 2**20) for case, (took, wrote, read) in totals.items()
    }


def main() -> int:
    """Prints a row for each case."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", default="1MiB/s")
    parser.add_argument("--seconds", type=float, default=4, help="of each case in each round")
    parser.add_argument("--rounds", type=int, default=2)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        found = measure(Path(folder), options.rate, options.seconds, options.rounds)
    p99 = {case: statistics.quantiles(times, n=100)[-1] for case, (times, _, _) in found.items()}
    print(f"{'beside':30}{'p50 ms':>8}{'p99 ms':>8}{'× alone':>9}{'wrote MiB/s':>13}{'read MiB/s':>12}")
    for case, (times, wrote, read) in found.items():
        figures = f"{statistics.median(times):8.2f}{p99[case]:8.2f}{p99[case] / p99[CASES[0]]:9.2f}"
        print(f"{case.name:30}{figures}{wrote:13.1f}{read:12.1f}")
    if statistics.median(found[CASES[0]][0]) > INTERVAL * 1000:
        print("the machine is too busy for the quiet client alone, so these figures mean nothing")
        return 2
    return any(p99[case] > LIMIT * p99[CASES[0]] for case in CASES if case.has_rate)


if __name__ == "__main__":
    sys.exit(main())

"""What several scenarios do: records are produced, read back and checked, read live.

Every number that a scenario gives comes from a run whose records were all there, once and in order.
"""

from __future__ import annotations

import contextlib
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from bench.harness.session import RING, Environment, Figures
from bench.harness.worker import BenchError, Worker, start_together
from bench.peers.base import Client

RATE = "records/s"
FLAT_LAPS, RISE = 3, 1.03
"""A rate has stopped rising once so many laps in a row have not been 3 % above the best lap before them."""
JVM_LAPS = 8
"""A JVM's rate stands still for a moment between the stages of its compiler."""
READ_BACK = 256 * RING


@dataclass(frozen=True)
class ProducedRecords:
    """What producers have sent.

    Attributes:
        counts: records of each producer.
        rate: records a second, from the first `send` until the last acknowledgement.
        checked: the generator has counted for itself, and its records have no numbers.
        laps: the rate of each lap of the warm-up, whose records are in `counts` but not in `rate`.
    """

    counts: tuple[int, ...]
    rate: float
    start: int
    end: int
    checked: bool = False
    laps: tuple[float, ...] = ()

    def after(self, laps: Sequence[ProducedRecords]) -> ProducedRecords:
        """The same, with the records that warmed up before."""
        counts = tuple(map(sum, zip(self.counts, *(lap.counts for lap in laps), strict=True)))
        return replace(self, counts=counts, laps=tuple(lap.rate for lap in laps))


def produced(found: Sequence[dict[str, Any]]) -> ProducedRecords:
    """Of what the generators say."""
    start, end = min(f["start"] for f in found), max(f["end"] for f in found)
    counts = tuple(f["records"] for f in found)
    if not all(counts):
        raise BenchError("a producer sent nothing")
    return ProducedRecords(counts, sum(counts) / (end - start) * 1e9, start, end, "checked" in found[0])


def producers(
    environment: Environment,
    client: Client,
    topic: str,
    *,
    size: int,
    count: int = 1,
    lanes: int = 1,
    seconds: float | None = None,
    action: str = "produce",
    **args: Any,
) -> list[Worker]:
    """Producers that are set up and wait."""  # fmt: skip
    args = {
        "topic": topic, "size": size, "ring": environment.ring(size, lanes), "lanes": lanes,
        "seconds_ms": int((seconds or environment.plan.seconds) * 1000), **args,
    }  # fmt: skip
    return [environment.worker(client, action, producer=number, **args) for number in range(count)]


@contextlib.contextmanager
def run_workers(workers: Sequence[Worker]) -> Iterator[Sequence[Worker]]:
    """Load generators, gone at the end."""
    try:
        yield workers
    finally:
        for worker in workers:
            worker.close()


def still_rising(rates: Sequence[float]) -> bool:
    """Whether a warm-up whose laps had these rates has to go on."""
    return len(rates) <= FLAT_LAPS or max(rates[-FLAT_LAPS:]) > max(rates[:-FLAT_LAPS]) * RISE


def warm_up(environment: Environment, client: Client, workers: Sequence[Worker]) -> list[ProducedRecords]:
    """Laps of a second until the rate stops rising; in a quick run a single short one."""
    if environment.plan.quick:
        return [produced(start_together(workers, 200))]
    laps: list[ProducedRecords] = []
    while still_rising([lap.rate for lap in laps]) or (client.jvm and len(laps) < JVM_LAPS):
        laps.append(produced(start_together(workers, 1000)))
    return laps


def produce(environment: Environment, client: Client, topic: str, **args: Any) -> ProducedRecords:
    """Has producers warm up, and then send for the plan's time on the same connections."""
    with run_workers(producers(environment, client, topic, warm_ms=0, **args)) as workers:
        laps = warm_up(environment, client, workers)
        return produced(start_together(workers)).after(laps)


def try_producer(environment: Environment, client: Client, *, partitions: int = 1, **args: Any) -> Figures:
    """A client's rate at the end of a warm-up, on a topic of its own."""
    with (
        environment.topic(partitions=partitions) as topic,
        run_workers(producers(environment, client, topic, warm_ms=0, lanes=partitions, **args)) as workers,
    ):
        return {RATE: statistics.median(lap.rate for lap in warm_up(environment, client, workers)[-FLAT_LAPS:])}


def read_back(
    environment: Environment,
    client: Client,
    topic: str,
    sent: ProducedRecords,
    *,
    size: int,
    lanes: int = 1,
    check: str = "all",
    action: str = "consume",
    **args: Any,
) -> dict[str, Any]:
    """Reads everything from the beginning.

    Args:
        check: `all`: every record is looked at; `ends`: the first and the last of each piece.
    """  # fmt: skip
    with environment.worker(
        client, action, topic=topic, size=size, ring=environment.ring(size, lanes), lanes=lanes, check=check,
        counts=",".join(map(str, sent.counts)), **args,
    ) as worker:  # fmt: skip
        return worker.ready().go().result()


def verify(
    environment: Environment,
    topic: str,
    sent: ProducedRecords,
    *,
    size: int,
    lanes: int = 1,
    **args: Any,
) -> None:
    """Fails where a record is lost, doubled, changed or out of order.

    Of one producer and one partition only the last million records are read, unless the plan says all: reading would
    take longer than measuring. They are read at the offset where they must be, so that an earlier record that is lost
    or doubled shows as well.
    """
    if sent.checked:
        return
    if len(sent.counts) == lanes == 1 and sent.counts[0] > READ_BACK and not environment.plan.read_all:
        ring = environment.ring(size).stat().st_size // size
        skipped = (sent.counts[0] - READ_BACK) // ring * ring
        args["offset"] = 1 + skipped  # the first record only warmed the connection
        sent = replace(sent, counts=(sent.counts[0] - skipped,))
    read_back(environment, environment.checking_consumer, topic, sent, size=size, lanes=lanes, **args)


@contextlib.contextmanager
def live_consumers(
    environment: Environment,
    client: Client,
    topic: str,
    consumers: int,
    *,
    size: int,
    processes: int = 8,
    numbered: bool = True,
) -> Iterator[list[Worker]]:
    """So many live consumers, in up to so many processes, all of which listen.

    Args:
        numbered: whether the records that come are numbered; if not, they are only counted.
    """  # fmt: skip
    share, rest = divmod(consumers, min(processes, consumers))
    counts = [share + (number < rest) for number in range(min(processes, consumers))]
    args = {
        "topic": topic,
        "size": size,
        "ring": environment.ring(size),
        "lanes": 1 if numbered else 2,
    }
    with run_workers([environment.worker(client, "live", consumers=count, **args) for count in counts]) as workers:
        for worker in workers:
            worker.ready()
        yield list(workers)

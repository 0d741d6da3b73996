"""redis-py, and Redis's own benchmark, under load; see `bench.harness.load` for the words.

A topic is a stream of that name. redis-py sends pipelines of 500 XADDs; `redis-benchmark` keeps 50 connections busy
with 64 each, all its records are equal, and the server's count of them is what is checked. `wait` is the number of
replicas that close each pipeline (WAIT).
"""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import redis

from bench.harness import load
from bench.harness.load import LoadArgs

PIPE = 500
READ = 10_000
FIELD = b"f"
CONNECTIONS, PIPELINED = 50, 64


def client(args: LoadArgs) -> redis.Redis:
    """A connection to the first server, which is the primary."""
    host, _, port = str(args.servers).split(",")[0].partition(":")
    return redis.Redis(host=host, port=int(port), socket_timeout=120)


def names(args: LoadArgs) -> list[str]:
    """The streams that are meant."""
    count = args.get("topics", 1)
    return [f"{args.topic}-{n}" for n in range(count)] if count > 1 else [args.topic]


def add(link: redis.Redis, streams: Sequence[str], values: Sequence[bytes], wait: int) -> None:
    """One pipeline, and every answer of it."""
    pipe = link.pipeline(transaction=False)
    count = len(streams)
    for number, value in enumerate(values):
        pipe.xadd(streams[number % count], {FIELD: value})
    if wait:
        pipe.execute_command("WAIT", wait, 5000)
    answers = pipe.execute()
    if wait and answers[-1] < wait:
        raise RuntimeError("not all replicas have it")


def produce(args: LoadArgs) -> dict[str, Any]:
    """Sends for so many seconds, each pipeline answered before the next."""
    if args.get("client", "") == "benchmark":
        return benchmark(args)
    values, link, streams, wait = load.ring(args), client(args), names(args), args.get("wait", 0)
    add(link, streams, [load.warm_value(args)] * len(streams), wait)

    def once() -> None:
        for at in range(0, len(values), PIPE):
            add(
                link,
                streams[at % len(streams) :] + streams[: at % len(streams)],
                values[at : at + PIPE],
                wait,
            )

    laps = load.Laps(args)
    for seconds in laps:
        laps.done(load.repeated(seconds, once) * len(values))
    return laps.result


def benchmark(args: LoadArgs) -> dict[str, Any]:
    """Redis's own benchmark; its count is the server's."""
    host, _, port = str(args.servers).split(",")[0].partition(":")
    link = client(args)

    def send(records: int) -> float:
        before = link.xlen(args.topic)
        said = subprocess.run(
            [
                "redis-benchmark", "-h", host, "-p", port, "-c", str(CONNECTIONS), "-P", str(PIPELINED),
                "-n", str(records), "-q", "XADD", args.topic, "*", "f", "x" * args.size,
            ],
            capture_output=True, text=True, check=True,
        ).stdout  # fmt: skip
        there = link.xlen(args.topic) - before
        if there != records:
            raise RuntimeError(f"{there} records are there, sent {records}")
        return records / float(re.findall(r"([\d.]+) requests per second", said)[-1])

    return load.counted_laps(args, send, CONNECTIONS * PIPELINED)


def consume(args: LoadArgs) -> dict[str, Any]:
    """Reads what is stored, ten thousand records a call."""
    link = client(args)

    def pieces() -> Iterator[tuple[Any, Sequence[bytes]]]:
        for stream in names(args):
            last, skip = b"0-0", args.get("offset", 0)  # a stream has no offsets to seek to
            while rows := link.xrange(stream, b"(" + last, count=READ):
                last = rows[-1][0]
                if skip < len(rows):
                    yield stream, [fields[FIELD] for _, fields in rows[skip:]]
                skip = max(0, skip - len(rows))

    return load.stored(args, pieces)


def blocked(link: redis.Redis, stream: str, last: bytes, milliseconds: int) -> list[Any]:
    """What comes after `last`."""
    found = link.xread({stream: last}, count=READ, block=milliseconds)
    return found[0][1] if found else []


def end_of(link: redis.Redis, stream: str) -> bytes:
    """The last record's id."""
    found = link.xrevrange(stream, count=1)
    return found[0][0] if found else b"0-0"


def live(args: LoadArgs) -> dict[str, Any]:
    """Reads what is sent meanwhile."""

    def read(up: Callable[[], Any]) -> Iterable[tuple[Any, Sequence[bytes]]]:
        link = client(args)
        last = end_of(link, args.topic)
        up()
        while True:
            rows = blocked(link, args.topic, last, 200)
            if rows:
                last = rows[-1][0]
            yield None, [fields[FIELD] for _, fields in rows]

    return load.LiveReaders(args).run(read)


def latency_produce(args: LoadArgs) -> dict[str, Any]:
    """Sends at a pace: each pipeline takes whatever is due."""
    link, wait, pad = client(args), args.get("wait", 0), bytes(args.size - load.STAMPED)
    add(link, [args.topic], [load.warm_value(args)], wait)
    load.wait_for_start()
    count, number = args.rate * args.seconds, 0
    start = time.monotonic_ns() + 1_000_000
    while number < count:
        left = start + number * 1_000_000_000 // args.rate - time.monotonic_ns()
        if left > 0:
            time.sleep(left / 1e9)
            continue
        due = min(count, (time.monotonic_ns() - start) * args.rate // 1_000_000_000 + 1)
        times = [(n, start + n * 1_000_000_000 // args.rate) for n in range(number, due)]
        add(link, [args.topic], [load.stamped(n, at, pad) for n, at in times], wait)
        number = due
    return {"records": count}


def latency_consume(args: LoadArgs) -> dict[str, Any]:
    """How late each record is here."""
    link, found = client(args), load.Latencies(args)
    last = end_of(link, args.topic)
    load.wait_for_start()
    while True:
        rows = blocked(link, args.topic, last, 1000)
        if rows:
            last = rows[-1][0]
            if found.take([fields[FIELD] for _, fields in rows]):
                return found.result()


def first(args: LoadArgs) -> dict[str, Any]:
    """The first answered record, as soon as there is a server."""
    load.wait_for_start()
    while True:
        try:
            client(args).xadd(args.topic, {FIELD: b"first"})
            return {"end": time.monotonic_ns()}
        except redis.ConnectionError:
            time.sleep(0.001)


def crowd(args: LoadArgs) -> dict[str, Any]:
    """Clients that are connected and do nothing, until told to go."""
    links = [client(args) for _ in range(args.consumers)]
    for link in links:
        link.ping()
    load.wait_for_start()
    return {"records": len(links)}


if __name__ == "__main__":
    load.main(
        {
            "produce": produce, "consume": consume, "live": live,
            "latency_produce": latency_produce, "latency_consume": latency_consume, "first": first,
            "again": first, "crowd": crowd,
        }
    )  # fmt: skip

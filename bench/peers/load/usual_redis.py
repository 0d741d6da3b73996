"""The usual jobs with redis-py. Redis stores each entry by itself, however it was sent."""

from __future__ import annotations

from typing import Any

from msgspec.json import decode, encode

from bench.harness import load
from bench.harness.load import LoadArgs
from bench.peers.load.redis_py import FIELD, READ, add, client, latency_consume, latency_produce
from bench.usual import workload


def latency_work(args: LoadArgs) -> dict[str, Any]:
    """Returns how late the jobs reach a member of a consumer group."""
    link, found = client(args), load.Latencies(args)
    link.xgroup_create(args.topic, "workers", id="0", mkstream=True)
    load.wait_for_start()
    while True:
        ((_, jobs),) = link.xreadgroup("workers", "worker", {args.topic: ">"}, count=1, block=30_000)
        ((job_id, fields),) = jobs
        if found.take([fields[FIELD]]):
            return found.result()
        link.xack(args.topic, "workers", job_id)


def write(args: LoadArgs) -> dict[str, Any]:
    """Adds readings in pipelines."""
    link = client(args)

    def send(readings: workload.Readings) -> None:
        add(link, [args.topic], [encode(reading) for reading in readings], wait=0)

    return workload.timed_write(args, send, flush=lambda: None)


def read(args: LoadArgs) -> dict[str, Any]:
    """Reads the stream in ranges."""

    def read_all() -> list[int]:
        link, numbers, last = client(args), [], b"0-0"
        while entries := link.xrange(args.topic, b"(" + last, count=READ):
            numbers += [decode(fields[FIELD])["n"] for _, fields in entries]
            last = entries[-1][0]
        return numbers

    return workload.timed_read(args, read_all)


if __name__ == "__main__":
    load.main({action.__name__: action for action in (latency_produce, latency_consume, latency_work, write, read)})

"""The usual jobs with nats-py. NATS stores each message by itself, however it was sent."""

from __future__ import annotations

import asyncio
from typing import Any

from msgspec.json import decode, encode

from bench.harness import load
from bench.harness.load import LoadArgs
from bench.peers.load.nats_py import IN_FLIGHT, Publisher, connect, in_loop, latency_consume, latency_produce
from bench.usual import workload


async def latency_work(args: LoadArgs) -> dict[str, Any]:
    """Returns how late the jobs reach a durable pull consumer."""
    link, found = await connect(args), load.Latencies(args)
    jobs = await link.jetstream().pull_subscribe(f"{args.topic}.x", durable="workers", stream=args.topic)
    await asyncio.to_thread(load.wait_for_start)
    while True:
        (job,) = await jobs.fetch(1, timeout=30)
        if found.take([job.data]):
            return found.result()
        await job.ack()


def write(args: LoadArgs) -> dict[str, Any]:
    """Publishes readings."""

    async def send(readings: workload.Readings) -> None:
        for reading in readings:
            await out.publish(encode(reading))
        await out.wait(IN_FLIGHT)

    with asyncio.Runner() as runner:
        out = runner.run(Publisher().open(args))
        return workload.timed_write(args, lambda readings: runner.run(send(readings)), lambda: runner.run(out.wait(0)))


def read(args: LoadArgs) -> dict[str, Any]:
    """Reads through an ordered consumer."""
    numbers, over, count = [], asyncio.Event(), args.count

    async def take(message: Any) -> None:
        numbers.append(decode(message.data)["n"])
        if len(numbers) == count:
            over.set()

    async def read_all() -> list[int]:
        link = await connect(args)
        await link.jetstream().subscribe(f"{args.topic}.x", ordered_consumer=True, cb=take)
        await over.wait()
        return numbers

    with asyncio.Runner() as runner:
        return workload.timed_read(args, lambda: runner.run(read_all()))


if __name__ == "__main__":
    LATENCY = {action.__name__: in_loop(action) for action in (latency_produce, latency_consume, latency_work)}
    load.main({"write": write, "read": read, **LATENCY})

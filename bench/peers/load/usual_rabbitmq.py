"""The usual jobs with rstream. It sends lists, because its own `send` waits for a timer."""

from __future__ import annotations

import asyncio
from typing import Any

from msgspec.json import decode, encode
from rstream import OffsetType

from bench.harness import load
from bench.harness.load import LoadArgs
from bench.peers.load.rstream_py import IN_FLIGHT, in_loop, latency_consume, latency_produce, ports, producer, reading
from bench.usual import workload


def write(args: LoadArgs) -> dict[str, Any]:
    """Sends readings. With the call `single`, each is awaited, since the server would join them in one chunk."""
    out, unconfirmed, progress = producer(ports(args)[0]), 0, asyncio.Event()
    size, in_flight = (1, 0) if args.call == "single" else (workload.CHUNK, IN_FLIGHT)

    def confirmed(_status: Any) -> None:
        nonlocal unconfirmed
        unconfirmed -= 1
        progress.set()

    async def wait(at_most: int) -> None:
        while unconfirmed > at_most:
            progress.clear()
            await progress.wait()

    async def send(readings: workload.Readings) -> None:
        nonlocal unconfirmed
        for first in range(0, len(readings), size):
            values = [encode(value) for value in readings[first : first + size]]
            unconfirmed += len(values)
            await out.send_batch(args.topic, values, on_publish_confirm=confirmed)
            await wait(in_flight)

    run = asyncio.new_event_loop().run_until_complete
    run(out.start())
    return workload.timed_write(args, lambda readings: run(send(readings)), lambda: run(wait(0)))


def read(args: LoadArgs) -> dict[str, Any]:
    """Reads through a subscription."""
    numbers, over, count = [], asyncio.Event(), args.count

    def take(value: bytes) -> None:
        numbers.append(decode(value)["n"])
        if len(numbers) == count:
            over.set()

    async def read_all() -> list[int]:
        async with reading(args, OffsetType.FIRST, take):
            await over.wait()
        return numbers

    return workload.timed_read(args, lambda: asyncio.new_event_loop().run_until_complete(read_all()))


if __name__ == "__main__":
    LATENCY = {action.__name__: in_loop(action) for action in (latency_produce, latency_consume)}
    load.main({"write": write, "read": read, **LATENCY})

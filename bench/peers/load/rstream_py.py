"""rstream under load; see `bench.harness.load` for the words. A topic is a stream.

It sends lists of a thousand (its own `send` waits half a second), up to ten thousand unconfirmed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Callable
from typing import Any

from rstream import Consumer, ConsumerOffsetSpecification, OffsetType, Producer
from rstream.recovery import BackOffRecoveryStrategy

from bench.harness import load
from bench.harness.load import LoadArgs

BATCH, IN_FLIGHT = 1000, 10_000
USER = {"username": "guest", "password": "guest"}


def ports(args: LoadArgs) -> list[int]:
    """Of each server's stream listener."""
    return [int(server.rpartition(":")[2]) for server in str(args.servers).split(",")]


def producer(port: int) -> Producer:
    """A producer that does not reconnect by itself."""
    return Producer("localhost", port, recovery_strategy=BackOffRecoveryStrategy(False), **USER)


async def produce(args: LoadArgs) -> dict[str, Any]:
    """Sends for so many seconds, and waits for every confirmation."""
    values, done, bad, sent, laps = load.ring(args), 0, 0, 0, load.Laps(args)

    def confirmed(status: Any) -> None:
        nonlocal done, bad
        done += 1
        bad += not status.is_confirmed

    async with producer(ports(args)[0]) as out:

        async def send(some: list[bytes]) -> None:
            nonlocal sent
            await out.send_batch(args.topic, some, on_publish_confirm=confirmed)
            sent += len(some)
            while sent - done > IN_FLIGHT - BATCH:
                await asyncio.sleep(0)

        async def settle() -> None:
            while done < sent:
                await asyncio.sleep(0)
            if bad:
                raise RuntimeError(f"{bad} records failed")

        batch = max(1, min(BATCH, (512 << 10) // args.size))
        await send([load.warm_value(args)])
        await settle()
        for seconds in laps:
            end, rounds = time.monotonic() + seconds, 0
            while not rounds or time.monotonic() < end:
                for at in range(0, len(values), batch):
                    await send(values[at : at + batch])
                rounds += 1
            await settle()
            laps.done(rounds * len(values))
        return laps.result


@contextlib.asynccontextmanager
async def reading(args: LoadArgs, offset: OffsetType, take: Callable[[bytes], None]) -> Any:
    """A consumer whose records go to `take`."""
    client = Consumer("localhost", ports(args)[0], **USER)
    await client.start()
    await client.subscribe(
        args.topic,
        lambda message, _context: take(message),
        offset_specification=ConsumerOffsetSpecification(offset, None),
    )
    yield client


async def consume(args: LoadArgs) -> dict[str, Any]:
    """Reads what is stored."""
    seen, counts, over = load.checker(args), load.counts_of(args), asyncio.Event()
    span = load.ReadTimer()

    def take(value: bytes) -> None:
        seen.take(None, (value,))
        if seen.records + seen.warm == 1:
            span.take(1)
        if seen.records >= sum(counts):
            over.set()

    load.wait_for_start()
    async with reading(args, OffsetType.FIRST, take):
        await asyncio.wait_for(over.wait(), 120)
        span.take(seen.records + seen.warm)
    seen.finish(counts)
    return span.result()


async def latency_produce(args: LoadArgs) -> dict[str, Any]:
    """Sends at a pace, which a thread keeps."""
    async with producer(ports(args)[0]) as out:
        await out.send_batch(args.topic, [load.warm_value(args)])
        await asyncio.sleep(0.3)
        load.wait_for_start()
        count = await load.paced_in_loop(args, lambda value: out.send_batch(args.topic, [value]))
        await asyncio.sleep(0.3)
    return {"records": count}


async def latency_consume(args: LoadArgs) -> dict[str, Any]:
    """How late each record is here."""
    found, over = load.Latencies(args), asyncio.Event()

    def take(value: bytes) -> None:
        if found.take((value,)):
            over.set()

    async with reading(args, OffsetType.NEXT, take):
        await asyncio.to_thread(load.wait_for_start)
        await asyncio.wait_for(over.wait(), 120)
    return found.result()


async def failover(args: LoadArgs) -> dict[str, Any]:
    """A record every 2 ms, one at a time; another node is tried after a second without an answer."""
    acked, out, seed, number, due = load.AcknowledgementTimes(), None, 0, 0, time.monotonic()
    found = ports(args)
    while not acked.over():
        try:
            if out is None:
                seed += 1
                out = producer(found[seed % len(found)])
                await asyncio.wait_for(out.start(), 1)
            await asyncio.wait_for(out.send_wait(args.topic, load.numbered(number), timeout=1), 1)
        except Exception:
            acked.errors += 1
            if out is not None:
                abandon(out)
                out = None
            await asyncio.sleep(0.02)
            continue
        acked.take(number)
        number += 1
        due = max(due + load.PERIOD, time.monotonic() - load.PERIOD)
        await asyncio.sleep(max(0.0, due - time.monotonic()))
    return acked.result()


def abandon(out: Producer) -> None:
    """Drops a producer's connections; closing them in order waits for answers that do not come."""
    for clients in out._pool._clients.values():
        for one in clients:
            with contextlib.suppress(Exception):
                one._connection_closed_handler = None
                for task in one._tasks.values():
                    task.cancel()
                if one._conn and one._conn._writer:
                    one._conn._writer.transport.abort()


async def failover_read(args: LoadArgs) -> dict[str, Any]:
    """What of it is there."""
    found, last = load.FailoverChecker(args), time.monotonic()

    def take(value: bytes) -> None:
        nonlocal last
        found.take((value,))
        last = time.monotonic()

    async with reading(args, OffsetType.FIRST, take):
        while time.monotonic() - last < (3 if found.missing() else 0.5):
            await asyncio.sleep(0.1)
    return found.result()


async def first(args: LoadArgs) -> dict[str, Any]:
    """A stream and its first confirmed record, as soon as there is a node."""
    await asyncio.to_thread(load.wait_for_start)
    while True:
        try:
            async with producer(ports(args)[0]) as out:
                await out.create_stream(args.topic, exists_ok=True)
                await out.send_wait(args.topic, b"first", timeout=2)
                return {"end": time.monotonic_ns()}
        except Exception:
            await asyncio.sleep(0.02)


async def again(args: LoadArgs) -> dict[str, Any]:
    """A confirmed record to a stream that is there, as soon as there is a node."""
    await asyncio.to_thread(load.wait_for_start)
    while True:
        try:
            async with producer(ports(args)[0]) as out:
                await out.send_wait(args.topic, b"again", timeout=2)
                return {"end": time.monotonic_ns()}
        except Exception:
            await asyncio.sleep(0.02)


class Admin:
    """Errands for the driver."""

    def __init__(self, args: LoadArgs) -> None:
        self._port = ports(args)[0]

    async def _with(self, what: Any) -> Any:
        out = producer(self._port)
        await asyncio.wait_for(out.start(), 5)
        try:
            return await what(out)
        finally:
            with contextlib.suppress(Exception):
                await asyncio.wait_for(out.close(), 5)

    def create(self, topics: list[str], replicas: int) -> bool:
        """Streams, led by the node that is asked."""
        args = {"initial-cluster-size": str(replicas), "queue-leader-locator": "client-local"}

        async def all_of_them(out: Producer) -> bool:
            for topic in topics:
                await out.create_stream(topic, args, exists_ok=True)
            return True

        return bool(asyncio.run(self._with(all_of_them)))

    def leader(self, topic: str, replicas: int, port: int) -> int:
        """The stream port of who leads it; 0 where not all replicas are known."""
        self._port = port

        async def ask(out: Producer) -> int:
            leader, others = await (await out.default_client).query_leader_and_replicas(topic)
            return leader.port if len(others) == replicas - 1 else 0

        return int(asyncio.run(self._with(ask)))

    def delete(self, topics: list[str]) -> bool:
        """Gone."""

        async def all_of_them(out: Producer) -> bool:
            for topic in topics:
                await out.delete_stream(topic)
            return True

        return bool(asyncio.run(self._with(all_of_them)))


def admin(args: LoadArgs) -> dict[str, Any]:
    """Errands for the driver."""
    does = Admin(args)
    return load.serve({"create": does.create, "leader": does.leader, "delete": does.delete})


def in_loop(action: Any) -> Any:
    """An action as the command line calls it; what the library's tasks still do at the end does not count."""

    def run(args: LoadArgs) -> dict[str, Any]:
        found: dict[str, Any] = asyncio.run(action(args))
        print(load.json.dumps(found), flush=True)
        os._exit(0)

    return run


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    load.main(
        {
            "admin": admin,
            **{
                action.__name__: in_loop(action)
                for action in (
                    produce, consume, latency_produce, latency_consume, failover, failover_read, first, again,
                )
            },
        }
    )  # fmt: skip

"""nats-py under load; see `bench.harness.load` for the words.

A topic is a stream of that name with the subject `NAME.x`. It publishes with one reply inbox and counts the
acknowledgements, up to 4000 in flight: ten times quicker than the library's own `publish_async`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any

import nats
from nats.js.api import DeliverPolicy

from bench.harness import load
from bench.harness.load import LoadArgs

IN_FLIGHT = 4000


async def connect(args: LoadArgs, **options: Any) -> Any:
    """A connection to the first server."""
    return await nats.connect(f"nats://{str(args.servers).split(',')[0]}", **options)


async def connect_to_new(args: LoadArgs) -> Any:
    """A connection as soon as somebody listens; the library itself would wait two seconds after a refusal."""
    host, _, port = str(args.servers).partition(",")[0].partition(":")
    while True:
        try:
            socket.create_connection((host, int(port)), 1).close()
            return await connect(args, allow_reconnect=False, connect_timeout=2, error_cb=_ignore)
        except Exception:
            await asyncio.sleep(0.002)


class Publisher:
    """Publishes, and counts the acknowledgements."""

    async def open(self, args: LoadArgs) -> Publisher:
        """Connects."""
        self.link = await connect(args)
        self.subject = f"{args.topic}.x"
        self.sent = self.acked = self.bad = 0
        self._room = asyncio.Event()
        self._inbox = self.link.new_inbox()
        await self.link.subscribe(self._inbox, cb=self._ack)
        return self

    async def _ack(self, message: Any) -> None:
        self.bad += b'"error"' in message.data or not message.data
        self.acked += 1
        self._room.set()

    async def publish(self, value: bytes) -> None:
        """One record."""
        self.sent += 1
        await self.link.publish(self.subject, value, reply=self._inbox)

    async def wait(self, in_flight: int) -> None:
        """Until so few are unacknowledged."""
        while self.sent - self.acked > in_flight:
            self._room.clear()
            await asyncio.wait_for(self._room.wait(), 30)
        if self.bad:
            raise RuntimeError(f"{self.bad} records failed")


async def produce(args: LoadArgs) -> dict[str, Any]:
    """Sends for so many seconds, and waits for every acknowledgement."""
    values, out, laps = load.ring(args), await Publisher().open(args), load.Laps(args)
    await out.publish(load.warm_value(args))
    await out.wait(0)
    for seconds in laps:
        end, rounds = time.monotonic() + seconds, 0
        while not rounds or time.monotonic() < end:
            for value in values:
                await out.publish(value)
                if out.sent - out.acked >= IN_FLIGHT:
                    await out.wait(IN_FLIGHT - 1)
            rounds += 1
        await out.wait(0)
        laps.done(rounds * len(values))
    return laps.result


async def consume(args: LoadArgs) -> dict[str, Any]:
    """Reads what is stored, pushed by an ordered consumer."""
    seen, counts, over = load.checker(args), load.counts_of(args), asyncio.Event()
    load.wait_for_start()
    link, span = await connect(args), load.ReadTimer()

    async def take(message: Any) -> None:
        seen.take(None, (message.data,))
        if seen.records + seen.warm == 1:
            span.take(1)
        if seen.records >= sum(counts):
            over.set()

    await link.jetstream().subscribe(f"{args.topic}.x", ordered_consumer=True, cb=take)
    await asyncio.wait_for(over.wait(), 120)
    span.take(seen.records + seen.warm)
    seen.finish(counts)
    return span.result()


async def latency_produce(args: LoadArgs) -> dict[str, Any]:
    """Sends at a pace, which a thread keeps: the loop's own sleep is as coarse as a millisecond."""
    out = await Publisher().open(args)
    await out.publish(load.warm_value(args))
    await out.wait(0)
    load.wait_for_start()
    count = await load.paced_in_loop(args, out.publish)
    await out.wait(0)
    return {"records": count}


async def latency_consume(args: LoadArgs) -> dict[str, Any]:
    """How late each record is here."""
    link, found, over = await connect(args), load.Latencies(args), asyncio.Event()

    async def take(message: Any) -> None:
        if found.take((message.data,)):
            over.set()

    await link.jetstream().subscribe(
        f"{args.topic}.x", ordered_consumer=True, cb=take, deliver_policy=DeliverPolicy.NEW
    )
    await asyncio.to_thread(load.wait_for_start)
    await asyncio.wait_for(over.wait(), 120)
    return found.result()


async def failover(args: LoadArgs) -> dict[str, Any]:
    """A record every 2 ms, one at a time; another server is tried after a second without a word."""

    async def quiet(_error: Exception) -> None:
        pass

    acked = load.AcknowledgementTimes()
    link = await nats.connect(
        [f"nats://{server}" for server in str(args.servers).split(",")], dont_randomize=True,
        reconnect_time_wait=0.1, max_reconnect_attempts=-1, connect_timeout=1, ping_interval=1,
        max_outstanding_pings=2, error_cb=quiet,
    )  # fmt: skip
    js, number, due = link.jetstream(timeout=1), 0, time.monotonic()
    while not acked.over():
        try:
            await js.publish(
                f"{args.topic}.x",
                load.numbered(number),
                timeout=1,
                headers={"Nats-Msg-Id": str(number)},
            )
        except Exception:
            acked.errors += 1
            await asyncio.sleep(0.01)
            continue
        acked.take(number)
        number += 1
        due = max(due + load.PERIOD, time.monotonic() - load.PERIOD)
        await asyncio.sleep(max(0.0, due - time.monotonic()))
    return acked.result()


async def answered(request: Callable[[], Awaitable[Any]]) -> Any:
    """Returns a request's answer. A cluster that has lost a server may take a while to give it."""
    until = time.monotonic() + 60
    while True:
        try:
            return await request()
        except nats.errors.TimeoutError:
            if time.monotonic() > until:
                raise


async def failover_read(args: LoadArgs) -> dict[str, Any]:
    """What of it is there."""
    link = await connect(args)
    js, found, over = link.jetstream(timeout=5), load.FailoverChecker(args), asyncio.Event()
    count = (await answered(lambda: js.stream_info(args.topic))).state.messages

    async def take(message: Any) -> None:
        found.take((message.data,))
        if len(found.found) >= count:
            over.set()

    await answered(lambda: js.subscribe(f"{args.topic}.x", ordered_consumer=True, cb=take))
    await asyncio.wait_for(over.wait(), 60)
    return found.result()


async def again(args: LoadArgs) -> dict[str, Any]:
    """An acknowledged record to a stream that is there, as soon as there is a server."""
    await asyncio.to_thread(load.wait_for_start)
    while True:
        link = await connect_to_new(args)
        try:
            await link.jetstream(timeout=5).publish(f"{args.topic}.x", b"again")
            return {"end": time.monotonic_ns()}
        except Exception:
            await asyncio.sleep(0.002)


async def first(args: LoadArgs) -> dict[str, Any]:
    """A stream and its first acknowledged record, as soon as there is a server."""
    await asyncio.to_thread(load.wait_for_start)
    link = await connect_to_new(args)
    js = link.jetstream(timeout=60)
    await js.add_stream(name=args.topic, subjects=[f"{args.topic}.>"])
    await js.publish(f"{args.topic}.x", b"first")
    return {"end": time.monotonic_ns()}


async def first_records(args: LoadArgs) -> dict[str, Any]:
    """Returns the nanoseconds until each new stream's first record is acknowledged, one stream after the other."""
    js = (await connect(args)).jetstream(timeout=30)
    await js.publish(f"{args.warm_topic}.x", b"warm")
    times = []
    for topic in load.new_topics(args):
        start = time.monotonic_ns()
        await js.publish(f"{topic}.x", b"first")
        times.append(time.monotonic_ns() - start)
    return {"times": times}


async def _ignore(_error: Exception) -> None:
    pass


async def crowd(args: LoadArgs) -> dict[str, Any]:
    """Clients that are connected and do nothing, until told to go."""
    links = [await connect(args) for _ in range(args.consumers)]
    for link in links:
        await link.jetstream().subscribe(
            f"{args.topic}.x", ordered_consumer=True, cb=_ignore, deliver_policy=DeliverPolicy.NEW
        )
    await asyncio.to_thread(load.wait_for_start)
    return {"records": len(links)}


class Admin:
    """Errands for the driver, each in the loop."""

    def __init__(self, args: LoadArgs) -> None:
        self._told = args

    async def _each(self, names: list[str], what: Any, at_once: int = 1) -> Any:
        link, slots = await connect(self._told, connect_timeout=2), asyncio.Semaphore(at_once)

        async def one(name: str) -> Any:
            async with slots:
                return await what(link, name)

        try:
            return await asyncio.gather(*map(one, names))
        finally:
            with contextlib.suppress(Exception):
                await link.close()

    def create(self, topics: list[str], replicas: int) -> bool:
        """Streams on files."""

        async def one(link: Any, name: str) -> None:
            config = {
                "name": name, "subjects": [f"{name}.>"], "storage": "file", "retention": "limits",
                "num_replicas": replicas, "allow_batched": True,
            }  # fmt: skip
            answer = await link.request(f"$JS.API.STREAM.CREATE.{name}", json.dumps(config).encode(), timeout=5)
            if "error" in json.loads(answer.data):
                raise RuntimeError(answer.data.decode())

        asyncio.run(self._each(topics, one, at_once=100))  # as many as zbroker's `create_topics` has under way
        return True

    def leaders(self, topics: list[str], replicas: int) -> list[str]:
        """Who leads each; empty where its replicas are not all current."""

        async def one(link: Any, name: str) -> str:
            found = (await link.jetstream(timeout=2).stream_info(name)).cluster
            if replicas == 1:
                return "n0"
            current = sum(peer.current for peer in found.replicas or ())
            return (found.leader or "") if current == replicas - 1 else ""

        answer: list[str] = asyncio.run(self._each(topics, one))
        return answer

    def delete(self, topics: list[str]) -> bool:
        """Gone."""
        asyncio.run(self._each(topics, lambda link, name: link.jetstream().delete_stream(name)))
        return True


def admin(args: LoadArgs) -> dict[str, Any]:
    """Errands for the driver."""
    does = Admin(args)
    return load.serve({"create": does.create, "leaders": does.leaders, "delete": does.delete})


def in_loop(action: Any) -> Any:
    """An action as the command line calls it."""
    return lambda told: asyncio.run(action(told))


if __name__ == "__main__":
    load.main(
        {
            "admin": admin,
            **{
                action.__name__: in_loop(action)
                for action in (
                    produce, consume, latency_produce, latency_consume, failover, failover_read, first, again, crowd,
                    first_records,
                )
            },
        }
    )  # fmt: skip

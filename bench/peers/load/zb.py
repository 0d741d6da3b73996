"""zbroker's own clients under load; see `bench.harness.load` for the words. The public face alone."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from bench.harness import load
from bench.harness.load import LoadArgs
from bench.peers.load import readings
from zbroker import Admin, AsyncConsumer, AsyncProducer, Consumer, Producer, ZBrokerError

POLL = 5000


def names(args: LoadArgs) -> list[str]:
    """The topics that are meant: one, or `topics` of them."""
    count = args.get("topics", 1)
    return [f"{args.topic}-{n}" for n in range(count)] if count > 1 else [args.topic]


def producer(args: LoadArgs, **options: Any) -> Producer:
    """As told, and everything else at its default."""
    if args.get("linger", -1) >= 0:
        options["linger_ms"] = args.linger
    return Producer(args.servers, compression=args.get("compression", "none"), **options)


def produce(args: LoadArgs) -> dict[str, Any]:
    """Sends for so many seconds, and waits for every acknowledgement."""
    if args.client.startswith("Async"):
        return asyncio.run(produce_async(args))
    values, topics = load.ring(args), names(args)
    with producer(args) as client:
        for topic in topics:
            warm = client.send(topic, load.warm_value(args))
        client.flush(60)
        warm.result(0)
        once = _sender(client, args, topics, values)
        laps = load.Laps(args)
        for seconds in laps:
            rounds = load.repeated(seconds, once)
            client.flush()
            laps.done(rounds * len(values))
    return laps.result


def produce_readings(args: LoadArgs) -> dict[str, Any]:
    """Sends one misfit, and then JSON readings of five fields for so many seconds."""
    reading = b'{"sensor":"oven-%d","time":%d,"celsius":%.2f,"humidity":%.1f,"ok":true}'
    values = [reading % (n % 50, 1_790_000_000_000 + n, 20 + n / 100, 40 + n % 200 / 10) for n in range(4096)]
    with producer(args) as client:
        client.send(args.topic, b'{"celsius":"n/a"}').exception(60)
        once = _sender(client, args, [args.topic], values)
        laps = load.Laps(args)
        for seconds in laps:
            rounds = load.repeated(seconds, once)
            client.flush()
            laps.done(rounds * len(values))
    return laps.result


def send_readings(args: LoadArgs) -> dict[str, Any]:
    """Sends JSON with a text key and a timestamp, as the manual does."""
    topic, errors = args.topic, []

    def delivered(_metadata: Any, error: ZBrokerError | None) -> None:
        if error is not None:
            errors.append(error)

    def send_all() -> None:
        for key, value, timestamp in readings.READINGS:
            client.send(topic, value, key=key, timestamp=timestamp)

    def send_all_with_callback() -> None:
        for key, value, timestamp in readings.READINGS:
            client.send(topic, value, key=key, timestamp=timestamp, on_delivery=delivered)

    async def send_all_async() -> None:
        for key, value, timestamp in readings.READINGS:
            await client.send(topic, value, key=key, timestamp=timestamp)

    def read_from(offset: int) -> list[tuple[bytes, bytes]]:
        if errors:
            raise errors[0]
        with Consumer(args.servers, topic, start=offset, until_end=True) as consumer:
            return [(record.key, record.value) for record in consumer]

    if args.call == "asyncio":
        client = AsyncProducer(args.servers, serializer="json")
        with asyncio.Runner() as runner:
            lap = readings.measure(
                args, lambda: runner.run(send_all_async()), lambda: runner.run(client.flush()), read_from
            )
            runner.run(client.close())
        return lap
    with Producer(args.servers, serializer="json") as client:
        once = send_all if args.call == "plain" else send_all_with_callback
        return readings.measure(args, once, client.flush, read_from)


def _sender(client: Producer, args: LoadArgs, topics: list[str], values: list[bytes]) -> Callable[[], Any]:
    """What sends the ring once."""
    if args.client == "send_many":
        assert len(topics) == 1
        return lambda: client.send_many(topics[0], values)
    send = client.send

    def once() -> None:
        topic = topics[0]
        for value in values:
            send(topic, value)

    def once_round() -> None:
        count = len(topics)
        for number, value in enumerate(values):
            send(topics[number % count], value)

    return once if len(topics) == 1 else once_round


async def produce_async(args: LoadArgs) -> dict[str, Any]:
    """The same through the asyncio face."""
    values, topic, laps = load.ring(args), args.topic, load.Laps(args)
    async with AsyncProducer(args.servers) as client:
        await client.send_and_wait(topic, load.warm_value(args))
        for seconds in laps:
            end, rounds = time.monotonic() + seconds, 0
            while not rounds or time.monotonic() < end:
                if args.client == "AsyncProducer.send_many":
                    await client.send_many(topic, values)
                else:
                    for value in values:
                        await client.send(topic, value)
                rounds += 1
            await client.flush()
            laps.done(rounds * len(values))
    return laps.result


def transact(args: LoadArgs) -> dict[str, Any]:
    """Commits transactions of so many records, one after the other."""
    values, laps = itertools.cycle(load.ring(args)), load.Laps(args)
    with producer(args, transactional_id=args.topic) as client:

        def once() -> None:
            with client.transaction() as transaction:
                for value in itertools.islice(values, args.records):
                    transaction.send(args.topic, value)

        for seconds in laps:
            laps.done(load.repeated(seconds, once) * args.records)
    return laps.result


def pieces_of(records: Sequence[Any]) -> Iterator[tuple[Any, list[bytes]]]:
    """Records of one poll, by partition."""
    first, last = records[0], records[-1]
    if first.partition == last.partition and first.topic == last.topic:
        yield (first.topic, first.partition), [record.value for record in records]
        return
    lanes: dict[tuple[str, int], list[bytes]] = {}
    for record in records:
        lanes.setdefault((record.topic, record.partition), []).append(record.value)
    yield from lanes.items()


def light_pieces(records: Sequence[Any]) -> Iterator[tuple[Any, Sequence[bytes]]]:
    """The same for `EdgeChecker`, which looks at the first and the last."""
    yield None, _Values(records)


class _Values(Sequence[bytes]):
    """The records' values, taken only where somebody looks."""

    def __init__(self, records: Sequence[Any]) -> None:
        self._records = records

    def __len__(self) -> int:
        return len(self._records)

    def __getitem__(self, at: Any) -> Any:
        return self._records[at].value


def consume(args: LoadArgs) -> dict[str, Any]:
    """Reads what is stored."""
    if args.client == "AsyncConsumer":
        return asyncio.run(consume_async(args))
    split = pieces_of if args.get("check", "ends") == "all" else light_pieces

    def pieces() -> Iterator[tuple[Any, Sequence[bytes]]]:
        with Consumer(args.servers, *names(args), start=args.get("offset", "earliest")) as client:
            while records := client.poll(20, POLL):
                yield from split(records)

    return load.stored(args, pieces)


async def consume_async(args: LoadArgs) -> dict[str, Any]:
    """Reads what is stored through the asyncio face."""
    seen, counts = load.checker(args), load.counts_of(args)
    load.wait_for_start()
    span = load.ReadTimer()
    async with AsyncConsumer(args.servers, args.topic, start="earliest") as client:
        while seen.records < sum(counts):
            records = await client.poll(20, POLL)
            for lane, values in light_pieces(records):
                seen.take(lane, values)
            span.take(seen.records + seen.warm)
    seen.finish(counts)
    return span.result()


def live(args: LoadArgs) -> dict[str, Any]:
    """Reads what is sent meanwhile."""

    def read(up: Callable[[], Any]) -> Iterable[tuple[Any, Sequence[bytes]]]:
        with Consumer(args.servers, args.topic, start="latest") as client:
            client.poll(0.5)
            up()
            while True:
                records = client.poll(0.5, POLL)
                yield None, _Values(records)

    return load.LiveReaders(args).run(read)


def latency_produce(args: LoadArgs) -> dict[str, Any]:
    """Sends at a pace."""
    with producer(args) as client:
        client.send(args.topic, load.warm_value(args)).result(10)
        load.wait_for_start()
        count = load.paced(args, lambda value: client.send(args.topic, value), time.sleep)
        client.flush()
    return {"records": count}


def latency_consume(args: LoadArgs) -> dict[str, Any]:
    """How late each record is here."""
    found = load.Latencies(args)
    with Consumer(args.servers, args.topic, start="latest") as client:
        client.poll(0.5)
        load.wait_for_start()
        while not found.take([record.value for record in client.poll(20)]):
            pass
    return found.result()


def failover(args: LoadArgs) -> dict[str, Any]:
    """A record every 2 ms, whatever becomes of the leader."""
    acked = load.AcknowledgementTimes()

    def done(number: int, error: ZBrokerError | None) -> None:
        if error is None:
            acked.take(number)
        else:
            acked.errors += 1

    with producer(args) as client:
        number, due = 0, time.monotonic()
        while not acked.over():
            client.send(
                args.topic, load.numbered(number),
                on_delivery=lambda _metadata, error, number=number: done(number, error),
            )  # fmt: skip
            number += 1
            due += load.PERIOD
            time.sleep(max(0.0, due - time.monotonic()))
        client.flush(30)
    return acked.result()


def failover_read(args: LoadArgs) -> dict[str, Any]:
    """What of it is there."""
    found = load.FailoverChecker(args)
    with Consumer(args.servers, args.topic, start="earliest", until_end=True) as client:
        found.take(record.value for record in client)
    return found.result()


def first(args: LoadArgs) -> dict[str, Any]:
    """A topic and its first acknowledged record, as soon as there is a node."""
    load.wait_for_start()
    with Admin(args.servers, timeout=30) as admin:
        admin.create_topic(args.topic)
    with Producer(args.servers, linger_ms=0) as client:
        client.send(args.topic, b"first").result(30)
    return {"end": time.monotonic_ns()}


def first_records(args: LoadArgs) -> dict[str, Any]:
    """Returns the nanoseconds until each new topic's first record is acknowledged, one topic after the other."""
    times = []
    with Producer(args.servers, linger_ms=0) as client:
        client.send(args.warm_topic, b"warm").result(30)
        for topic in load.new_topics(args):
            start = time.monotonic_ns()
            client.send(topic, b"first").result(30)
            times.append(time.monotonic_ns() - start)
    return {"times": times}


def again(args: LoadArgs) -> dict[str, Any]:
    """An acknowledged record to a topic that is there, as soon as there is a node."""
    load.wait_for_start()
    with Producer(args.servers, linger_ms=0) as client:
        client.send(args.topic, b"again").result(120)
        return {"end": time.monotonic_ns()}


def crowd(args: LoadArgs) -> dict[str, Any]:
    """Clients that are connected and do nothing, until told to go."""
    with contextlib.ExitStack() as stack:
        for _ in range(args.consumers):
            client = stack.enter_context(Consumer(args.servers, args.topic, start="latest"))
            client.poll(0)
        for _ in range(3):
            client.poll(0.5)
        load.wait_for_start()
    return {"records": 0}


if __name__ == "__main__":
    load.main(
        {
            "produce": produce, "produce_async": produce, "consume": consume, "consume_async": consume,
            "live": live, "latency_produce": latency_produce, "latency_consume": latency_consume,
            "failover": failover, "failover_read": failover_read, "first": first, "again": again,
            "first_records": first_records, "crowd": crowd, "transact": transact, "produce_readings": produce_readings,
            "send_readings": send_readings,
        }
    )  # fmt: skip

"""confluent-kafka under load; see `bench.harness.load` for the words.

Its producer has the batches and the linger of the Java client's. Its consumer is tuned where the default would wait a
second between fetches, which is how its users get throughput out of it.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import msgspec
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from confluent_kafka.aio import AIOProducer

from bench.harness import load
from bench.harness.load import LoadArgs
from bench.peers.load import readings

TUNED = {"fetch.queue.backoff.ms": 5, "queued.min.messages": 1_000_000, "fetch.wait.max.ms": 100}
QUIET = {"log_level": 0}
QUEUED_MAX = 400_000
"""With so many records in the producer's queue, there is still room for all readings."""


def producer_settings(args: LoadArgs) -> dict[str, Any]:
    """Returns the settings of every producer that is measured for its rate."""
    return {
        "bootstrap.servers": args.servers, "acks": "all", "linger.ms": args.get("linger", 5),
        "batch.size": args.get("batch", 262144), "message.max.bytes": 4 << 20, "enable.idempotence": True,
        "compression.type": args.get("compression", "none"),
        "queue.buffering.max.messages": 500_000, "queue.buffering.max.kbytes": 65536,
    }  # fmt: skip


class Sender:
    """A producer whose failures are counted."""

    def __init__(self, args: LoadArgs, **options: Any) -> None:
        self.failed = 0
        self.client = Producer(producer_settings(args) | options)

    def done(self, error: Any, _message: Any) -> None:
        """A record's outcome."""
        if error is not None:
            self.failed += 1

    def send(self, topic: str, value: bytes) -> None:
        """Sends as soon as there is room."""
        while True:
            try:
                self.client.produce(topic, value, on_delivery=self.done)
                return
            except BufferError:
                self.client.poll(0.01)

    def flush(self) -> None:
        """Every record has arrived."""
        left = self.client.flush(60)
        if left or self.failed:
            raise RuntimeError(f"{self.failed} records failed, {left} are still under way")


def names(args: LoadArgs) -> list[str]:
    """The topics that are meant."""
    count = args.get("topics", 1)
    return [f"{args.topic}-{n}" for n in range(count)] if count > 1 else [args.topic]


def produce(args: LoadArgs) -> dict[str, Any]:
    """Sends for so many seconds, and waits for every acknowledgement."""
    values, sender, topics = load.ring(args), Sender(args), names(args)
    for topic in topics:
        sender.send(topic, load.warm_value(args))
    sender.flush()
    send, poll, topic = sender.send, sender.client.poll, topics[0]

    def once() -> None:
        for number, value in enumerate(values):
            send(topic, value)
            if not number & 1023:
                poll(0)

    laps = load.Laps(args)
    for seconds in laps:
        rounds = load.repeated(seconds, once)
        sender.flush()
        laps.done(rounds * len(values))
    return laps.result


def send_readings(args: LoadArgs) -> dict[str, Any]:
    """Sends JSON with a text key and a timestamp. Without a callback, only failures get a delivery report."""
    if args.call == "asyncio":
        return _send_readings_async(args)
    sender = Sender(args, **{"delivery.report.only.error": args.call == "plain"})
    client, delivered, topic, encode = sender.client, sender.done, args.topic, msgspec.json.Encoder().encode

    def send_all() -> None:
        if args.call == "plain":
            for key, value, timestamp in readings.READINGS:
                client.produce(topic, encode(value), key=key, timestamp=timestamp)
        else:
            for key, value, timestamp in readings.READINGS:
                client.produce(topic, encode(value), key=key, timestamp=timestamp, on_delivery=delivered)
        client.poll(0)
        while len(client) > QUEUED_MAX:
            client.poll(0.001)

    return readings.measure(args, send_all, sender.flush, partial(_read_from, args))


def _send_readings_async(args: LoadArgs) -> dict[str, Any]:
    """Sends through `AIOProducer`, whose deliveries can be awaited like zbroker's. It takes no timestamps."""
    topic, encode = args.topic, msgspec.json.Encoder().encode

    async def connect() -> AIOProducer:
        return AIOProducer(producer_settings(args))

    async def send_all() -> None:
        for key, value, _ in readings.READINGS:
            await client.produce(topic, encode(value), key=key)
        while len(client) > QUEUED_MAX:
            await client.poll(0.001)

    with asyncio.Runner() as runner:
        client = runner.run(connect())
        lap = readings.measure(
            args, lambda: runner.run(send_all()), lambda: runner.run(client.flush()), partial(_read_from, args)
        )
        runner.run(client.close())
    return lap


def _read_from(args: LoadArgs, offset: int) -> list[tuple[bytes, bytes]]:
    """Returns the keys and the values from an offset to the topic's end."""
    client = consumer(args, **QUIET)
    place = TopicPartition(args.topic, 0, offset)
    client.assign([place])
    _, end = client.get_watermark_offsets(place, timeout=20)
    return [(message.key(), message.value()) for message in client.consume(end - offset, timeout=20)]


def transact(args: LoadArgs) -> dict[str, Any]:
    """Commits transactions of so many records, one after the other."""
    values, laps = itertools.cycle(load.ring(args)), load.Laps(args)
    sender = Sender(args, **{"transactional.id": args.topic, "retry.backoff.ms": 1})
    sender.client.init_transactions()

    def once() -> None:
        sender.client.begin_transaction()
        for value in itertools.islice(values, args.records):
            sender.send(args.topic, value)
        sender.client.commit_transaction()

    for seconds in laps:
        laps.done(load.repeated(seconds, once) * args.records)
    return laps.result


def consumer(args: LoadArgs, **options: Any) -> Consumer:
    """Reads from the beginning, without a group's work."""
    return Consumer(
        {
            "bootstrap.servers": args.servers, "group.id": "bench", "auto.offset.reset": "earliest",
            "enable.auto.commit": False, **TUNED, **options,
        }
    )  # fmt: skip


def places(client: Consumer, topics: Iterable[str]) -> list[TopicPartition]:
    """Every partition of the topics."""
    found = client.list_topics(timeout=10).topics
    return [TopicPartition(topic, part) for topic in topics for part in found[topic].partitions]


def pieces_of(messages: Sequence[Any], whole: bool) -> Iterator[tuple[Any, Sequence[bytes]]]:
    """Messages of one call, by partition where all of them are looked at."""
    for message in (messages[0], messages[-1]):
        if message.error():
            raise RuntimeError(str(message.error()))
    if not whole:
        yield None, _Values(messages)
        return
    lanes: dict[Any, list[bytes]] = {}
    for message in messages:
        lanes.setdefault((message.topic(), message.partition()), []).append(message.value())
    yield from lanes.items()


class _Values(Sequence[bytes]):
    """The messages' values, taken only where somebody looks."""

    def __init__(self, messages: Sequence[Any]) -> None:
        self._messages = messages

    def __len__(self) -> int:
        return len(self._messages)

    def __getitem__(self, at: Any) -> Any:
        return self._messages[at].value()


def consume(args: LoadArgs) -> dict[str, Any]:
    """Reads what is stored."""
    whole = args.get("check", "ends") == "all"

    def pieces() -> Iterator[tuple[Any, Sequence[bytes]]]:
        client = consumer(args)
        client.assign([TopicPartition(p.topic, p.partition, 0) for p in places(client, names(args))])
        quiet = time.monotonic()
        while time.monotonic() - quiet < 20:
            # It waits so long for all of them: with more, the last records would take a second.
            if messages := client.consume(10_000, timeout=0.05):
                quiet = time.monotonic()
                yield from pieces_of(messages, whole)

    return load.stored(args, pieces)


def live(args: LoadArgs) -> dict[str, Any]:
    """Reads what is sent meanwhile."""

    def read(up: Callable[[], Any]) -> Iterable[tuple[Any, Sequence[bytes]]]:
        client = consumer(args)
        found = places(client, [args.topic])
        client.assign([TopicPartition(p.topic, p.partition, client.get_watermark_offsets(p)[1]) for p in found])
        client.poll(0.5)
        up()
        while True:
            messages = client.consume(10_000, timeout=0.05)
            yield from pieces_of(messages, False) if messages else [(None, ())]

    return load.LiveReaders(args).run(read)


def latency_produce(args: LoadArgs) -> dict[str, Any]:
    """Sends at a pace."""
    sender = Sender(args)
    sender.send(args.topic, load.warm_value(args))
    sender.flush()
    load.wait_for_start()

    def send(value: bytes) -> None:
        sender.send(args.topic, value)
        sender.client.poll(0)

    count = load.paced(args, send, time.sleep)
    sender.flush()
    return {"records": count}


def latency_consume(args: LoadArgs) -> dict[str, Any]:
    """How late each record is here."""
    found, client = load.Latencies(args), consumer(args)
    client.assign(
        [TopicPartition(p.topic, p.partition, client.get_watermark_offsets(p)[1]) for p in places(client, [args.topic])]
    )
    client.poll(0.5)
    load.wait_for_start()
    while True:
        message = client.poll(1)
        if message is not None and not message.error() and found.take((message.value(),)):
            return found.result()


def failover(args: LoadArgs) -> dict[str, Any]:
    """A record every 2 ms, whatever becomes of the leader; the client's settings are its defaults."""
    acked = load.AcknowledgementTimes()
    client = Producer({"bootstrap.servers": args.servers, "acks": "all", **QUIET})

    def done(error: Any, message: Any) -> None:
        if error is None:
            acked.take(int(message.key()))
        else:
            acked.errors += 1

    number, due = 0, time.monotonic()
    while not acked.over():
        client.produce(args.topic, load.numbered(number), key=str(number), on_delivery=done)
        number += 1
        due += load.PERIOD
        client.poll(max(0.0, due - time.monotonic()))
        while (left := due - time.monotonic()) > 0:
            client.poll(left)
    client.flush(30)
    return acked.result()


def failover_read(args: LoadArgs) -> dict[str, Any]:
    """What of it is there."""
    found, client = load.FailoverChecker(args), consumer(args, **QUIET)
    client.assign([TopicPartition(args.topic, 0, 0)])
    end = client.get_watermark_offsets(TopicPartition(args.topic, 0), timeout=20)[1]
    deadline = time.monotonic() + 30
    while len(found.found) < end and time.monotonic() < deadline:
        found.take(m.value() for m in client.consume(10_000, timeout=0.2) if not m.error())
    return found.result()


def first(args: LoadArgs) -> dict[str, Any]:
    """The first acknowledged record, of a topic that it makes, as soon as there is a server."""
    load.wait_for_start()
    client = Producer(
        {
            "bootstrap.servers": args.servers,
            "reconnect.backoff.max.ms": 100,
            "linger.ms": 0,
            **QUIET,
        }
    )
    end: list[int] = []
    client.produce(
        args.topic, b"first",
        on_delivery=lambda error, _message: end.append(time.monotonic_ns()) if error is None else None,
    )  # fmt: skip
    while not end:
        client.poll(0.1)
    return {"end": end[0]}


def first_records(args: LoadArgs) -> dict[str, Any]:
    """Returns the nanoseconds until each new topic's first record is acknowledged, one topic after the other."""
    sender = Sender(args, **{"linger.ms": 0}, **QUIET)
    sender.send(args.warm_topic, b"warm")
    sender.flush()
    times = []
    for topic in load.new_topics(args):
        start = time.monotonic_ns()
        sender.client.list_topics(topic, timeout=30)  # by itself, the library may look the topic up a second later
        sender.send(topic, b"first")
        sender.flush()
        times.append(time.monotonic_ns() - start)
    return {"times": times}


def crowd(args: LoadArgs) -> dict[str, Any]:
    """Clients that are connected and do nothing, until told to go."""
    clients = []
    for _ in range(args.consumers):
        client = consumer(args, **QUIET)
        client.assign([TopicPartition(args.topic, 0)])
        clients.append(client)
    for client in clients:
        client.poll(0.02)
    load.wait_for_start()
    return {"records": 0}


def admin(args: LoadArgs) -> dict[str, Any]:
    """Errands for the driver."""
    client = AdminClient({"bootstrap.servers": args.servers, "reconnect.backoff.max.ms": 200, **QUIET})

    def brokers() -> int:
        return len(client.list_topics(timeout=1).brokers)

    def create(topics: list[str], partitions: int, replicas: int, config: dict[str, str]) -> bool:
        wanted = [NewTopic(t, partitions, replicas, config=config) for t in topics]
        for future in client.create_topics(wanted).values():
            future.result()
        return True

    def leaders(topics: list[str], replicas: int) -> list[int]:
        """Who leads the first partition of each, -1 where not all replicas are in sync."""
        found = client.list_topics(timeout=10).topics
        return [
            min(part.leader if len(part.isrs) == replicas else -1 for part in found[topic].partitions.values())
            if topic in found and found[topic].partitions
            else -1
            for topic in topics
        ]

    def delete(topics: list[str]) -> bool:
        for future in client.delete_topics(topics).values():
            future.result()
        return True

    return load.serve({"brokers": brokers, "create": create, "leaders": leaders, "delete": delete})


if __name__ == "__main__":
    load.main(
        {
            "produce": produce, "consume": consume, "live": live, "latency_produce": latency_produce,
            "latency_consume": latency_consume, "failover": failover, "failover_read": failover_read,
            "first": first, "again": first, "crowd": crowd, "transact": transact,
            "first_records": first_records, "admin": admin, "send_readings": send_readings,
        }
    )  # fmt: skip

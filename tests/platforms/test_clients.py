"""The Python clients against a real node, with threads and with asyncio."""

from __future__ import annotations

import asyncio
import random
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.patience import PATIENCE

from zbroker import (
    Admin,
    AsyncAdmin,
    AsyncConsumer,
    AsyncProducer,
    AsyncQueueWorker,
    Consumer,
    KeyValueTable,
    Producer,
    QueueWorker,
)
from zbroker.testing.nodes import NodeProcess

pytestmark = pytest.mark.platforms

YEAR_2040_MS = 2_208_988_800_000
"""Beyond the seconds that 32 bits can count."""


@pytest.fixture
def servers(shared_node: NodeProcess) -> str:
    return shared_node.servers


def create(servers: str, topic: str, **settings: object) -> None:
    with Admin(servers, PATIENCE) as admin:
        admin.create_topic(topic, **settings)


def read(servers: str, topic: str, **options: object) -> list:
    with Consumer(servers, topic, start="earliest", until_end=True, **options) as consumer:
        return list(consumer)


@pytest.mark.parametrize("compression", ["none", "lz4", "zstd"])
def test_records_come_back_as_they_were_sent(servers: str, compression: str) -> None:
    topic = f"sent.{compression}"
    create(servers, topic, partitions=1)
    values = [b"", b"\r\n\x1a\0", random.Random(1).randbytes(300_000), *(b"%d" % number for number in range(500))]
    with Producer(servers, compression=compression) as producer:
        producer.send(topic, b"first", key="Größe", headers={"hall": b"2"})
        producer.send_many(topic, values)
    first, *others = read(servers, topic)
    assert (first.key, first.value, dict(first.headers)) == ("Größe".encode(), b"first", {"hall": b"2"})
    assert [record.value for record in others] == values


def test_a_key_has_the_same_partition_on_every_platform(servers: str) -> None:
    """The partition is the key's CRC-32, modulo the number of partitions."""
    create(servers, "keyed", partitions=7)
    with Producer(servers) as producer:
        deliveries = [producer.send("keyed", b"", key=key) for key in ("a", "oven-1", "store-7", "温度", "x" * 33)]
    assert [delivery.result(PATIENCE).partition for delivery in deliveries] == [4, 2, 6, 0, 4]


def test_a_time_after_2038(servers: str) -> None:
    create(servers, "future")
    with Producer(servers) as producer:
        producer.send("future", b"late", timestamp=YEAR_2040_MS).result(PATIENCE)
    assert [record.timestamp for record in read(servers, "future")] == [YEAR_2040_MS]


def test_threads_share_a_producer_and_a_group_continues_where_it_was(servers: str) -> None:
    create(servers, "threads", partitions=3)
    with Producer(servers, serializer="msgpack") as producer, ThreadPoolExecutor(4) as pool:
        for numbers in (range(100), range(100, 120)):
            list(pool.map(lambda number: producer.send("threads", number).result(PATIENCE), numbers))
            records = read(servers, "threads", group="threads", deserializer="msgpack")
            assert sorted(record.value for record in records) == list(numbers)


def test_only_a_committed_transaction_is_read(servers: str) -> None:
    create(servers, "credits")

    def abort(producer: Producer) -> None:
        with producer.transaction() as transaction:
            transaction.send("credits", b"aborted").result(PATIENCE)
            raise LookupError

    with Producer(servers, transactional_id="credits") as producer:
        with pytest.raises(LookupError):
            abort(producer)
        with producer.transaction() as transaction:
            transaction.send("credits", b"committed")
    assert [record.value for record in read(servers, "credits")] == [b"committed"]


def test_a_table(servers: str) -> None:
    create(servers, "bakery", partitions=1, cleanup="compact")
    with KeyValueTable(servers, "bakery") as table:
        table.create("loaves", "1")
        table.put("loaves", "2", expected=table.get("loaves").offset)
        assert table.get("loaves").value == b"2"


def test_a_queue_worker_retries_a_job(servers: str) -> None:
    create(servers, "jobs")
    with Producer(servers) as producer:
        producer.send("jobs", b"cat.jpg")
    attempts = []

    def fail_once(job) -> None:
        attempts.append(job.attempt)
        if job.attempt == 1:
            raise ValueError("not yet")

    with QueueWorker(servers, "jobs", queue="jobs", settings={"backoff": "10ms"}) as worker:
        worker.run(fail_once, until_empty=True)
    assert attempts == [1, 2]


def test_the_asyncio_clients_on_the_default_event_loop(servers: str) -> None:
    """On Windows that loop is the proactor, which cannot watch a socket."""
    sent = [b"%d" % number for number in range(50)]
    jobs = []

    async def handle(job) -> None:
        jobs.append(job.value)

    async def main() -> list[bytes]:
        async with AsyncAdmin(servers, PATIENCE) as admin:
            await admin.create_topic("awaited", partitions=1)
        async with AsyncProducer(servers) as producer:
            await asyncio.gather(*[await producer.send("awaited", value) for value in sent])
        async with AsyncQueueWorker(servers, "awaited", queue="awaited") as worker:
            await worker.run(handle, until_empty=True)
        async with AsyncConsumer(servers, "awaited", group="awaiting", start="earliest", until_end=True) as consumer:
            return [record.value async for record in consumer]

    assert asyncio.run(main()) == sent
    assert sorted(jobs) == sorted(sent)


def test_the_node_serves_its_metrics(shared_node: NodeProcess) -> None:
    with urllib.request.urlopen(f"http://127.0.0.1:{shared_node.http_port}/metrics", timeout=PATIENCE) as response:
        assert b"\nzbroker_" in response.read()

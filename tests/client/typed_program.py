"""A user's program for type checkers. `mypy` checks it with the package, and `test_value_types` imports it."""

from dataclasses import dataclass
from typing import Any, assert_type

from zbroker import AsyncConsumer, AsyncQueueWorker, Consumer, Job, QueueWorker, Record


@dataclass
class Ride:
    """Takes its fields as arguments, like a pydantic model."""

    zone: int
    fare: float


def parse(data: bytes) -> Ride:
    return Ride(int(data), 0.0)


def bill(job: Job[Ride]) -> float:
    return job.value.fare


def consume() -> None:
    with Consumer(None, "rides", deserializer=Ride) as consumer:
        assert_type(consumer.poll(), list[Record[Ride]])
        for record in consumer:
            assert_type(record.value, Ride)
        use_bare_annotations(consumer, consumer.poll())
    assert_type(Consumer(deserializer=parse).poll()[0].value, Ride)
    assert_type(Consumer(deserializer="json").poll()[0].value, Any)
    assert_type(Consumer(key_deserializer=parse).poll()[0].value, Any)
    with_tombstones = Consumer[Ride | None](deserializer=Ride)
    assert_type(with_tombstones.poll()[0].value, Ride | None)


def work() -> None:
    with QueueWorker(queue="bills", deserializer=Ride) as worker:
        assert_type(worker.take()[0].value, Ride)
        worker.run(bill)
        worker.run(handle_bare_job)
        worker.run(lambda job: assert_type(job.value, Ride))


async def consume_and_work() -> None:
    async with AsyncConsumer(None, "rides", deserializer=Ride) as consumer:
        assert_type(await consumer.poll(), list[Record[Ride]])
        async for record in consumer:
            assert_type(record.value, Ride)
    async with AsyncQueueWorker(queue="bills", deserializer=parse) as worker:
        assert_type(await worker.take(), list[Job[Ride]])
        await worker.run(bill)


def use_bare_annotations(consumer: Consumer, records: list[Record], **options: Any) -> None:
    assert_type(consumer.poll()[0].value, Any)
    assert_type(records[0].value, Any)
    unannotated = Consumer(None, "rides", **options)
    records += unannotated.poll()
    assert_type(OwnConsumer(deserializer=Ride).poll()[0].value, Any)


def handle_bare_job(job: Job) -> None:
    assert_type(job.value, Any)


class OwnConsumer(Consumer):
    def poll(self, timeout: float | None = 1.0, max_records: int = 10) -> list[Record]:
        return super().poll(timeout, max_records)

    def __enter__(self) -> Consumer:
        return self


class OwnRecord(Record, frozen=True):
    source: str = ""


class RideConsumer(AsyncConsumer[Ride]):
    last: Record[Ride] | None = None

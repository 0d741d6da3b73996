"""What a record costs the client, without a network: nanoseconds on one core, the best of several runs.

    python -m bench.client_costs [--size 100] [--runs 7]

`send` and `send_many` fill real batches of the producer's buffer, which are thrown away when sealed; `encode` turns
such batches into bytes; `poll` and `iterate` hand out the records of batches that wait in a consumer's buffer.
"""

from __future__ import annotations

import argparse
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from bench import interpreter
from zbroker.client.consumer.consumer import Consumer
from zbroker.client.consumer.fetch_merger import BatchSlice
from zbroker.client.consumer.prefetch_buffer import CompletedFetch
from zbroker.client.producer.accumulator import Accumulator
from zbroker.client.producer.producer import Producer
from zbroker.client.producer.sender import MAX_IN_FLIGHT
from zbroker.client.records import TopicPartition
from zbroker.protocol.batch import encode_batch, finish_batch, read_header, stamp
from zbroker.protocol.column_encoder import encode_columns

RECORDS = 20_000


def a_producer() -> tuple[Producer, Accumulator]:
    """A producer whose thread never starts, and its buffer; the topic's partitions are known."""
    producer = Producer()
    producer._connection.start = lambda: None  # type: ignore[method-assign]
    accumulator = producer._accumulator
    accumulator.free_bytes = 1 << 60
    with accumulator.lock:
        accumulator.batches_of("t")
    accumulator.set_partitions("t", 4, 4 << 20)
    return producer, accumulator


def best(runs: int, records: int, work: Callable[[], Any], reset: Callable[[], Any]) -> float:
    """Nanoseconds a record."""
    took = []
    for _ in range(runs):
        reset()
        start = time.perf_counter()
        work()
        took.append(time.perf_counter() - start)
    return min(took) / records * 1e9


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--size", type=int, default=100, help="bytes of a value")
    parser.add_argument("--runs", type=int, default=7)
    args = parser.parse_args()
    producer, accumulator = a_producer()
    value = bytes(args.size)
    values = [value] * RECORDS
    lengths = [value[n % 8 :] for n in range(RECORDS)]
    keys = [b"key-%d" % (n % 1000) for n in range(RECORDS)]

    def show(name: str, work: Callable[[], Any]) -> None:
        took = best(args.runs, RECORDS, work, forget)
        print(f"{name:24} {took:8.0f} ns a record", flush=True)

    def forget() -> None:
        accumulator.sealed.clear()
        accumulator.incomplete.clear()

    def send() -> None:
        one = producer.send
        for _ in range(RECORDS):
            one("t", value)

    def send_several_lengths() -> None:
        one = producer.send
        for various in lengths:
            one("t", various)

    def send_keyed() -> None:
        one = producer.send
        for key in keys:
            one("t", value, key=key)

    show("send", send)
    show("send, several lengths", send_several_lengths)
    show("send, with a key", send_keyed)
    show("send_many", lambda: producer.send_many("t", values))
    show("send_many, with keys", lambda: producer.send_many("t", values, keys))

    def encode(**columns: Any) -> Callable[[], Any]:
        runs = [(200 * delta, delta) for delta in range(5)]
        column = {"values": [value] * 1000, "keys": None, "headers": None, **columns}
        return lambda: deque(
            (
                finish_batch(
                    encode_columns(**column, runs=runs, size_hint=1000 * (args.size + 16)),
                    1000, base_timestamp=0, max_timestamp=4,
                )
                for _ in range(RECORDS // 1000)
            ),
            MAX_IN_FLIGHT,
        )  # fmt: skip

    show("encode", encode(same_length=True))
    show("encode, several lengths", encode(values=[value[n % 8 :] for n in range(1000)]))
    show("encode, with keys", encode(keys=keys[:1000]))

    rows = [(n % 5, None, value, ()) for n in range(1000)]
    batch = encode_batch(rows, base_timestamp=0, max_timestamp=4)
    stamp(batch, base_offset=0, append_time=0, run_time=0, leader_epoch=0)
    header, content = read_header(batch), bytes(batch)

    def consume(records: Callable[[Consumer], Any]) -> Callable[[], None]:
        def work() -> None:
            consumer = Consumer("localhost:5550", "t", until_end=True)
            consumer._connection.start = lambda: None  # type: ignore[method-assign]
            consumer._fetcher.ended = True
            place = TopicPartition("t", 0)
            partition = consumer._subscription.get(place)
            assert partition is not None
            for _ in range(RECORDS // 1000):
                piece = BatchSlice(content, 0, header, 0)
                consumer._fetcher.ready.append(CompletedFetch(place, partition.fetch_position, 1000, piece))
            records(consumer)

        return work

    def poll_all(consumer: Consumer) -> None:
        while consumer.poll(0):
            pass

    show("poll", consume(poll_all))
    show("iterate", consume(lambda consumer: deque(consumer, 0)))


if __name__ == "__main__":
    interpreter.switch()
    main()

"""The usual jobs with confluent-kafka, at Kafka or at zbroker's gateway.

The producer has its defaults. The consumer is tuned, because by default it pauses for a second when its queue is full.
"""

from __future__ import annotations

import time
from typing import Any

from confluent_kafka import Producer, TopicPartition
from msgspec.json import decode, encode

from bench.harness import load
from bench.harness.load import LoadArgs
from bench.peers.load.confluent import consumer, latency_consume
from bench.usual import workload

QUEUED_MAX = 100_000 - workload.CHUNK
"""With more records in the producer's default queue, the next chunk would not fit."""


def latency_produce(args: LoadArgs) -> dict[str, Any]:
    """Sends at a pace. Only the server's warm-up sets `linger`."""
    settings = {"linger.ms": args.linger} if hasattr(args, "linger") else {}
    producer = Producer({"bootstrap.servers": args.servers, **settings})
    producer.produce(args.topic, load.warm_value(args))
    producer.flush()
    load.wait_for_start()
    count = load.paced(args, lambda value: producer.produce(args.topic, value), time.sleep)
    producer.flush()
    return {"records": count}


def write(args: LoadArgs) -> dict[str, Any]:
    """Sends readings."""
    settings = {"batch.num.messages": 1} if args.call == "single" else {}
    producer, topic, call = Producer({"bootstrap.servers": args.servers, **settings}), args.topic, args.call
    producer.list_topics(topic, timeout=30)  # by itself, the library may look the topic up a second later

    def send(readings: workload.Readings) -> None:
        for reading in readings:
            if call == "headers":
                producer.produce(topic, encode(reading), reading["sensor"], headers=workload.HEADERS)
            elif call == "partition":
                producer.produce(topic, encode(reading), reading["sensor"], partition=0)
            else:
                producer.produce(topic, encode(reading), reading["sensor"])
        producer.poll(0)
        while len(producer) > QUEUED_MAX:
            producer.poll(0.001)

    return workload.timed_write(args, send, producer.flush)


def read(args: LoadArgs) -> dict[str, Any]:
    """Polls for one record after the other."""
    client = consumer(args, **{"bootstrap.servers": args.get("gateway", args.servers)})
    client.list_topics(args.topic, timeout=30)

    def numbers() -> list[int]:
        client.assign([TopicPartition(args.topic, 0, 0)])
        return [decode(client.poll(30).value())["n"] for _ in range(args.count)]

    return workload.timed_read(args, numbers)


if __name__ == "__main__":
    load.main({action.__name__: action for action in (latency_produce, latency_consume, write, read)})

"""Writes a stream app's input and reads its results, on zbroker or on Kafka. It runs on that client's Python."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

from bench.harness import load
from bench.streams.workload import Workload


class ZBrokerTopics:
    """Topics on zbroker."""

    def __init__(self, servers: str, linger_ms: int) -> None:
        import zbroker

        self._consumer = lambda topic, **options: zbroker.Consumer(servers, topic, start="earliest", **options)
        self._admin = zbroker.Admin(servers)
        self.producer = zbroker.Producer(servers, linger_ms=linger_ms)

    def send(self, topic: str, key: bytes, value: bytes, timestamp: int) -> None:
        self.producer.send(topic, value, key, timestamp=timestamp)

    def written(self, topic: str) -> int:
        return sum(self._admin.offsets(topic).values())

    def read(self, topic: str, until_end: bool) -> Iterator[tuple[bytes, bytes]]:
        with self._consumer(topic, until_end=until_end) as consumer:
            yield from ((record.key, record.value) for record in consumer)


class KafkaTopics:
    """Topics on Kafka, with one partition each. `written` counts open transactions too, and `read` waits for them."""

    def __init__(self, servers: str, linger_ms: int) -> None:
        import confluent_kafka as kafka

        common = {"bootstrap.servers": servers, "log_level": 0, "socket.nagle.disable": True}
        self._consumer = lambda options: kafka.Consumer({**common, "group.id": "bench", **options})
        self._start = lambda topic: kafka.TopicPartition(topic, 0, 0)
        self._watcher = self._consumer({"isolation.level": "read_uncommitted"})
        self.producer = kafka.Producer({**common, "linger.ms": linger_ms, "enable.idempotence": True})

    def send(self, topic: str, key: bytes, value: bytes, timestamp: int) -> None:
        if len(self.producer) > 50_000:
            self.producer.flush()
        self.producer.produce(topic, value, key, timestamp=timestamp)

    def written(self, topic: str) -> int:
        return self._watcher.get_watermark_offsets(self._start(topic), 10)[1]

    def read(self, topic: str, until_end: bool) -> Iterator[tuple[bytes, bytes]]:
        options = {"enable.partition.eof": until_end, "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
        consumer = self._consumer({"isolation.level": "read_committed", **options})
        consumer.assign([self._start(topic)])
        try:
            while True:
                if not (message := consumer.poll()).error():
                    yield message.key(), message.value()
                elif message.offset() >= self.written(topic):
                    return
        finally:
            consumer.close()


def admin(args: load.LoadArgs) -> dict[str, Any]:
    """Errands for `bench.streams`. `work` has the fields of a `Workload`, and `zero` is when order 0 is due."""
    topics = {"zbroker": ZBrokerTopics, "kafka": KafkaTopics}[args.broker](args.servers, args.linger_ms)

    def send(topic: str, work: list[Any], first: int, end: int, zero: float | None = None) -> None:
        """Sends orders at full speed, or one each millisecond."""
        order = Workload(*work).order
        for number in range(first, end):
            if zero is not None and (early := zero + number / 1000 - time.monotonic()) > 0:
                time.sleep(early)
            topics.send(topic, *order(number))
        topics.producer.flush()

    def latencies(topic: str, work: list[Any], first: int, zero: float) -> dict[str, float]:
        """From when each order was due until its result is here."""
        found = []
        for _, (_, value) in zip(range(Workload(*work).results), topics.read(topic, False), strict=False):
            if (number := json.loads(value)["id"]) >= first:
                found.append(int((time.monotonic() - zero - number / 1000) * 1e9))
        return load.percentiles(found)

    def check(topic: str, work: list[Any]) -> None:
        Workload(*work).check(topics.read(topic, True))

    return load.serve({"send": send, "written": topics.written, "latencies": latencies, "check": check})


if __name__ == "__main__":
    load.main({"admin": admin})

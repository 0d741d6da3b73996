"""confluent-kafka for `python -m bench lan`, with its default settings, which include `acks=all`."""

from __future__ import annotations

import threading
from collections.abc import Callable

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from bench.harness.load import LoadArgs
from bench.lan.writer import REPLICAS, Send, serve


def open_sender(args: LoadArgs) -> Send:
    """Returns the function that sends to the topic. The client's buffer of 1 GiB holds a whole import."""
    producer = Producer({"bootstrap.servers": args.servers})
    producer.list_topics(args.topic, 30)

    def run_callbacks() -> None:
        while True:
            producer.poll(1)

    def send(partition: int, value: bytes, on_outcome: Callable[[bool], None]) -> None:
        producer.produce(args.topic, value, partition=partition, on_delivery=lambda error, _: on_outcome(error is None))

    threading.Thread(target=run_callbacks, daemon=True).start()
    return send


class Administrator:
    """The requests of `bench.lan.clusters`. This client cannot move partitions, so `KafkaMove.java` does."""

    def __init__(self, args: LoadArgs) -> None:
        self._client = AdminClient({"bootstrap.servers": args.servers, "reconnect.backoff.max.ms": 500})

    def count_nodes(self) -> int:
        """Returns how many brokers are up."""
        return len(self._client.list_topics(timeout=2).brokers)

    def create(self, topic: str, partitions: int, is_pinned: bool) -> None:
        """Creates a topic whose leaders and replicas are spread evenly."""
        nodes = REPLICAS if is_pinned else self.count_nodes()
        replicas = [[1 + (number + place) % nodes for place in range(REPLICAS)] for number in range(partitions)]
        self._client.create_topics([NewTopic(topic, partitions, replica_assignment=replicas)])[topic].result()

    def describe(self, topics: list[str]) -> dict[str, tuple[list[str], list[str]]]:
        """Returns the replicas and the in-sync replicas of each partition."""
        return {
            f"{name}/{number}": ([f"n{id_}" for id_ in part.replicas], [f"n{id_}" for id_ in part.isrs])
            for name, topic in self._client.list_topics(timeout=30).topics.items()
            if name in topics
            for number, part in topic.partitions.items()
        }


if __name__ == "__main__":
    serve(open_sender, Administrator)

"""zbroker's clients for `python -m bench lan`, with their default settings."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from bench.harness.load import LoadArgs
from bench.lan.writer import REPLICAS, Send, serve
from zbroker import Admin, Consumer, Producer


def open_sender(args: LoadArgs) -> Send:
    """Returns the function that sends to the topic."""
    producer = Producer(args.servers, key="")

    def send(partition: int, value: bytes, on_outcome: Callable[[bool], None]) -> None:
        producer.send(args.topic, value, partition=partition, on_delivery=lambda _, error: on_outcome(error is None))

    return send


class Administrator:
    """The requests of `bench.lan.clusters`."""

    def __init__(self, args: LoadArgs) -> None:
        self._servers = args.servers
        self._admin = Admin(args.servers, 30, key="")

    def count_nodes(self) -> int:
        """Returns how many nodes are up."""
        return sum(node.alive for node in self._admin.cluster().nodes)

    def create(self, topic: str, partitions: int, is_pinned: bool) -> None:
        """Creates a topic, and waits until its leaders are spread evenly, as the other systems' leaders are."""
        self._admin.create_topic(topic, partitions, REPLICAS)
        if is_pinned:
            self.move(topic, partitions, 0)
        for overview in self._admin.watch():
            parts = [part for each in overview.topics if each.name == topic for part in each.partitions]
            if parts and all(not part.target and part.leader == part.replicas[0] for part in parts):
                return

    def move(self, topic: str, partitions: int, replica_set: int) -> None:
        """Starts to move all partitions, with their preferred leaders spread evenly."""
        for number in range(partitions):
            nodes = [f"n{replica_set + 1 + (number + place) % REPLICAS}" for place in range(REPLICAS)]
            self._admin.move_partitions(topic, number, nodes)

    def read_back(self, topic: str) -> tuple[int, int]:
        """Reads a whole topic. Returns how many records it has, and how many different values."""
        with Consumer(self._servers, topic, start="earliest", until_end=True, key="") as consumer:
            values = [hash(record.value) for record in consumer]
        return len(values), len(set(values))

    def describe(self, topics: list[str]) -> dict[str, tuple[Sequence[str], Sequence[str]]]:
        """Returns the replicas and the in-sync replicas of each partition."""
        return {
            f"{topic.name}/{part.partition}": (part.replicas, part.isr)
            for topic in self._admin.topics()
            if topic.name in topics
            for part in topic.partitions
        }


if __name__ == "__main__":
    serve(open_sender, Administrator)

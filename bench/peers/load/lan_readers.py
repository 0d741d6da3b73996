"""A group, a queue and a stream app that read the same numbered records, for `python -m bench lan`.

All clients have their default settings, and none is restarted: an error of a client fails the measurement.
"""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from bench.harness import load
from bench.lan.ledger import Balance, Ledger
from zbroker import Consumer, Producer, QueueWorker
from zbroker.streams import App, count

PAUSE_S = 0.05
COUNTS = "counts"


class Readers:
    """The three readers and their producer, each in a thread. The readers run until the process is killed."""

    def __init__(self, servers: str, topic: str, state_dir: str) -> None:
        self._servers = servers
        self._topic = topic
        self._state_dir = state_dir
        self._ledger = Ledger(("group", "queue", "app"))
        self._producer = Producer(servers, key="")
        self._paused = threading.Event()
        self._pool = ThreadPoolExecutor(4)
        self._readers = [self._pool.submit(read) for read in (self._run_group, self._run_queue, self._run_app)]
        self._sending: Future[None] | None = None

    def resume(self) -> None:
        """Starts to send records."""
        self._paused.clear()
        self._sending = self._pool.submit(self._send)

    def pause(self) -> None:
        """Stops sending, and waits until all records are acknowledged."""
        assert self._sending is not None
        self._paused.set()
        self._sending.result()

    def balance(self, since: float) -> Balance:
        """Returns what the readers have got so far. Raises the error of a reader that has ended."""
        for reader in self._readers:
            if reader.done():
                reader.result()
        return self._ledger.balance(since)

    def _send(self) -> None:
        deliveries = []
        while not self._paused.wait(PAUSE_S):
            number = str(self._ledger.on_send(time.monotonic()))
            deliveries.append(self._producer.send(self._topic, number, number))
        for delivery in deliveries:
            delivery.result()

    def _note(self, reader: str, key: Any) -> None:
        self._ledger.on_arrival(reader, int(key), time.monotonic())

    def _run_group(self) -> None:
        with Consumer(self._servers, self._topic, group="group", start="earliest", key="") as consumer:
            for record in consumer:
                self._note("group", record.key)

    def _run_queue(self) -> None:
        with QueueWorker(self._servers, self._topic, queue="queue", key="") as worker:
            worker.run(lambda job: self._note("queue", job.key), concurrency=4)

    def _run_app(self) -> None:
        """Counts each number. An input that counts twice and a result that is written twice both arrive twice."""
        app = App("app", self._servers, key="", state_dir=self._state_dir)
        app.stream(self._topic).aggregate(n=count()).to_table(COUNTS)
        with app.started(), Consumer(self._servers, COUNTS, start="earliest", deserializer="json", key="") as rows:
            for row in rows:
                for _ in range(row.value["n"]):
                    self._note("app", row.key)


def serve(args: load.LoadArgs) -> dict[str, Any]:
    """Answers the requests of `bench.lan.cases`."""
    readers = Readers(args.servers, args.topic, args.state_dir)
    return load.serve({"resume": readers.resume, "pause": readers.pause, "balance": readers.balance})


if __name__ == "__main__":
    load.main({"admin": serve})

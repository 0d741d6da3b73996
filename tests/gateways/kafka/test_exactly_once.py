"""Kafka Streams, Quix Streams and Flink count every record once while all around them is killed: `tox -e kafka`."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from pathlib import Path

import pytest
from gateways.kafka.kafka_clients import gateway_pid, member
from gateways.kafka.programs import FOREIGN, java, output, running
from support.patience import PATIENCE
from support.tools import need

from zbroker import Consumer, Producer
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = FOREIGN

ENGINES = Path(__file__).parent / "engines"
QUIX = "quixstreams==3.28.1"


def worker_commands(engine, folder):
    """One for each worker, without its arguments."""
    if engine == "streams":
        return [[*java(), f"-Djava.io.tmpdir={folder}", ENGINES / "StreamsCount.java"]] * 2
    if engine == "quix":  # it needs another confluent-kafka than the tests
        output(sys.executable, "-m", "venv", folder / "quix")
        output(folder / "quix/bin/pip", "install", QUIX)
        return [[folder / "quix/bin/python", ENGINES / "quix_count.py"]] * 2
    *start, jars = java(ENGINES)
    output(need("javac"), "-cp", jars, "-d", folder, ENGINES / "FlinkCount.java")  # its tasks load classes by name
    options = [f"-Djava.io.tmpdir={folder}", f"-Dnaming={engine.partition('-')[2].upper()}"]
    return [[*start, f"{jars}{os.pathsep}{folder}", *options, "FlinkCount"]]


class Counting(contextlib.ExitStack):
    """Feeds numbers to an engine's workers, and reads the committed results as they come."""

    def __init__(self, cluster, commands, folder):
        super().__init__()
        self.sent, self.results = 0, []
        self.bootstrap = ",".join(node.kafka for node in cluster.nodes.values())
        self._commands, self._folder, self._starts = commands, folder, 0
        self._producer = self.enter_context(Producer(cluster.servers))
        self._consumer = self.enter_context(Consumer(cluster.servers, "counts", start="earliest"))
        self._workers = [self._start(number) for number in range(len(commands))]

    def _start(self, number):
        self._starts += 1
        arguments = (self.bootstrap, self._folder / f"state{number}")
        return self.enter_context(running(self._folder / f"out{self._starts}", *self._commands[number], *arguments))

    def kill_worker(self, turn):
        for _ in range(5):  # results have just come, so a transaction has just ended
            self._count(feed=6)
        number = turn % len(self._workers)
        self._workers[number].kill()
        self._workers[number].wait()
        self._workers[number] = self._start(number)

    def _count(self, feed):
        assert [worker.poll() for worker in self._workers] == [None] * len(self._workers), "a worker has given up"
        for _ in range(feed):
            self._producer.send("numbers", str(self.sent), partition=self.sent % 3)
            self.sent += 1
        self.results += [record.value for record in self._consumer.poll(0.05, 100_000)]
        return len(self.results)

    def wait_for_progress(self):
        """Until numbers that are not sent yet have their results."""
        goal = self.sent + 100
        wait_for(lambda: self._count(feed=6) >= goal, 4 * PATIENCE, f"{goal} results")

    def wait_for_the_rest(self):
        wait_for(lambda: self._count(feed=0) >= self.sent, 4 * PATIENCE, f"all {self.sent} results")


def read_with_librdkafka(bootstrap, isolation):
    values, ended = [], set()
    with member(bootstrap, "", isolation, "counts", isolation_level=isolation, enable_partition_eof=True) as consumer:

        def has_ended():
            for message in consumer.consume(10_000, 0.1):
                ended.add(message.partition()) if message.error() else values.append(message.value())
            return len(ended) == 3

        wait_for(has_ended, PATIENCE)
    return values


@pytest.mark.parametrize("engine", ["streams", "quix", "flink-incrementing", "flink-pooling"])
def test_every_number_is_counted_once(tmp_path, engine):
    commands = worker_commands(engine, tmp_path)
    with ClusterProcesses(tmp_path, kafka={}) as cluster:
        for topic in ("numbers", "counts"):
            cluster.admin.create_topic(topic, partitions=3)
        with Counting(cluster, commands, tmp_path) as counting:
            counting.wait_for_progress()
            # Each node has its turn, and with it every leader and every coordinator.
            for turn, node in enumerate(cluster.nodes.values()):
                os.kill(gateway_pid(node), signal.SIGKILL)
                counting.wait_for_progress()
                cluster.kill(node.name)
                counting.wait_for_progress()
                counting.kill_worker(turn)
                cluster.restart(node.name)
                counting.wait_for_progress()
                cluster.wait_until_healed()
            for turn in range(8):  # until a kill has hit a transaction with results
                counting.wait_for_the_rest()
                committed = read_with_librdkafka(counting.bootstrap, "read_committed")
                written = read_with_librdkafka(counting.bootstrap, "read_uncommitted")
                if len(written) > len(committed):
                    break
                counting.kill_worker(turn)
                counting.wait_for_progress()
        assert not [node.name for node in cluster.nodes.values() if "Traceback" in node.log.read_text()]

    print(f"{engine}: {counting.sent} numbers, {len(written) - len(committed)} aborted results")
    assert sorted(committed) == sorted(counting.results)
    results = [tuple(map(int, value.split())) for value in committed]
    assert sorted(number for number, _ in results) == list(range(counting.sent))
    counts = sorted((number % 10, count) for number, count in results)
    assert counts == sorted((number % 10, number // 10 + 1) for number in range(counting.sent))
    assert len(written) > len(committed), "no kill has hit an open transaction"

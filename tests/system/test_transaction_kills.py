"""Consume-transform-produce loops on three nodes, while workers and nodes are killed and frozen.

Each input record has its result exactly once. The seed chooses the faults and the loops, but not the timing.
"""

from __future__ import annotations

import contextlib
import random
import signal
import subprocess
import sys
import time
from collections import Counter

import pytest
from support.patience import PATIENCE
from system import copying_worker

from zbroker import Consumer, Producer, ZBrokerError
from zbroker.testing.nodes import ClusterProcesses, wait_for

PARTITIONS = 6
WORKERS = 3


class Plant:
    """The cluster, its workers, and the faults."""

    def __init__(self, cluster, producer, reader, journal, seed):
        self.cluster, self.producer, self.reader, self.journal = cluster, producer, reader, journal
        self.random = random.Random(seed)
        self.styles = self.random.sample(copying_worker.STYLES, len(copying_worker.STYLES))
        self.workers = {}
        self.results = Counter()
        self.sent = self.started = 0

    def start(self, name):
        self.started += 1
        style, seed = self.styles[self.started % len(self.styles)], str(self.random.random())
        command = [sys.executable, copying_worker.__file__, self.cluster.servers, name, style, seed]
        self.workers[name] = subprocess.Popen(command, stdout=self.journal)

    def end(self, name):
        self.workers[name].kill()
        self.workers.pop(name).wait()

    def count_results(self):
        assert all(worker.poll() is None for worker in self.workers.values()), "a worker has ended"
        self.results.update(int(record.value) for record in self.reader.poll(0.1))
        return len(self.results)

    def flows(self):
        """Waits until work goes on, with input to spare."""
        done = self.count_results()
        while self.sent < done + 600:
            self.producer.send("input", str(self.sent), partition=self.sent % PARTITIONS)
            self.sent += 1
        wait_for(lambda: self.count_results() >= done + 100, PATIENCE, "work goes on")

    def pause(self):
        """As long as a fault lasts: less than a session, more, or more than a transaction's timeout."""
        time.sleep(copying_worker.SESSION * self.random.choice([0.3, 1.5, 2.5]))

    def kill_worker(self):
        name = self.random.choice(sorted(self.workers))
        self.end(name)
        self.start(name)

    def replace_worker(self):
        """Nobody takes its id, so only the timeout ends its transaction."""
        self.end(self.random.choice(sorted(self.workers)))
        self.start(f"worker-{self.started}")

    def freeze_worker(self):
        worker = self.workers[self.random.choice(sorted(self.workers))]
        worker.send_signal(signal.SIGSTOP)
        self.pause()
        worker.send_signal(signal.SIGCONT)

    def abort_transactions(self):
        with contextlib.suppress(ZBrokerError):  # it has ended meanwhile
            for transaction in self.cluster.admin.transactions():
                self.cluster.admin.abort_transaction(transaction)

    def kill_node(self):
        self.cluster.restart(self.random.choice(sorted(self.cluster.nodes)), PATIENCE)
        self.cluster.wait_until_healed(PATIENCE)

    def freeze_node(self):
        name = self.random.choice(sorted(self.cluster.nodes))
        self.cluster.freeze(name)
        self.pause()
        self.cluster.thaw(name)
        self.cluster.wait_until_healed(PATIENCE)


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(3))
def test_each_input_record_has_its_result_once(tmp_path, seed):
    with (
        ClusterProcesses(tmp_path / "nodes") as cluster,
        Producer(cluster.servers) as producer,
        Consumer(cluster.servers, "output", start="earliest") as reader,
        (tmp_path / "errors").open("a") as journal,
    ):
        cluster.admin.create_topics(["input", "output"], partitions=PARTITIONS)
        plant = Plant(cluster, producer, reader, journal, seed)
        of_workers = [plant.kill_worker, plant.replace_worker, plant.freeze_worker, plant.abort_transactions]
        faults = [*of_workers * 3, *[plant.kill_node, plant.freeze_node] * 2]
        plant.random.shuffle(faults)
        try:
            for number in range(WORKERS):
                plant.start(f"worker-{number}")
            for fault in faults:
                plant.flows()
                fault()
            wait_for(lambda: plant.count_results() == plant.sent, PATIENCE, "all input has results")
        finally:
            for name in list(plant.workers):
                plant.end(name)
        with Consumer(cluster.servers, "output", start="earliest", until_end=True) as consumer:
            assert sorted(int(record.value) for record in consumer) == list(range(plant.sent))
    print(f"{plant.sent} records, {len(faults)} faults:", Counter((tmp_path / "errors").read_text().splitlines()))

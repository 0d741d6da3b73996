"""All nodes are put back to disk images while their clients keep running.

That loses committed records on purpose, so `Invariants` does not apply. These runs compare what the clients were told
with the logs at the end. The seed chooses the nodes, their clocks, how the images are taken, and which clients sleep.
"""

from __future__ import annotations

import random
from collections import Counter

from support.patience import PATIENCE

from zbroker.client.logger import log
from zbroker.errors import Diverged
from zbroker.protocol import messages
from zbroker.testing.simulator.clients import SimulatedAdmin, SimulatedConsumer, SimulatedProducer
from zbroker.testing.simulator.cluster import SimulatedCluster
from zbroker.testing.simulator.errors import InvariantViolated
from zbroker.testing.simulator.group_members import GroupDeliveries, SimulatedMember
from zbroker.testing.simulator.history import History
from zbroker.testing.simulator.queue_workers import SimulatedWorker
from zbroker.testing.simulator.timeline import MS

PARTITIONS = 2
CLOCKS = {"right": None, "stuck": 1_800_000_000_000, "1970": 20_000}
"""What the clocks show at each start, in ms."""


class Site:
    """A cluster with the topic `t`, whose machines start and stop together."""

    def __init__(self, seed=1, nodes=3, clock="right", **topic):
        self.cluster = SimulatedCluster(seed, nodes, session_timeout=1000)
        self.machines = list(self.cluster.machines.values())
        self.history = History()
        self._boot_time = CLOCKS[clock]
        self.start()
        self.admin = SimulatedAdmin("admin", self.cluster)
        self.topic_id = self.admin.create_topic("t", partitions=PARTITIONS, **topic)

    def start(self):
        if self._boot_time is not None:
            for machine in self.machines:
                machine.wall_offset += self._boot_time - machine.wall_clock()
        self.cluster.form(60)

    def stop(self):
        for machine in self.machines:
            machine.stop()
        self.cluster.run_until(lambda: not self.cluster.up, 30, "all nodes have stopped")

    def copy(self):
        return [machine.copy_folder() for machine in self.machines]

    def put_back(self, images):
        """Leaves the nodes down."""
        for machine, image in zip(self.machines, images, strict=True):
            machine.kill()
            machine.restore_folder(image)
        self.cluster.run(1)

    def disconnect(self, client):
        """Cuts a client's links until `cluster.heal`."""
        for name in self.cluster.names:
            self.cluster.network.cut(client.name, name)
            self.cluster.network.cut(name, client.name)

    def producer(self, *, sending=False):
        name = f"p{len(self.cluster.clients)}"
        producer = SimulatedProducer(name, self.cluster, self.history, {"t": PARTITIONS}, interval=(200 * MS, 900 * MS))
        producer.sending = sending
        return producer

    def write(self, producer, count):
        """Sends so many records to each partition, one after the other."""
        for _ in range(count):
            for partition in range(PARTITIONS):
                producer.put("t", partition)
            producer.wake_soon()
            self.cluster.run_until(lambda: producer.is_idle, 30, "the records have their outcome")

    def consumer(self, start="earliest"):
        return SimulatedConsumer(f"c{len(self.cluster.clients)}", self.cluster, History(), ("t",), start=start)

    def ends(self):
        requests = (messages.ListOffsets(topic="t", partition=number) for number in range(PARTITIONS))
        return {("t", request.partition): self.admin.call(request).offset for request in requests}

    def catch_up(self, consumer):
        ends = self.ends()
        self.cluster.run_until(lambda: consumer.positions == ends, 60, f"{consumer.name} is at the end")

    def stored(self):
        consumer = self.consumer()
        self.catch_up(consumer)
        consumer.stop()
        return received(consumer)


def logged(caplog):
    """Returns what clients have logged since the last call."""
    assert log.flush(PATIENCE)
    text = caplog.text
    caplog.clear()
    return text


def received(consumer):
    """Returns the value that a consumer has read last at each offset."""
    return {(poll.partition, offset): value for poll in consumer.history.polls for offset, value in poll.records}


class Member(SimulatedMember):
    """A member of a group that keeps the values that it gets."""

    def __init__(self, name, cluster):
        super().__init__(name, cluster, GroupDeliveries(), ("t",))
        self.values = set()
        collect = self.collector.collect

        def keep(count):
            records = collect(count)
            self.values.update(record.value for record in records)
            return records

        self.collector.collect = keep


class ImageRun:
    """One seed."""

    def __init__(self, seed):
        rng = self.rng = random.Random(seed)
        nodes = rng.choice((1, 3, 3))
        topic = {"replicas": rng.choice((1, nodes, nodes)), "fsync": rng.choice(("always", "always", "interval"))}
        self.site = Site(seed, nodes, rng.choice(sorted(CLOCKS)), **topic)
        self.cluster = self.site.cluster
        self.site.admin.call(messages.DeclareQueue(queue="q", topics=["t"], settings={"lease": "3s", "attempts": 20}))
        self.producers = [self.site.producer(sending=True)]
        self.consumers = [self.site.consumer()]
        self.members = [Member("m0", self.cluster)]
        self.worker = SimulatedWorker("w", self.cluster, "q", handler=lambda _: (20 * MS, "ack", None), hand=4)

    def run(self):
        site = self.site
        self._live()
        images = self._take_images()
        self.consumers += [site.consumer(), site.consumer("latest")]
        self.members.append(Member("m1", self.cluster))
        self._live()
        for consumer in self.consumers:
            self.cluster.run_until(lambda: len(consumer.positions) == PARTITIONS, 30, "it has begun")  # noqa: B023
        for client in (*self.consumers, *self.members, self.worker):
            if self.rng.random() < 0.5:
                site.disconnect(client)
        site.put_back(images)
        restored_at = self.cluster.now
        site.start()
        self._live()
        self.cluster.heal()
        for producer in self.producers:
            producer.sending = False
            site.write(producer, 2)
        self._check(restored_at)

    def _live(self):
        """Starts a producer, and lets leaders and metadata change."""
        site = self.site
        self.producers.append(site.producer())
        site.write(self.producers[-1], self.rng.randint(1, 4))
        for _ in range(self.rng.choice((0, 0, 1, 3))):
            self.rng.choice(site.machines).kill()
            self.cluster.run(0.5)
            self.cluster.form(60)
        for days in range(self.rng.choice((0, 0, 60))):
            site.admin.call(messages.AlterTopic(name="t", settings={"retention": f"{days + 10}d"}))
        self.cluster.run(self.rng.uniform(0.5, 2))

    def _take_images(self):
        if self.rng.random() < 0.3:
            return self.site.copy()
        self.site.stop()
        images = self.site.copy()
        self.site.start()
        return images

    def _check(self, restored_at):
        stored = self.site.stored()
        values = set(stored.values())
        acknowledged = [sent for sent in self.site.history.sends if sent.outcome == "ok" and sent.ended > restored_at]
        if lost := [sent for sent in acknowledged if stored.get((sent.partition, sent.offset)) != sent.value]:
            raise InvariantViolated(f"image-stores: acknowledged after the restore, and not in the log: {lost[0]}")
        if len(values) < len(stored):
            raise InvariantViolated(f"image-stores: stored twice: {Counter(stored.values()).most_common(1)}")
        assert {sent.client for sent in acknowledged} == {producer.name for producer in self.producers}

        new = {sent.value for sent in acknowledged}
        for consumer in self.consumers:
            self._wait(consumer.name, lambda one=consumer: new <= set(received(one).values()) or one.diverged)
            self.site.catch_up(consumer)
        self._wait("the group", lambda: self._group_has(values))
        self._wait("the queue", lambda: values <= {attempt.job.value for attempt in self.worker.attempts})

    def _group_has(self, values):
        is_told = any(isinstance(error, Diverged) for member in self.members for error in member.errors)
        return is_told or values <= set().union(*(member.values for member in self.members))

    def _wait(self, reader, condition):
        self.cluster.run_until(condition, 60, f"image-reads: {reader} has the new records, or is told")

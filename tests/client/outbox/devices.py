"""A device with an outbox, in a simulated cluster of real brokers. Its file is a real database."""

from __future__ import annotations

from zbroker.client.logger import log
from zbroker.client.outbox.outbox_loop import OutboxLoop
from zbroker.client.outbox.store import OutboxStore
from zbroker.client.producer.accumulator import Accumulator
from zbroker.client.producer.sender import SenderSettings
from zbroker.errors import ClientClosed
from zbroker.protocol.batch import decode_records, iter_batches
from zbroker.protocol.messages import AlterTopic, Fetch, FetchReply, Metadata, ProduceReply
from zbroker.testing.simulator.clients import REQUEST_TIMEOUT, SimulatedAdmin, SimulatedClient
from zbroker.testing.simulator.cluster import WALL_START_MS, SimulatedCluster


class PowerCut(BaseException):
    pass


class Store(OutboxStore):
    """Its power can fail just before or after a commit. What is committed counts as flushed."""

    cut = None
    commits = 0

    def _prepare(self):
        super()._prepare()
        self._database.execute("pragma synchronous = off")

    def write(self, changes, **options):
        if self.cut == "before a commit":
            raise PowerCut
        dropped = super().write(changes, **options)
        self.commits += 1
        if self.cut == "after a commit":
            raise PowerCut
        return dropped

    def rows(self, table):
        return self._number(f"select count(*) from {table}")


class Device(SimulatedClient):
    """One run of a producer.

    Attributes:
        reply_loss: the probability that it throws an acknowledgement away.
        clock_lead: the seconds by which its wall clock is ahead.
        saved: the values whose delivery has succeeded.
    """

    def __init__(self, cluster, path, *, limit=1 << 30, batch_bytes=1 << 19, codec=0):
        super().__init__(f"device{len(cluster.clients)}", cluster)
        self.reply_loss = 0.0
        self.clock_lead = 0
        self.saved = []
        self.lost_replies = self.duplicates = 0
        self.store = Store(path, limit)
        self.accumulator = Accumulator(
            batch_bytes=batch_bytes, buffer_bytes=1 << 26, linger=0.005, delivery_timeout=120, record_max=1 << 30,
            clock=lambda: self.now, wall_clock=self.wall_clock,
        )  # fmt: skip
        self.accumulator.wake = lambda _by: self.wake_soon()
        settings = SenderSettings("all", codec, REQUEST_TIMEOUT)
        self.loop = OutboxLoop(
            self.store, settings, self.accumulator, self.network, self.metadata, self.rng.random, self.wall_clock
        )

    def wall_clock(self):
        return WALL_START_MS / 1000 + self.now + self.clock_lead

    def put(self, value, key=None, *, topic="t", partition=None, timestamp=None, headers=()):
        def on_delivery(_metadata, error):
            if error is None:
                self.saved.append(value)

        return self.accumulator.append(topic, value, key, partition, timestamp, headers, on_delivery, block=0)

    def step(self):
        try:
            due = self.loop.step(self.now)
        except PowerCut:
            self.cut_power()
            return None
        self.loop.after_step()
        return due

    def on_reply(self, node, reply, body):
        if isinstance(reply, ProduceReply):
            self.duplicates += reply.duplicate
            if self.rng.random() < self.reply_loss:
                self.lost_replies += 1
                return
        super().on_reply(node, reply, body)

    def flush(self):
        self.cluster.run_until(lambda: not self.accumulator.incomplete, 5, "the records to be saved")

    def drain(self):
        self.flush()
        self.cluster.run_until(self.loop.settled_condition(), 120, "the upload")

    def cut_power(self):
        self.stop()
        self.network.take_effects()
        self.store.close()

    def close(self):
        self.stop()
        self.loop.on_failure(ClientClosed("closed"))


class Site:
    """A cluster with the topic `t`, and its devices."""

    def __init__(self, folder, seed=0, nodes=1, **settings):
        self.folder = folder
        self.cluster = SimulatedCluster(seed, nodes)
        self.cluster.form()
        self.admin = SimulatedAdmin("admin", self.cluster)
        self.admin.create_topic("t", **settings)
        self.devices = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for device in self.devices:
            device.store.close()

    def start_device(self, file="outbox.db", *, offline=False, **options):
        device = Device(self.cluster, self.folder / file, **options)
        self.devices.append(device)
        if offline:
            self.cluster.isolate(device.name)
        return device

    def alter(self, **fields):
        self.admin.call(AlterTopic(name="t", request_id=f"alter {self.cluster.now}", **fields))

    def stored(self, topic="t"):
        """Returns (append time, partition, timestamp, key, value, headers) of each record, partition by partition."""
        found = []
        (described,) = self.admin.call(Metadata(topics=[topic])).topics
        for part in described.partitions:
            offset = 0
            while chunk := self._fetch(topic, part, offset):
                for at, header in iter_batches(chunk):
                    for delta, *rest in decode_records(chunk, at, header):
                        found.append((header.append_time, part.partition, header.base_timestamp + delta, *rest))
                    offset = header.next_offset
        return found

    def _fetch(self, topic, part, offset):
        """Asks for the leader each time, since a node that has returned takes its partitions back."""
        leader = self.admin.call(Metadata(topics=[topic])).topics[0].partitions[part.partition].leader
        answers = []
        self.admin.network.send(
            self.admin.addresses[leader], Fetch(topic=topic, partition=part.partition, offset=offset),
            lambda _request, reply, body, _now: answers.append((reply, body)), now=self.admin.now, timeout=5,
        )  # fmt: skip
        self.admin.wake_soon()
        self.cluster.run_until(lambda: answers, 10, "a fetch")
        reply, body = answers[0]
        assert isinstance(reply, FetchReply), reply
        return body

    def values(self, topic="t"):
        return [row[4] for row in self.stored(topic)]


def logged(caplog):
    """Returns the clients' warnings and errors so far."""
    assert log.flush(120)
    return [record.getMessage() for record in caplog.records if record.name == "zbroker.client"]


def numbers(first, end):
    return [b"%d" % number for number in range(first, end)]

"""A full link delays only the work that fills it."""

import pytest
from simulation.run import Simulation
from simulation.scenario import Scenario
from support.seeds import seeds

from zbroker.client.network.network_client import LinkProgress
from zbroker.client.producer.accumulator import Accumulator
from zbroker.client.producer.producer_loop import ProducerLoop
from zbroker.client.producer.sender import Sender, SenderSettings
from zbroker.core.replication import follower_link
from zbroker.errors import BufferFull
from zbroker.protocol.messages import ReassignPartitions
from zbroker.testing.simulator.clients import SimulatedClient, SimulatedProducer
from zbroker.testing.simulator.timeline import MS

pytestmark = pytest.mark.slow

MBIT = 125_000
"""Bytes a second."""


class Importer(SimulatedClient):
    """A producer that writes batches of `size` bytes to the topic `bulk`, at `mbit` or as fast as it may."""

    def __init__(self, lan, mbit=1000, *, size=250_000, acks="all", request_timeout=10.0):
        super().__init__(f"importer{len(lan.cluster.clients)}", lan.cluster)
        self.accumulator = Accumulator(
            batch_bytes=size, buffer_bytes=20 * size * lan.partitions, linger=0.005, delivery_timeout=120,
            record_max=1 << 20, clock=lambda: self.now, wall_clock=lambda: 1_790_000_000 + self.now,
        )  # fmt: skip
        settings = SenderSettings(acks=acks, codec=0, request_timeout=request_timeout)
        self.loop = ProducerLoop(settings, self.accumulator, self.network, self.metadata, self.rng.random)
        self.heard_at = {}
        self.network.link_progress = lambda address, _: LinkProgress(received_at=self.heard_at.get(address, 0))
        self.partitions, self.value, self.mbit = lan.partitions, bytes(size), mbit
        self.count = self.acknowledged = self.transmitted = 0
        self.write()

    def write(self):
        pause = len(self.value) * 8 // self.mbit
        try:
            partition = self.count % self.partitions
            self.accumulator.append("bulk", self.value, None, partition, None, (), self.on_delivery, block=0)
            self.count += 1
        except BufferFull:
            pause = 50 * MS
        self.cluster.timeline.after(pause, self.write)
        self.wake_soon()

    def on_delivery(self, _, error):
        self.acknowledged += error is None

    def send(self, node, frames):
        self.transmitted += len(frames) - 1
        super().send(node, frames)

    def on_reply(self, node, reply, body):
        self.heard_at[self.addresses[node]] = self.now
        super().on_reply(node, reply, body)

    def step(self):
        due = self.loop.step(self.now)
        self.loop.after_step()
        return due

    @property
    def in_flight(self):
        return sum(len(queue.unacked) for queue in self.loop.queues.values())


class Lan(Scenario):
    """Machines with cables of `mbit`, a topic `bulk`, and a sensor that writes to `t`. No replica may leave an ISR."""

    def __init__(self, mbit, partitions, nodes=3, **bulk):
        super().__init__(nodes=nodes, steady=True)
        self.partitions = partitions
        self.bulk_id = self.admin.create_topic("bulk", partitions=partitions, **bulk)
        SimulatedProducer("sensor", self.cluster, self.history, {"t": 1}, interval=(100 * MS, 200 * MS))
        self.cluster.run(1)
        self.limit(mbit, *self.cluster.names)
        self.invariants.all_keep_up = True

    @property
    def bulk(self):
        return self.invariants.metadata.topics[self.bulk_id].partitions

    def limit(self, mbit, *names):
        self.cluster.network.bandwidths.update(dict.fromkeys(names, mbit * MBIT))

    def move_to(self, *nodes):
        """Moves all partitions of `bulk`, and waits until the first node leads them."""
        self.invariants.all_keep_up = False
        for number in range(self.partitions):
            self.admin.call(ReassignPartitions(name="bulk", partition=number, nodes=list(nodes)))
        wanted = (nodes[0], set(nodes))
        self.cluster.run_until(lambda: all((each.leader, set(each.isr)) == wanted for each in self.bulk), 60, "moved")
        self.cluster.run(0.5)

    def rates(self, seconds, *importers):
        """Runs for some seconds, and returns each importer's acknowledged Mbit/s."""
        before = {each: each.acknowledged for each in importers}
        self.cluster.run(seconds)
        return [(each.acknowledged - before[each]) * len(each.value) / MBIT / seconds for each in importers]

    def longest_wait(self):
        return max(
            (send.ended if send.outcome == "ok" else self.cluster.now) - send.began for send in self.history.sends
        )


@pytest.fixture
def released(monkeypatch):
    """Producers have five batches of each partition in flight and a fixed timeout, as in earlier releases."""
    monkeypatch.setattr(Sender, "_has_room_for", lambda *_: True)
    monkeypatch.setattr("zbroker.client.network.network_client.QUEUED_BATCH_MAX", 0)


@pytest.mark.parametrize(("partitions", "size"), [(12, 250_000), (60, 10_000)])
def test_an_import_fills_the_links_and_delays_no_sensor(partitions, size):
    lan = Lan(10, partitions)
    importer = Importer(lan, size=size)
    lan.cluster.run(5)
    assert lan.rates(6, importer)[0] > 8
    assert lan.longest_wait() < 0.25


def test_a_producer_has_more_in_flight_on_a_faster_link():
    lan = Lan(10, 2)
    lan.move_to("n1", "n2", "n3")
    importer = Importer(lan)
    lan.cluster.run(3)
    assert importer.in_flight <= 5
    lan.limit(100, "n1", "n2", "n3")
    lan.cluster.run_until(lambda: importer.in_flight == 10, 2, "five batches of each partition")


@pytest.mark.usefixtures("released")
def test_released_importers_share_a_full_leader_and_nothing_is_sent_twice():
    lan = Lan(10, 2)
    lan.move_to("n1", "n2", "n3")
    lan.invariants.all_keep_up = True
    importers = [Importer(lan, request_timeout=4) for _ in range(3)]
    rates = lan.rates(20, *importers)
    assert min(rates) > 1.2
    assert lan.cluster.network.received["n2"] < 1.15 * sum(rates) * 20 * MBIT
    assert all(each.transmitted == each.acknowledged + each.in_flight for each in importers)
    assert lan.longest_wait() < 0.25


@pytest.mark.usefixtures("released")
@pytest.mark.parametrize("size", [10_000, 250_000])
def test_writers_that_wait_only_for_the_leader_are_slowed_too(size):
    lan = Lan(10, 1)
    importer = Importer(lan, acks="leader", size=size)
    lan.cluster.run(2)
    assert 4 < lan.rates(6, importer)[0] < 5.5


def test_a_batch_that_takes_longer_than_the_lag_limit_drops_nobody():
    lan = Lan(4, 1)
    importer = Importer(lan, size=1_000_000)
    lan.cluster.run_until(lambda: importer.acknowledged == 3, 16, "three batches")


@pytest.mark.parametrize(("acks", "size"), [("all", 100_000), ("leader", 10_000)])
def test_a_follower_that_alone_is_slow_leaves_until_it_sustains_the_flow(acks, size):
    lan = Lan(100, 3)
    lan.move_to("n1", "n2", "n3")
    lan.limit(3, "n3")
    importer = Importer(lan, 6, size=size, acks=acks)
    lan.cluster.run(7)
    left = without_n3(lan)
    assert len(left) >= 2
    assert lan.rates(12, importer)[0] > 5.8
    assert set(left) <= set(without_n3(lan)), "it has not been back"
    assert lan.in_sync(), "the sensor's records still reach it in time"
    lan.limit(100, "n3")
    lan.cluster.run_until(lambda: not without_n3(lan), 10, "it is back")


def without_n3(lan):
    """Returns the number and the version of each partition whose ISR lacks n3."""
    return [(number, each.version) for number, each in enumerate(lan.bulk) if "n3" not in each.isr]


def test_a_slow_follower_stays_if_min_insync_needs_it():
    lan = Lan(100, 1, min_insync=3)
    lan.limit(3, lan.bulk[0].replicas[-1])
    assert lan.rates(10, Importer(lan))[0] > 2.4


def test_a_follower_that_is_cut_off_during_an_import_leaves():
    lan = Lan(10, 1)
    leader, other = (name for name in lan.cluster.names if name != lan.controller.name)
    lan.move_to(leader, other, lan.controller.name)
    Importer(lan)
    lan.cluster.run(3)
    lan.cluster.network.cut(leader, other)
    lan.cluster.run_until(lambda: other not in lan.bulk[0].isr, 5, "it is out")


def with_one_follower():
    """Returns a fast LAN, and the leader and the only follower of `bulk`. Neither is the controller."""
    lan = Lan(1000, 1, replicas=2, min_insync=1)
    leader, follower = (machine for machine in lan.cluster.up if machine is not lan.controller)
    lan.move_to(leader.name, follower.name)
    return lan, leader, follower


@pytest.mark.parametrize("fault", ["cable", "disk"])
@pytest.mark.parametrize(("acks", "size", "seconds"), [("leader", 50_000, 0.3), ("all", 250_000, 2.5)])
def test_the_queue_of_a_dead_follower_holds_no_writer(fault, acks, size, seconds):
    lan, leader, follower = with_one_follower()
    importer = Importer(lan, 4, size=size, acks=acks)
    lan.cluster.run(2)
    if fault == "cable":
        lan.cut((leader, follower))
    else:
        follower.stall_disk()
    while importer.acknowledged * size < 3_000_000:
        before = importer.acknowledged
        lan.cluster.run_until(lambda before=before: importer.acknowledged > before, seconds, "the next batch")


def test_a_silent_follower_leaves_although_its_speed_is_unknown():
    lan, leader, follower = with_one_follower()
    lan.cut((leader, follower))
    lan.cluster.run(3)
    importer = Importer(lan, 4, size=500_000)
    lan.cluster.run_until(lambda: importer.acknowledged, 2, "the first batch")


def test_a_restarted_node_copies_a_sensor_before_an_import():
    lan = Lan(10, 12)
    lan.invariants.all_keep_up = False
    Importer(lan, size=500_000)
    lan.cluster.run(3)
    restarted = lan.leader
    restarted.kill()
    lan.cluster.run(5)
    restarted.start()
    lan.cluster.run_until(lan.in_sync, 2, "the sensor's partition is in sync")


def test_bulk_that_was_lost_is_sent_again():
    lan = Lan(10, 1)
    importer = Importer(lan)
    for _ in range(4):
        lan.cluster.run(2)
        lan.cluster.network.break_connection(*lan.bulk[0].replicas[:2])
    assert lan.cluster.network.counters["lost"]
    assert lan.rates(5, importer)[0] > 3


def test_a_move_gives_way_to_an_import_and_still_advances():
    lan = Lan(100, 1, nodes=4)
    lan.move_to("n1", "n2", "n3")
    importer = Importer(lan)
    lan.cluster.run(2)
    lan.limit(10, *lan.cluster.names)
    lan.cluster.run(6)
    lan.invariants.all_keep_up = True
    lan.admin.call(ReassignPartitions(name="bulk", partition=0, nodes=["n1", "n2", "n4"]))
    received = lan.cluster.network.received
    received.clear()
    assert lan.rates(10, importer)[0] > 3.8
    assert 0.15 < received["n4"] / received["n2"] < 0.5
    importer.stop()
    lan.cluster.run(4)
    received.clear()
    lan.cluster.run(3)
    assert received["n4"] > 3 * 8 * MBIT, "the copies have the whole link"
    assert lan.longest_wait() < 0.25


@pytest.mark.parametrize("seed", seeds(2, first=2000))
def test_lanes_and_windows_keep_every_promise_under_random_faults(seed, monkeypatch):
    """The limits are so low that the simulation's small batches change lanes, and wait for their turns."""
    for name, value in {
        "LIVE_BYTES_MAX": 250,
        "CROWDED_LIVE_BYTES_MAX": 150,
        "WINDOW_MIN": 400,
        "WINDOW_MS": 0,
    }.items():
        monkeypatch.setattr(follower_link, name, value)
    monkeypatch.setattr("zbroker.core.replication.leader.SMALL_COPY_MAX", 200)
    simulation = Simulation(seed, nodes=3)
    assert not simulation.run().problems
    for machine in simulation.cluster.up:
        manager = machine.broker.replica_manager
        followers = [each for partition in manager if partition.leader for each in partition.leader.followers.values()]
        appends = [append for each in followers for append in each.in_flight]
        copies = sum(bool(append.copy_queue) for append in appends) + sum(each.is_reading for each in followers)
        assert sum(link.in_flight for link in manager.links.values()) == sum(append.size for append in appends)
        assert sum(sum(link.copies.values()) for link in manager.links.values()) == copies

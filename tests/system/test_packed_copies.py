"""A topic that fits its disks only when packed is moved, repaired, copied to a replaced node, and restored."""

from __future__ import annotations

import pytest
from simulation.scenario import Scenario

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.log import file_names
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch, stamp
from zbroker.testing.simulator.clients import SimulatedProducer
from zbroker.testing.simulator.timeline import MS, SECOND

pytestmark = pytest.mark.slow

SEGMENT = 128 << 10
BATCHES_OF_SEGMENT = 80
VALUES = [(b"%d" % number).ljust(1530, b".") for number in range(10 * BATCHES_OF_SEGMENT + 5)]
ROOM = 4 * SEGMENT
"""Two sealed segments, the active segment, and all else. The plain topic has ten segments."""
ENCODER_DELAY = 500 * MS
"""Without pacing, the whole topic arrives before its first segment is packed."""


class Plant:
    """A cluster with a topic `t`, whose disks have a fixed capacity.

    Attributes:
        backlog: the most sealed plain segments that a replica has had.
        was_full: whether a replica has run out of room.
    """

    def __init__(self, nodes=3, room=ROOM, **topic):
        self.scenario = Scenario(nodes=nodes, segment_size=SEGMENT, **topic)
        self.cluster = self.scenario.cluster
        self.room = room
        self.backlog = 0
        self.was_full = False
        for machine in self.cluster.up:
            self.limit(machine)

    @property
    def folder(self):
        return partition_folder(self.scenario.topic_id, 0)

    def log(self, machine):
        partition = machine.broker.replica_manager.find(self.scenario.topic_id, 0)
        return partition and partition.log

    def limit(self, machine):
        def watch(_kind, _path):
            plain = file_names.offsets(machine.disk.list(self.folder), file_names.LOG)
            # The few batches of the last segment are a small copy, which may pass the two copies on their way.
            self.backlog = max(self.backlog, len(set(plain) - {10 * BATCHES_OF_SEGMENT}) - 1)
            self.was_full |= machine.disk.used >= self.room

        machine.disk.free_bytes = self.room
        machine.disk.hook = watch
        machine.encoder_delay = ENCODER_DELAY

    def request(self, request, body):
        replies = self.scenario.ask(self.scenario.leader.name, request, body)
        self.cluster.run_until(lambda: replies, request.timeout / 1000, "a reply")
        assert not isinstance(replies[0], Exception), replies

    def fill(self):
        """Writes the values as a sensor does: more slowly than they are packed."""
        for offset in range(len(VALUES)):
            self.request(messages.Produce(topic_id=self.scenario.topic_id), batch_at(offset))
            if offset % (BATCHES_OF_SEGMENT // 2) == 0:
                self.wait_until_packed()

    def begin_restore(self):
        scenario = self.scenario
        scenario.admin.call(messages.DeleteTopic(name="t", request_id="delete"))
        settings = {"partitions": 1, "segment_size": SEGMENT}
        create = messages.CreateTopic(name="t", settings=settings, restored_from=scenario.topic_id, request_id="again")
        scenario.topic_id = scenario.admin.call(create).topic.topic_id
        self.cluster.run_until(lambda: scenario.end() == 0, 10, "the topic is served")

    def restore(self, end, timeout=30_000):
        for start in range(0, end, 30):
            body = b"".join(map(batch_at, range(start, min(start + 30, end))))
            topic_id = self.scenario.topic_id
            self.request(messages.RestoreRecords(topic_id=topic_id, previous_end_offset=start, timeout=timeout), body)

    def wait_until_packed(self):
        def is_packed(machine):
            log = self.log(machine)
            return log.end_offset == self.scenario.end() and all(each.packed_size for each in log.segments[:-1])

        scenario = self.scenario
        self.cluster.run_until(scenario.in_sync, 60, "all replicas are in sync")
        self.cluster.run_until(lambda: all(map(is_packed, [scenario.leader, *scenario.followers])), 20, "all is packed")

    def move(self, nodes):
        move = messages.ReassignPartitions(name="t", topic_id=self.scenario.topic_id, partition=0, nodes=nodes)
        self.scenario.admin.call(move)

    def begin_move(self):
        """Moves the only replica, and returns its new machine once the copy waits for packing."""
        target = next(machine for machine in self.cluster.up if machine is not self.scenario.leader)
        self.move([target.name])
        self.wait_until_held(target)
        return target

    def wait_until_held(self, machine):
        self.cluster.run_until(lambda: self.log(machine) and self.log(machine).packer.is_urgent, 20, "the copy waits")

    def check(self, machine, values=VALUES):
        """Checks that a machine ends up with all values, and that no disk was short of room on the way."""
        self.wait_until_packed()
        assert not self.was_full
        assert 1 <= self.backlog <= 2
        assert self.log(machine).size > 1.5 * self.room
        if self.scenario.state.target is None and self.scenario.leader is not machine:
            self.move(sorted(self.scenario.state.replicas, key=lambda name: name != machine.name))
        self.cluster.run_until(lambda: self.scenario.state.leader == machine.name, 60, "the copy leads")
        assert self.scenario.values() == values


def batch_at(offset):
    batch = encode_batch([(0, None, VALUES[offset], ())], base_timestamp=1, max_timestamp=1)
    stamp(batch, base_offset=offset, append_time=1, run_time=0, leader_epoch=0)
    return batch


def test_a_move_packs_as_it_goes_and_delays_no_writer():
    plant = Plant(replicas=1)
    plant.fill()
    target = plant.begin_move()
    sent = plant.scenario.send(seconds=0.1)
    assert sent.outcome == "ok"
    plant.check(target, [*VALUES, sent.value])


def test_a_move_outlasts_restarts_and_the_loss_of_the_answer_that_ends_a_wait():
    plant = Plant(replicas=1)
    plant.fill()
    source = plant.scenario.leader
    target = plant.begin_move()
    for _ in range(3):
        target.kill()
        target.start()
        plant.wait_until_held(target)
    target.encoder_delay = 20 * SECOND
    plant.cluster.run(15)  # all batches are flushed and acknowledged by then, so the leader awaits no answer
    target.encoder_delay = ENCODER_DELAY
    follower = target.broker.replica_manager.find(plant.scenario.topic_id, 0).replica.follower
    send = follower._send
    follower._send = lambda answer: answer.is_packing and send(answer)
    plant.cluster.run_until(lambda: not plant.log(target).packer.is_urgent, 20, "the backlog is packed")
    plant.cluster.run(0.05)
    follower._send = send
    assert source.broker.replica_manager.find(plant.scenario.topic_id, 0).leader.has_packing_follower
    plant.check(target)


def test_a_repair_packs_as_it_goes():
    """The kept tail has a plain part of the damaged segment. With such small segments, so has the folder `cut-off`."""
    plant = Plant(room=ROOM + 2 * SEGMENT)
    plant.fill()
    damaged = plant.scenario.leader
    path = file_names.path(plant.folder, 0, file_names.PACK)
    damaged.disk.flip_bits(path, damaged.disk.size(path) // 3)
    damaged.disk_logs.of(plant.folder).is_damaged_on_purpose = True
    assert plant.scenario.values() == VALUES
    plant.wait_until_held(damaged)
    plant.check(damaged)
    assert not plant.log(damaged).damaged


@pytest.mark.parametrize("leader_restarts", [False, True])
def test_a_replaced_node_packs_as_it_goes(leader_restarts):
    """A leader that has restarted commits nothing before the copy is complete."""
    plant = Plant(nodes=4, replicas=2, min_insync=2)
    scenario = plant.scenario
    plant.move(["n1", "n4"])
    plant.cluster.run_until(lambda: scenario.in_sync("n1", "n4") and scenario.state.leader == "n1", 60, "it has moved")
    scenario.cluster.run_until(lambda: scenario.end() == 0, 10, "the topic is served")
    plant.fill()
    leader = scenario.leader
    (replaced,) = scenario.followers
    replaced.kill()
    plant.cluster.run_until(lambda: scenario.in_sync(leader.name), 10, "the leader is alone")
    if leader_restarts:
        leader.stop()
        plant.cluster.run_until(lambda: not leader.is_up, 20, "the leader has stopped")
        leader.start()
    replaced.replace_disk()
    plant.limit(replaced)
    replaced.start()
    plant.check(replaced)


@pytest.mark.parametrize("slowest", ["leader", "follower"])
def test_a_restore_waits_for_the_replica_that_packs_most_slowly(slowest):
    plant = Plant()
    scenario = plant.scenario
    plant.begin_restore()
    slow = scenario.leader if slowest == "leader" else scenario.followers[0]
    slow.encoder_delay = 4 * SECOND
    scenario.invariants.all_keep_up = True
    plant.restore(len(VALUES))
    scenario.admin.call(messages.AlterTopic(name="t", topic_id=scenario.topic_id, settings={}, restored=True))
    plant.check(slow)


def test_a_restore_is_answered_within_its_timeout_however_long_packing_takes():
    plant = Plant(nodes=1)
    plant.begin_restore()
    plant.scenario.leader.encoder_delay = 3600 * SECOND
    plant.restore(2 * BATCHES_OF_SEGMENT, timeout=2000)
    assert plant.scenario.end() == 2 * BATCHES_OF_SEGMENT


def test_a_copy_of_plain_segments_does_not_wait_for_packing():
    plant = Plant(replicas=1)
    for machine in plant.cluster.up:
        machine.disk.free_bytes = None
        machine.encoder_delay = 3600 * SECOND
    for offset in range(5 * BATCHES_OF_SEGMENT):
        plant.request(messages.Produce(topic_id=plant.scenario.topic_id), batch_at(offset))
    target = next(machine for machine in plant.cluster.up if machine is not plant.scenario.leader)
    plant.move([target.name])
    plant.cluster.run_until(lambda: plant.scenario.in_sync(target.name), 10, "it has moved")


def test_a_follower_that_packs_slowly_catches_up_with_a_busy_topic():
    scenario = Scenario(segment_size="8KiB", max_batch="1KiB")
    away = scenario.followers[0]
    away.kill()
    scenario.cluster.run_until(lambda: away.name not in scenario.state.isr, 10, "it leaves the ISR")
    SimulatedProducer("p", scenario.cluster, scenario.history, {"t": 1}, interval=(5 * MS, 20 * MS))
    log = scenario.leader.broker.replica_manager.find(scenario.topic_id, 0).log
    scenario.cluster.run_until(lambda: sum(bool(each.packed_size) for each in log.segments) > 4, 20, "packing")
    away.encoder_delay = 2000 * MS
    away.start()
    scenario.cluster.run_until(scenario.in_sync, 20, "it is in sync again")

"""Records that are damaged on all running replicas stop no writer, and return with any replica that has them."""

from __future__ import annotations

import random
from unittest.mock import patch

import pytest
from simulation.scenario import Scenario
from simulation.transaction_scenario import TransactionScenario
from support.seeds import seeds
from system.test_lying_disks import LossIsExpected, kept_by

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.log import file_names
from zbroker.core.log.log import Log
from zbroker.core.log.segment import ScanCursor, scan_file
from zbroker.errors import DataDamaged
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch

pytestmark = pytest.mark.slow

COUNT = 48


class Site(Scenario):
    """A partition with three replicas, `min_insync` 2, and segments of about eight batches of one record."""

    def __init__(self, seed=1, nodes=3, *, size=150, segment_size=2048, **topic):
        super().__init__(
            seed, nodes, invariants=LossIsExpected(), replicas=3, min_insync=2, segment_size=segment_size, **topic
        )
        self.folder = partition_folder(self.topic_id, 0)
        self.rng = random.Random(seed)
        self.size = size
        self.replicas = [self.cluster.machines[name] for name in self.state.replicas]
        for _ in range(COUNT):
            self.write()
        self.cluster.run(3)

    def call(self, request, body=None):
        self.cluster.run_until(lambda: self.end() >= 0, 60, "a leader")
        found = self.ask(self.leader.name, request, body)
        self.cluster.run_until(lambda: found, 70, "an answer")
        return found[0]

    def write(self, key=None):
        """Writes a record, by default with a new key, and waits until all in-sync replicas have it."""
        value = self.rng.randbytes(self.size)
        deadline = self.cluster.now + 60
        while self.cluster.now < deadline:
            batch = encode_batch([(0, key or self.rng.randbytes(4), value, ())], base_timestamp=1, max_timestamp=1)
            answer = self.call(messages.Produce(topic_id=self.topic_id, timeout=2000), batch)
            if isinstance(answer, messages.ProduceReply):
                return
            self.cluster.run(0.2)
        pytest.fail(f"writes are refused: {answer}")

    def unreadable(self):
        """Reads the whole partition, and returns the offsets that are named as damaged."""
        offset, named, deadline = 0, set(), self.cluster.now + 120
        while offset < COUNT:
            answer = self.call(messages.Fetch(topic_id=self.topic_id, offset=offset))
            if isinstance(answer, messages.FetchReply):
                assert answer.next_offset > offset, "the log has lost its end"
                offset = answer.next_offset
            elif isinstance(answer, DataDamaged):
                named.update(range(offset, answer.details["next"]))
                offset = answer.details["next"]
            else:
                assert answer.retriable, answer
                assert self.cluster.now < deadline, answer
                self.cluster.run(0.2)
        return named

    def damage(self, machine, offsets):
        """Flips a bit in the batches at some offsets, which must be in plain segments."""
        machine.disk_logs.of(self.folder).is_damaged_on_purpose = True
        for base in file_names.offsets(machine.disk.list(self.folder), file_names.LOG):
            path = file_names.path(self.folder, base, file_names.LOG)
            found = scan_file(machine.disk, path, 0, ScanCursor(base), payloads=False)
            for position, header in [each for each in found if each[1].base_offset in offsets]:
                machine.disk.flip_bits(path, position + header.size - 1)

    def log(self, machine):
        return machine.broker.replica_manager.find(self.topic_id, 0).log

    def stop(self, *machines):
        for machine in machines:
            machine.stop()
        self.cluster.run_until(lambda: not any(machine.is_up for machine in machines), 30, "the stop")

    def settle(self, *names):
        """Waits until the replicas are in sync, and have kept their leader and their tails for a while."""
        for _ in range(10):
            self.cluster.run_until(lambda: self.in_sync(*names), 90, "the replicas are in sync")
            version = self.state.version
            self.cluster.run(4)
            if self.state.version == version:
                return
        pytest.fail("leaders or in-sync replicas keep changing")

    def replace_disk(self, machine):
        machine.kill()
        machine.replace_disk()
        machine.start()
        self.serves(machine, 60)

    def move(self, nodes):
        self.admin.call(messages.ReassignPartitions(name="t", topic_id=self.topic_id, partition=0, nodes=nodes))

    def finding(self):
        (found,) = [each for each in self.leader.broker.health.findings() if each.code == "records_damaged"]
        return found


def test_the_same_damaged_pack_on_all_replicas_stops_no_writer_and_cuts_no_log():
    site = Site(size=1, segment_size=1500)
    bases = file_names.offsets(site.leader.disk.list(site.folder), file_names.PACK)
    path = file_names.path(site.folder, bases[1], file_names.PACK)
    site.stop(*site.replicas)
    for machine in site.replicas:
        machine.disk_logs.of(site.folder).is_damaged_on_purpose = True
        machine.disk.flip_bits(path, machine.disk.size(path) // 2)
    site.cluster.start()

    assert site.unreadable() == set(range(bases[1], bases[2]))
    site.settle()
    site.write()
    assert site.unreadable() == set(range(bases[1], bases[2]))
    for machine in site.replicas:
        assert machine.disk.size(path) > 0
        assert site.log(machine).start_offset == 0
    assert f"between offsets {bases[1]} and {bases[2] - 1}" in site.finding().sentence
    assert "look for intact copies" not in site.finding().sentence


@pytest.mark.parametrize("topic", [{}, {"cleanup": "compact", "min_dirty": 1}], ids=["delete", "compact"])
def test_a_replica_that_returns_with_the_records_repairs_the_others(topic):
    site = Site(**topic)
    first, second, away = site.replicas
    site.stop(away)
    site.damage(first, {10, 11})
    site.damage(second, {5, 10, 11})
    assert site.unreadable() == {10, 11}
    site.settle(first.name, second.name)
    site.write()
    assert f"look for intact copies on {away.name} " in site.finding().sentence

    away.start()
    site.cluster.run_until(lambda: not any(site.log(each).damaged for each in (first, second)), 60, "the repair")
    site.settle()
    assert site.unreadable() == set()
    assert not any(map(kept_by, site.cluster.up))


@pytest.mark.parametrize("offsets", [{0}, {10, 11, 30}, {COUNT - 1}], ids=str)
def test_a_new_disk_skips_the_damage_and_keeps_it_on_record(offsets):
    site = Site(nodes=4, voters=1)
    for machine in site.replicas:
        site.damage(machine, offsets)
    assert site.unreadable() == offsets
    new = next(each for each in site.replicas if each.name not in site.cluster.voters)
    site.replace_disk(new)
    site.settle()

    site.stop(new)
    new.start()
    site.move(sorted(site.state.replicas, key=lambda name: name != new.name))
    site.cluster.run_until(lambda: site.state.leader == new.name and site.end() > 0, 400, "the new disk leads")
    assert site.log(new).start_offset == 0
    assert site.unreadable() == offsets
    site.write()


def test_a_follower_skips_only_what_its_kept_tail_lacks_too():
    site = Site()
    leader, follower, away = site.replicas
    site.stop(away)
    base = file_names.offsets(leader.disk.list(site.folder), file_names.LOG)[2]
    path = file_names.path(site.folder, base, file_names.LOG)
    site.damage(leader, ())
    leader.disk.write(path, 0, [bytes(leader.disk.size(path))])
    site.damage(follower, {5, base})
    site.log(follower).damaged = [(5, 6)]
    with patch.object(Log, "skip_damage", autospec=True, side_effect=Log.skip_damage) as skip:
        site.write()
    assert {call.args[2] for call in skip.call_args_list} == {base + 1}

    site.settle(leader.name, follower.name)
    assert site.unreadable() == {base}
    assert not any(map(kept_by, site.cluster.up))


def test_a_transaction_whose_marker_is_skipped_is_named_and_never_taken_for_aborted():
    scene = TransactionScenario(nodes=4, voters=1, replicas=3, segment_size=1024)
    scene.invariants.transactions = None
    for name in ("on_write", "on_reply", "on_push", "_check_leader"):
        setattr(scene.invariants, name, lambda *_: None)
    scene.replicas = [scene.leader, *scene.followers]
    scene.folder = partition_folder(scene.topic_id, 0)
    app = scene.app()
    scene.write(app, scene.far)
    assert app.do(app.end(commit=True))
    scene.cluster.run(1)
    for number in range(20):
        scene.plain(b"%d" % number)
    for machine in scene.replicas:
        Site.damage(scene, machine, {1})
    new = next(each for each in scene.followers if each.name not in scene.cluster.voters)
    Site.replace_disk(scene, new)
    scene.cluster.run(5)
    scene.cluster.run_until(scene.in_sync, 60, "the new disk is in sync")
    Site.move(scene, sorted(scene.state.replicas, key=lambda name: name != new.name))
    scene.cluster.run_until(lambda: scene.state.leader == new.name, 400, "the new disk leads")
    log = Site.log(scene, new)
    scene.cluster.run_until(lambda: log.last_stable_offset(log.end_offset) == log.end_offset, 200, "nothing is open")
    scene.cluster.run_until(lambda: scene.end() == log.end_offset, 10, "the new marker is committed")

    assert isinstance(scene.call(messages.Fetch(**scene.far._asdict())), DataDamaged)
    assert scene.read(offset=2) == [b"%d" % number for number in range(20)]


def test_a_move_removes_only_a_replica_that_is_known_to_lack_the_records():
    site = Site(nodes=4)
    first, second, away = site.replicas
    (new,) = set(site.cluster.names) - set(site.state.replicas)
    site.stop(away)
    for machine in (first, second):
        site.damage(machine, {10})
    site.move([first.name, second.name, new])
    site.cluster.run(30)
    assert away.name in site.state.replicas
    site.write()

    site.damage(away, {10})
    away.start()
    site.cluster.run_until(lambda: away.name not in site.state.replicas, 90, "the move ends")
    assert site.unreadable() == {10}


def test_a_move_that_gets_another_target_still_keeps_the_intact_replica():
    site = Site(nodes=4)
    first, second, away = site.replicas
    (new,) = set(site.cluster.names) - set(site.state.replicas)
    site.stop(away)
    for machine in (first, second):
        site.damage(machine, {10})
    for target in ([first.name, new, away.name], [first.name, second.name, new]):
        site.move(target)
        site.cluster.run(15)
    assert away.name in site.state.replicas


def test_a_move_ends_if_the_leaving_replica_returns_with_an_empty_disk():
    site = Site(nodes=4, voters=1)
    (new,) = set(site.cluster.names) - set(site.state.replicas)
    for machine in site.replicas:
        site.damage(machine, {10})
    leaving = next(each for each in site.followers if each.name not in site.cluster.voters)
    site.stop(leaving)
    site.move([*(name for name in site.state.replicas if name != leaving.name), new])
    site.replace_disk(leaving)
    site.cluster.run_until(lambda: leaving.name not in site.state.replicas, 120, "the move ends")


@pytest.mark.parametrize("before", [11, 13])
def test_a_new_disk_passes_damage_that_is_deleted_in_part_or_whole(before):
    site = Site(nodes=4, voters=1)
    for machine in site.replicas:
        site.damage(machine, {10, 11})
    site.call(messages.DeleteRecords(topic_id=site.topic_id, before_offset=before))
    site.replace_disk(next(each for each in site.followers if each.name not in site.cluster.voters))
    site.settle()
    site.write()


def test_a_new_disk_passes_damage_behind_a_gap_that_compaction_has_left():
    site = Site(nodes=4, voters=1, cleanup="compact", min_dirty=1)
    for key in [b"same"] * 4 + [None] * 20:
        site.write(key)
    logs = list(map(site.log, site.replicas))
    site.cluster.run_until(lambda: all(log.cleaner.state.compacted_below > COUNT + 4 for log in logs), 90, "compaction")
    for machine in site.replicas:
        site.damage(machine, {COUNT + 3})
    new = next(each for each in site.followers if each.name not in site.cluster.voters)
    site.replace_disk(new)
    site.settle()
    assert site.log(new).damaged[0][1] == COUNT + 4


def test_a_leader_that_is_elected_again_resigns_again_for_an_intact_follower():
    site = Site()
    leader = site.leader
    site.damage(leader, {10})
    site.log(leader).damaged = [(10, 11)]
    leader.broker.replica_manager.find(site.topic_id, 0).replica._resigned_for = [(10, 11)]
    assert site.unreadable() == set()


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_repair_waits_for_room_and_writes_nothing_meanwhile(is_deleted):
    site = Site(size=1, segment_size=1500)
    machine = site.leader
    machine.disk.free_bytes = machine.disk.used + 4000
    path = file_names.path(site.folder, 0, file_names.PACK)
    machine.disk_logs.of(site.folder).is_damaged_on_purpose = True
    machine.disk.flip_bits(path, machine.disk.size(path) // 2)
    assert site.unreadable() == set()
    site.cluster.run(3)
    changed = []
    machine.disk.hook = lambda _kind, path: changed.append(path)
    site.write()
    site.cluster.run(10)
    assert [path for path in changed if site.topic_id in path] == []
    assert machine.disk.free_space() > 0
    assert machine.name not in site.state.isr
    (finding,) = [each for each in machine.broker.health.findings() if each.code == "limit_reached"]
    assert finding.sentence.endswith("the repair would fill the disk; free another 1 MiB")

    if is_deleted:
        site.call(messages.DeleteRecords(topic_id=site.topic_id, before_offset=COUNT))
    else:
        machine.disk.free_bytes += 20_000
    site.settle()
    assert not site.log(machine).damaged
    assert not any(each.code == "limit_reached" for each in machine.broker.health.findings())


@pytest.mark.parametrize("seed", seeds(40))
def test_only_records_that_no_replica_has_stay_unreadable_whatever_crashes(seed):
    rng = random.Random(seed)
    site = Site(seed, **rng.choice([{}, {}, {"cleanup": "compact", "min_dirty": 1}]))
    start = rng.randrange(COUNT - 12)
    damaged = [set(rng.sample(range(start, start + 10), rng.choice((2, 6, 10)))) for _ in site.replicas]
    for machine, offsets in zip(site.replicas, damaged, strict=True):
        site.damage(machine, offsets)
    site.call(messages.Fetch(topic_id=site.topic_id, offset=min(damaged[0])))
    for _ in range(rng.randrange(4)):
        machine = rng.choice(site.replicas)
        machine.disk.crash_at = machine.disk.operations + rng.randint(1, 80)
        site.cluster.run(rng.uniform(0, 6))
        machine.disk.crash_at = None
        if not machine.is_up:
            machine.start()

    lost = set.intersection(*damaged)
    assert site.unreadable() == lost
    site.settle()
    site.write()
    assert site.unreadable() == lost

"""How the bytes of erased records leave a cluster's disks, and what the cluster says meanwhile."""

import pytest
from core.broker.test_erasures import Meters, erased_batches_keep_their_identity  # noqa: F401

from zbroker.core.broker.partitions import erase_scheduler
from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.log import file_names
from zbroker.core.log.packs.packer import PackTools
from zbroker.core.log.packs.view import PackedFiles
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch

SWAP_DELAY_MS = 2000


class Disks(Meters):
    """Sixty readings, of which each fourth is Ann's."""

    def __init__(self, *, swap_delay_ms=0, **settings):
        super().__init__(**{"segment_size": "4KiB", **settings})
        self.folder = partition_folder(self.topic_id, 0)
        if swap_delay_ms:
            self.cluster.pack_tools = PackTools(swap_delay_ms=swap_delay_ms)
            self.restart(*self.cluster.machines.values())
        self.rows = [(b"bob" if time % 4 else b"ann", time) for time in range(1, 61)]
        for row in self.rows:
            self.write(row)
        self.others = [b"%s at %d" % row for row in self.rows if row[0] != b"ann"]

    def restart(self, *machines):
        for machine in machines:
            machine.kill()
        self.cluster.heal()
        self.cluster.run_until(lambda: len(self.cluster.serving) == len(self.cluster.names), 20, "all serve")
        self.cluster.run_until(lambda: self.in_sync() and self.end() >= 0, 20, "all are in sync")

    def log(self, machine):
        return machine.broker.replica_manager.find(self.topic_id, 0).log

    def finishes(self, seconds=40):
        self.cluster.run_until(lambda: not any(self.log(each).eraser.pending for each in self.cluster.up), seconds)

    def erasing(self):
        return self.answer(messages.Metadata(topics=["t"])).topics[0].erasing

    def files_with(self, text):
        views = {name: PackedFiles(machine.disk) for name, machine in self.cluster.machines.items()}
        paths = [(name, f"{self.folder}/{file}") for name, view in views.items() for file in view.list(self.folder)]
        return [(name, path) for name, path in paths if text in views[name].read(path, 0, 1 << 20)]

    def findings(self):
        found = self.cluster.up[0].broker.health.findings()
        return [each for each in found if each.code == "erasure_pending"]


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(erase_scheduler, "PATIENCE_MS", 2000)


def test_a_packed_segment_is_never_plain_meanwhile_and_gets_no_larger():
    disks = Disks(nodes=1)
    log = disks.log(disks.leader)
    disks.cluster.run_until(lambda: log.segments[0].packed_size, 10)
    before, written = log.segments[0].packed_size, []
    disks.leader.disk.hook = lambda _kind, path: written.append(path)
    disks.erase(keys=[b"ann"])
    disks.finishes()
    assert 0 < log.segments[0].packed_size <= before
    assert f"{disks.folder}/{0:020d}.log" not in written
    assert disks.files_with(b"ann") == []
    assert disks.values() == disks.others


def test_append_times_from_before_the_clock_was_set_back_are_erased_and_found():
    meters = Meters(nodes=1, segment_size="4KiB", timestamp="append")
    leader = meters.leader
    log = leader.broker.replica_manager.find(meters.topic_id, 0).log
    since = int(leader.wall_clock()) + 60_000
    for count, step_ms in (10, 120_000), (50, -120_000):
        leader.wall_offset += step_ms
        for _ in range(count // 2):
            meters.write((b"ann", 1))
            meters.write((b"bob", 1))
    meters.cluster.run_until(lambda: log.segments[0].packed_size, 10)
    meters.erase(keys=[b"ann"], since=since)
    meters.cluster.run_until(lambda: not log.eraser.pending, 40)
    assert meters.values() == [b"bob at 1"] * 5 + [b"ann at 1", b"bob at 1"] * 25
    assert since < log.segments[0].max_timestamp < since + 120_000
    assert meters.answer(messages.ListOffsets(topic="t", at="time", timestamp=since)).offset == 1


def test_a_resting_packed_file_does_not_bring_the_records_back():
    disks = Disks(nodes=1, swap_delay_ms=5000)
    disk = disks.leader.disk
    disks.cluster.run_until(lambda: disk.size(f"{disks.folder}/{0:020d}.pack.tmp") > 0, 3)
    disks.erase(keys=[b"ann"])
    disks.finishes()
    disks.cluster.run_until(lambda: disks.log(disks.leader).segments[0].packed_size, 10)
    assert disks.files_with(b"ann") == []
    assert disks.values() == disks.others


@pytest.mark.slow
@pytest.mark.parametrize("power", [False, True], ids=["kill", "power"])
@pytest.mark.parametrize("first", [0, *(pytest.param(each, marks=pytest.mark.long) for each in (1, 2, 3))])
def test_a_crash_at_any_step_loses_nothing_and_brings_nothing_back(first, power):
    for step in range(1 + first, 1000, 4):
        disks = Disks(seed=step, nodes=1)
        machine = disks.leader
        disks.cluster.run_until(lambda: disks.log(machine).segments[0].packed_size, 10)  # noqa: B023
        disks.erase(keys=[b"ann"])
        machine.process.power_at_crash = power
        machine.disk.crash_at = machine.disk.operations + step
        disks.finishes()
        if machine.is_up:
            break
        disks.restart()
        assert disks.values() == disks.others
        disks.finishes()
        assert (disks.files_with(b"ann"), disks.log(machine).damaged) == ([], [])
    assert 30 < step < 900


def test_a_finished_log_does_not_search_again_unless_its_file_is_damaged():
    disks = Disks(nodes=1, swap_delay_ms=SWAP_DELAY_MS)
    disks.erase(keys=[b"ann"])
    disks.finishes()
    machine = disks.leader
    disks.restart(machine)
    assert not disks.log(machine).eraser.pending
    machine.disk.flip_bits(f"{disks.folder}/erased", 20)
    disks.restart(machine)
    assert disks.log(machine).eraser.pending
    disks.finishes()
    assert disks.log(machine).cleaner.state.compacted_below == 0
    assert disks.values() == disks.others


@pytest.mark.slow
def test_replicas_that_wait_for_their_turns_are_listed_and_are_no_finding(impatient):
    disks = Disks(swap_delay_ms=SWAP_DELAY_MS)
    assert disks.erase(keys=[b"ann"]).topic.erasing == ("n1", "n2", "n3")
    seen = set()
    while nodes := disks.erasing():
        seen.add(len(nodes))
        assert disks.findings() == []
        assert disks.cluster.now < 60
        disks.cluster.run(0.5)
    assert seen == {1, 2, 3}
    assert disks.files_with(b"ann") == []


@pytest.mark.slow
def test_a_node_that_is_down_is_named_and_erases_when_it_returns(impatient):
    disks = Disks()
    down = disks.followers[-1]
    down.kill()
    disks.cluster.run_until(lambda: down.name not in disks.state.isr, 10)
    disks.erase(keys=[b"ann"])
    disks.cluster.run_until(disks.findings, 30)
    assert [each.subject for each in disks.findings()] == [f"t on {down.name}"]
    assert disks.erasing() == (down.name,)
    assert {name for name, _ in disks.files_with(b"ann")} == {down.name}
    disks.restart()
    disks.finishes()
    disks.cluster.run(2.5)
    assert (disks.findings(), disks.erasing(), disks.files_with(b"ann")) == ([], (), [])


def test_damage_holds_up_only_its_own_segment_and_is_named(impatient):
    disks = Disks(nodes=1)
    machine = disks.leader
    disks.cluster.run_until(lambda: disks.log(machine).segments[0].packed_size, 10)
    machine.disk_logs.of(disks.folder).is_damaged_on_purpose = True
    machine.disk.flip_bits(f"{disks.folder}/{0:020d}.pack", 200)
    second = disks.log(machine).segments[1].base_offset
    disks.erase(keys=[b"ann"])
    disks.cluster.run_until(disks.findings, 30)
    assert f"the offsets 0 to {second - 1} has damage" in disks.findings()[0].sentence
    assert {path for _, path in disks.files_with(b"ann")} <= {f"{disks.folder}/{0:020d}.log"}
    disks.answer(messages.DeleteRecords(topic="t", topic_id=disks.topic_id, before_offset=second))
    disks.finishes()


def test_an_erased_record_replaces_no_other_when_the_topic_is_compacted_later():
    disks = Disks(nodes=1, swap_delay_ms=SWAP_DELAY_MS)
    disks.erase(keys=[b"ann"], since=50)
    disks.answer(messages.AlterTopic(name="t", settings={"cleanup": "compact"}))
    disks.finishes()
    assert disks.values() == [b"ann at 48", b"bob at 59"]


def test_a_writer_has_a_topic_compacted_and_its_wrong_ends_hold_up_no_erasure():
    disks = Disks(nodes=1, cleanup="compact", segment_size="1MiB")
    disks.answer(messages.CompactTopic(name="t", topic_id=disks.topic_id, erasure_id="c", ends=((10**9, 0),)))
    disks.finishes()
    assert disks.values() == [b"bob at 59", b"ann at 60"]
    disks.erase(keys=[b"ann"])
    disks.finishes()
    assert disks.files_with(b"ann") == []


@pytest.mark.parametrize("has_finished", [False, True])
def test_a_resend_after_an_erasure_and_a_fail_over_stays_a_duplicate(has_finished):
    disks = Disks()
    producer = disks.answer(messages.InitProducerId())

    def send(sequence, key):
        batch = encode_batch(
            [(0, key, key, ())], base_timestamp=70, max_timestamp=70, producer_id=producer.producer_id,
            producer_epoch=producer.producer_epoch, base_sequence=sequence,
        )  # fmt: skip
        return disks.answer(messages.Produce(topic="t", topic_id=disks.topic_id, timeout=2000), batch).base_offset

    offset = send(0, b"ann")  # the producer misses this answer
    disks.erase(keys=[b"ann"])
    if has_finished:
        disks.finishes()
        for machine in disks.cluster.machines.values():  # so the state comes from the rewritten segments
            machine.kill()
            for name in machine.disk.list(disks.folder):
                if name.endswith(file_names.PRODUCER_SNAPSHOT):
                    machine.disk.remove(f"{disks.folder}/{name}")
        disks.restart()
    former = disks.leader
    former.kill()
    disks.another_leads(former)
    disks.serves(disks.leader)
    assert (send(0, b"ann"), send(1, b"bob")) == (offset, offset + 1)
    assert disks.values() == [*disks.others, b"bob"]

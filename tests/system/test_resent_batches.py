"""All nodes crash, and the last to start has batches that nobody has acknowledged. Their producers resend them."""

import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from simulation.erasure_invariants import stamp_checksum
from simulation.scenario import Scenario

from zbroker.cli.commands.log import show
from zbroker.core.log import cut_off, file_names, resent_batches, set_aside
from zbroker.core.log.verifier import scan_segment
from zbroker.core.metadata.health.node_checks import records_set_aside
from zbroker.protocol.batch import decode_records, encode_batch
from zbroker.protocol.erasures import make_erasure
from zbroker.protocol.messages import EraseRecords, Produce


def batch(letters, producer=7, epoch=0, sequence=0):
    records = [(delta, None, letter.encode(), ()) for delta, letter in enumerate(letters)]
    return encode_batch(
        records, base_timestamp=10 + sequence, max_timestamp=9 + sequence + len(letters),
        producer_id=producer, producer_epoch=epoch, base_sequence=sequence,
    )  # fmt: skip


class Crash(Scenario):
    """Two nodes run again. Only the third, `late`, has the given batches."""

    def __init__(self, *tail):
        super().__init__()
        self.takes()
        self.late = self.leader
        others = self.followers
        self.cut_off(self.late)
        for data in tail:
            self.offer(data)
            self.cluster.run(0.05)
        self.cluster.heal()
        for machine in self.cluster.machines.values():
            machine.lose_power()
        for machine in others:
            machine.start()
        self.another_leads(self.late, 90)
        self.takes()

    def offer(self, data):
        return self.ask(self.leader.name, Produce(topic="t", topic_id=self.topic_id, timeout=2000), data)

    def resend(self, *batches):
        for data in batches:
            replies = self.offer(data)
            self.cluster.run_until(replies.__len__, 5, "an answer")
            assert replies[0].base_offset > 0

    def start_late(self):
        self.late.start()
        self.serves(self.late)
        self.cluster.run_until(self.in_sync, 20, "all in sync")

    def letters(self, top=set_aside.FOLDER):
        """Returns the values in one of the late node's folders, a few seconds from now."""
        self.cluster.run(3)
        disk = self.late.disk
        paths = [f"{top}/{folder}/{name}" for folder in disk.list(top) for name in disk.list(f"{top}/{folder}")]
        return "".join(
            record[2].decode()
            for path in paths
            if path.endswith(file_names.LOG)
            for found in scan_segment(disk, path)
            for record in decode_records(disk.read(path, found.position, found.header.size), 0, found.header)
        )


@pytest.mark.slow
def test_resent_batches_move_to_cut_off_however_they_are_grouped(monkeypatch):
    monkeypatch.setattr(resent_batches, "SLICE_BATCHES", 1)
    crash = Crash(batch("abc"), batch("d", sequence=3))
    crash.resend(batch("a"), batch("bcde", sequence=1))
    crash.start_late()
    assert crash.letters() == ""
    assert crash.late.disk.list(set_aside.FOLDER) == []
    assert "abcd" in crash.letters(cut_off.FOLDER)


@pytest.mark.slow
def test_a_resent_batch_that_was_erased_leaves_without_a_copy_in_cut_off(monkeypatch):
    monkeypatch.setattr("zbroker.testing.simulator.disk_logs.batch_checksum", stamp_checksum)
    crash = Crash(batch("ab"), batch("c", 8))
    crash.resend(batch("ab"))
    erasure = make_erasure("e", [(crash.end(), crash.state.epoch)], since=10, until=11)
    crash.admin.call(EraseRecords(name="t", topic_id=crash.topic_id, erasure=erasure))
    crash.start_late()
    assert crash.letters() == "c"
    crash.late.kill()  # a file is copied once in each run
    crash.another_leads(crash.late)
    crash.takes()
    crash.start_late()
    crash.cluster.run(3)
    crash.resend(batch("c", 8))
    assert (crash.letters(), crash.letters(cut_off.FOLDER)) == ("", "")


@pytest.mark.slow
def test_batches_stay_without_proof():
    crash = Crash(batch("a", 1), batch("b", 2), batch("cd", 3), batch("e", 4), batch("f", -1, -1, -1), batch("g", 5))
    crash.resend(batch("x", 1), batch("b", 2, 1), batch("c", 3), batch("e", 4), batch("f", -1, -1, -1), batch("g", 6))
    crash.start_late()
    assert crash.letters() == "abcdfg"


@pytest.mark.slow
def test_log_show_prints_only_what_is_missing(tmp_path):
    crash = Crash(batch("a", 1), batch("b", 2), batch("c", 3), batch("d", 4))
    crash.resend(batch("a", 1), batch("c", 3))
    crash.start_late()
    assert crash.letters() == "bd"
    disk = crash.late.disk
    (folder,) = disk.list(set_aside.FOLDER)
    (name,) = disk.list(f"{set_aside.FOLDER}/{folder}")
    (tmp_path / name).write_bytes(disk.after_power_loss(f"{set_aside.FOLDER}/{folder}/{name}"))
    shown = CliRunner().invoke(show, [str(tmp_path), "--records", "--json"])
    assert shown.exit_code == 0
    lines = map(json.loads, shown.output.splitlines())
    assert [record["value"] for line in lines if line["payload_intact"] for record in line["records"]] == ["b", "d"]


@pytest.mark.slow
def test_later_resends_count_also_after_a_restart():
    crash = Crash(batch("a", 1), batch("b", 2), batch("c", 3), batch("d", 4))
    crash.start_late()
    assert crash.letters() == "abcd"
    crash.resend(batch("a", 1))
    assert crash.letters() == "bcd"
    crash.resend(batch("c", 3))
    assert crash.letters() == "bd"
    crash.late.lose_power()
    crash.another_leads(crash.late)
    crash.takes()
    crash.resend(batch("d", 4))
    crash.start_late()
    assert crash.letters() == "b"


@pytest.mark.slow
def test_an_uncommitted_resend_does_not_count():
    crash = Crash(batch("a"))
    crash.start_late()
    crash.cluster.run_until(lambda: crash.state.leader == crash.late.name, 60, "it leads again")
    crash.takes()
    crash.cut_off(crash.late)
    crash.offer(batch("a"))
    assert crash.letters() == "a"


@pytest.mark.slow
@pytest.mark.parametrize("call", ["write", "flush", "rename", "flush_folder"])
def test_a_failed_step_loses_nothing_and_is_repeated(call, monkeypatch):
    monkeypatch.setattr("zbroker.core.log.log.RETRY_MS", 1000)
    crash = Crash(batch("a", 1), batch("b", 2))
    crash.start_late()
    real = getattr(crash.late.disk, call)

    def fail(path, *rest):
        if path.startswith(set_aside.FOLDER):
            raise PermissionError(path)
        return real(path, *rest)

    with monkeypatch.context() as patch:
        patch.setattr(crash.late.disk, call, fail)
        crash.resend(batch("a", 1))
        crash.cluster.run(2)
    assert crash.letters() == "b"
    assert crash.late.is_up


@pytest.mark.parametrize(("folder", "blames_disks"), [("c0ffee-1-epoch-3", False), ("c0ffee-1-start-1", True)])
def test_the_finding_blames_disks_only_for_unreadable_records(folder, blames_disks):
    (problem,) = records_set_aside(SimpleNamespace(node="n1", set_aside={"c0ffee-0-epoch-3": "t", folder: "t"}))
    assert ("Check the disks" in str(problem)) == blames_disks
    assert ("these were never acknowledged. Otherwise" in str(problem)) != blames_disks
    assert ("acknowledged records of t may be lost:" in str(problem)) == blames_disks
    assert "acknowledged records of t may be lost" in str(problem)

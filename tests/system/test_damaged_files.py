"""Files of one replica are missing, old or damaged after the whole site has lost its power."""

from __future__ import annotations

import pytest
from simulation.scenario import Scenario
from support.segments import used_bytes
from system.test_lying_disks import LossIsExpected, kept_by, lose_power

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.log import file_names
from zbroker.core.log.cleaner.state import CleanerState
from zbroker.core.log.flushed_ends import FlushedEnd, SaveFlushedEnds
from zbroker.core.log.kept_tails import KeptTails
from zbroker.core.log.segment import ScanCursor, scan_file
from zbroker.core.metadata.controller import log_comparison
from zbroker.core.replication import follower
from zbroker.errors import DataDamaged
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.messages import DeleteRecords, Fetch, FetchReply, Produce

BATCHES = 6
PER_BATCH = 20


class Site(Scenario):
    """A partition with several segments. `harmed` leads it, and is its preferred leader."""

    def __init__(self, **topic):
        super().__init__(invariants=LossIsExpected(), segment_size=1024, **topic)
        self.folder = partition_folder(self.topic_id, 0)
        self.harmed = self.leader
        self.healthy = self.followers
        self.takes()
        self.fill()

    def fill(self):
        for _ in range(BATCHES):
            self.batch(PER_BATCH)
        self.cluster.run(2)

    def segments(self):
        bases = file_names.offsets(self.harmed.disk.list(self.folder), file_names.LOG)
        return [file_names.path(self.folder, base, file_names.LOG) for base in bases]

    def go_dark(self):
        lose_power(self)
        self.harmed.disk_logs.lose_flushed_writes()
        self.harmed.disk_logs.of(self.folder).is_damaged_on_purpose = True

    def lead_alone(self):
        for machine in self.cluster.machines.values():
            if machine not in self.healthy:
                machine.start()
        self.cluster.run(5)
        self.cluster.run_until(lambda: self.end() >= 0, 3 * log_comparison.WAIT_MS / 1000, "it leads alone")

    def start_all(self):
        self.cluster.start()
        self.cluster.run(5)
        self.cluster.run_until(self.in_sync, 30, "all in sync")

    def delete_before(self, offset):
        found = self.ask(self.leader.name, DeleteRecords(topic="t", topic_id=self.topic_id, before_offset=offset))
        self.cluster.run_until(lambda: found, 5, "an answer")
        assert found[0].log_start_offset == offset

    def findings(self, code):
        return [each for each in self.harmed.broker.health.findings() if each.code == code]


@pytest.mark.slow
@pytest.mark.parametrize("is_alone", [False, True])
def test_lost_first_segments_do_not_count_as_deleted(is_alone):
    site = Site(replicas=2, min_insync=1)
    values = site.values()
    site.go_dark()
    site.harmed.disk.lose_file(site.segments()[0])
    site.harmed.disk.lose_file(f"{site.folder}/{file_names.CHECKPOINT}")
    if is_alone:
        site.lead_alone()
    site.start_all()
    site.cluster.run_until(lambda: site.leader is site.harmed and site.in_sync(), 30, "it leads again")
    assert site.values() == values
    assert not any(map(kept_by, site.cluster.up))


@pytest.mark.slow
def test_a_log_that_begins_beyond_the_leaders_end_is_set_aside():
    site = Site(replicas=2, min_insync=1)
    site.delete_before(site.end() - PER_BATCH)
    site.cluster.run(2)
    kept = b"".join(used_bytes(site.harmed.disk, path) for path in site.segments())
    site.go_dark()
    site.harmed.disk.remove_folder(site.folder)
    site.lead_alone()
    site.start_all()
    assert kept_by(site.healthy[0]) == kept != b""


@pytest.mark.slow
def test_records_are_set_aside_if_the_leader_has_lost_its_folder_and_knows_its_end():
    site = Site(replicas=2, min_insync=1)
    kept = b"".join(used_bytes(site.healthy[0].disk, path) for path in site.segments())
    end = FlushedEnd(site.folder, 1, site.end())
    site.go_dark()
    SaveFlushedEnds(owner="", lane="flush", ends=[end], flush_folder=True).run(site.harmed.disk)
    site.harmed.disk.remove_folder(site.folder)
    site.lead_alone()
    assert site.end() == end.offset
    site.start_all()
    assert kept_by(site.healthy[0]) == kept != b""


@pytest.mark.slow
def test_flushed_records_are_set_aside_without_fsync_always_too():
    site = Site(replicas=2, min_insync=1, fsync="interval")
    kept = b"".join(map(site.healthy[0].disk.durable, site.segments()))
    site.healthy[0].kill()
    site.cluster.run(3)
    site.go_dark()
    site.harmed.disk.remove_folder(site.folder)
    site.lead_alone()
    site.start_all()
    assert kept_by(site.healthy[0]) == kept != b""


@pytest.mark.slow
def test_an_old_epoch_table_is_corrected_from_the_batches():
    site = Site()
    disk = site.harmed.disk
    path = f"{site.folder}/{file_names.LEADER_EPOCHS}"
    old = disk.durable(path)
    site.harmed.kill()
    site.start_all()
    site.fill()
    site.cluster.run_until(lambda: site.leader is site.harmed, 30, "it leads again")
    values = site.values()
    site.healthy[0].kill()
    site.fill()
    values += values[-BATCHES * PER_BATCH :]
    site.cluster.run(6)
    site.go_dark()
    disk.cut(path, 0)
    disk.write(path, 0, [old])
    site.start_all()
    site.cluster.run_until(lambda: site.leader is site.harmed, 30, "it leads again")
    assert site.values() == values


@pytest.mark.slow
def test_damage_that_the_checkpoint_hides_never_reaches_a_consumer():
    site = Site()
    site.cluster.run(6)
    site.go_dark()
    site.harmed.disk.flip_bits(site.segments()[0], 100)
    site.cluster.start()
    site.cluster.run_until(lambda: site.harmed.broker.state == "serving" and site.end() > 0, 30, "it leads")
    assert site.leader is site.harmed
    assert site.state.unverified

    outcomes = []
    while not any(isinstance(each, FetchReply) for each in outcomes):
        site.cluster.run_until(lambda: site.end() > 0, 30, "a leader")
        found = site.ask(site.leader.name, Fetch(topic="t", topic_id=site.topic_id, offset=0))
        site.cluster.run_until(lambda found=found: found, 5, "an answer")
        outcomes += found
        assert not isinstance(found[0], DataDamaged)
        assert len(outcomes) < 100


@pytest.mark.slow
def test_damage_that_no_replica_can_mend_is_a_finding_until_it_is_deleted():
    site = Site(replicas=1)
    site.cluster.run(6)
    site.go_dark()
    first, second, *_ = site.segments()
    site.harmed.disk.lose_file(first)
    site.start_all()
    behind = file_names.offset_of(second.rpartition("/")[2], file_names.LOG)
    (finding,) = site.findings("records_damaged")
    assert "folder was lost" not in finding.sentence
    assert finding.unhealthy
    assert not finding.command
    assert "Restore them before you delete them" in finding.sentence
    assert f"`zbroker topic delete-records t --partition 0 --before {behind}`" in finding.sentence
    site.delete_before(behind)
    site.cluster.run_until(lambda: not site.findings("records_damaged"), 5, "the finding ends")


def damage_batches(site, numbers):
    """Flips a bit in one batch of each replica, beginning with the leader."""
    for machine, number in zip([site.harmed, *site.healthy], numbers, strict=True):
        machine.disk_logs.of(site.folder).is_damaged_on_purpose = True
        ends = [
            (path, position + header.size)
            for base in file_names.offsets(machine.disk.list(site.folder), file_names.LOG)
            for path in [file_names.path(site.folder, base, file_names.LOG)]
            for position, header in scan_file(machine.disk, path, 0, ScanCursor(base), payloads=False)
        ]
        path, end = ends[number]
        machine.disk.flip_bits(path, end - 1)


def fetch(site, offset):
    site.cluster.run_until(lambda: site.end() > 0, 30, "a leader")
    found = site.ask(site.leader.name, Fetch(topic="t", topic_id=site.topic_id, offset=offset))
    site.cluster.run_until(lambda: found, 5, "an answer")
    return found[0]


def has_kept_tail(site, machine):
    return bool(file_names.offsets(machine.disk.list(site.folder), file_names.KEPT_TAIL))


@pytest.mark.slow
@pytest.mark.parametrize(("numbers", "min_insync"), [((1, 4), 1), ((1, 4), 2), ((1, 3, 5), 2), ((2, 2, 6), 2)])
def test_replicas_with_different_damage_repair_each_other(numbers, min_insync):
    site = Site(replicas=len(numbers), min_insync=min_insync)
    values = site.values()
    damage_batches(site, numbers)
    for offset in range(1, len(values), PER_BATCH):
        while not isinstance(answer := fetch(site, offset), FetchReply):
            assert not isinstance(answer, DataDamaged)
            site.cluster.run(0.1)
    site.cluster.run_until(lambda: not any(has_kept_tail(site, each) for each in site.cluster.up), 10, "no tails")
    site.cluster.run_until(site.in_sync, 10, "all in sync")
    assert site.values() == values
    assert not any(map(kept_by, site.cluster.up))
    site.takes()


class CompactedSite(Site):
    """Compaction has left every other record, each behind a gap."""

    def __init__(self, **topic):
        super().__init__(cleanup="compact", min_dirty=1, **topic)

    def takes(self, key=b"last"):
        data = encode_batch([(0, key, key * 50, ())], base_timestamp=1, max_timestamp=1)
        found = self.ask(self.leader.name, Produce(topic="t", topic_id=self.topic_id, timeout=2000), data)
        self.cluster.run_until(lambda: found, 5, "an answer")
        return found[0].base_offset

    def fill(self):
        for number in range(24):
            self.takes(b"key%d" % (number // 2))
        logs = [each.broker.replica_manager.find(self.topic_id, 0).log for each in self.cluster.up]
        self.cluster.run_until(lambda: all(log.cleaner.state.first_dirty_offset > 16 for log in logs), 60, "compaction")


@pytest.mark.slow
@pytest.mark.parametrize("numbers", [(1, 3, 5), (1, 5, 3), (5, 3, 1)])
def test_compacted_replicas_with_different_damage_repair_each_other(numbers):
    site = CompactedSite(replicas=3, min_insync=2)
    values = site.values()
    damage_batches(site, numbers)
    for offset in range(16):
        while not isinstance(answer := fetch(site, offset), FetchReply):
            assert not isinstance(answer, DataDamaged)
            site.cluster.run(0.1)
    site.cluster.run_until(site.in_sync, 20, "all in sync")
    assert site.values() == values
    assert not any(map(kept_by, site.cluster.up))


def test_a_tail_that_may_lack_tombstones_gives_no_compacted_batches():
    tails = KeptTails()
    tails.add(30, CleanerState(compacted_below=20, tombstones_removed_below=10))
    assert [tails.usable_compacted_below(offset) for offset in (9, 10)] == [0, 20]
    restarted = KeptTails()
    restarted.ends = [30]
    restarted.add(30, CleanerState(compacted_below=20))
    assert restarted.usable_compacted_below(10) == 0


@pytest.mark.slow
def test_a_kept_tail_survives_a_restart_and_is_set_aside_if_the_leader_cannot_deliver(monkeypatch):
    monkeypatch.setattr(follower, "STALLS_MAX", 3)
    site = Site(replicas=2, min_insync=1)
    for machine in (site.leader, *site.followers):  # so the follower cannot get past the leader's damage
        machine.broker.replica_manager.find(site.topic_id, 0).replica.update_settings(shares_damage=False)
    damage_batches(site, (1, 1))
    last = used_bytes(site.harmed.disk, site.segments()[-1])
    fetch(site, 1)
    site.cluster.run_until(lambda: site.harmed.disk_logs.of(site.folder).written == 1, 10, "the truncation")
    site.harmed.kill()
    assert not kept_by(site.harmed)
    site.harmed.start()
    site.cluster.run_until(lambda: kept_by(site.harmed), 15, "the tail is set aside")
    assert kept_by(site.harmed).endswith(last)
    assert not has_kept_tail(site, site.harmed)
    [finding] = [each for each in site.leader.broker.health.findings() if each.code == "records_damaged"]
    assert f"look for intact copies on {site.harmed.name}" in finding.sentence
    assert not finding.command

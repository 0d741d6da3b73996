"""Records that the cluster could not read: each backup asks for them again, and every command names them."""

from __future__ import annotations

import shutil

import pytest
from backup.test_changed_cluster import Cluster, batch, fetched, manifest, old_folders, run, values
from click.testing import CliRunner

from zbroker import Consumer, Producer
from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.holes import describe_holes
from zbroker.cli.root import cli
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import DataDamaged, Diverged
from zbroker.protocol.batch import COMPACTED, encode_batch, read_header, stamp
from zbroker.testing.nodes import running_node


class DamagedCluster(Cluster):
    """It cannot read the offsets in `damaged`. If it is compacted, it lacks those in `superseded`."""

    def __init__(self, damaged, cleanup="delete", superseded=()):
        super().__init__(cleanup=cleanup)
        self.end = 8
        self.damaged = set(damaged)
        self.superseded = superseded

    def read(self, topic, partition, offset, epoch=-1, *, size, packs=False):
        while offset in self.superseded:
            offset += 1
        if offset in self.damaged:
            following = next(one for one in range(offset, 99) if one not in self.damaged)
            raise DataDamaged("bad disk", first=offset, next=following)
        reply, batches = super().read(topic, partition, offset, epoch, size=size)
        if topic.settings["cleanup"] == "delete" or not batches:
            return reply, batches
        made = encode_batch([(0, b"k", b"v", ())], base_timestamp=1, max_timestamp=1)
        stamp(made, base_offset=offset, append_time=1, run_time=1, leader_epoch=1, stamp_attributes=COMPACTED)
        return fetched(made, reply.next_offset, self)


def offsets(saved):
    return [read_header(one).base_offset for one in values(saved)]


def forget_holes(saved):
    """Makes the manifest that of a release up to 0.25."""
    with BackupFolder(saved, create=False) as folder:
        known = folder.load()
        known.topics[0].partitions[0].holes = None
        folder.save(known)


@pytest.mark.parametrize("is_listed", [True, False], ids=["listed", "of an earlier release"])
@pytest.mark.parametrize("cleanup", ["delete", "compact"])
@pytest.mark.parametrize("first", [0, 2, 5])
def test_a_hole_is_reported_until_all_of_it_is_saved(tmp_path, first, cleanup, is_listed):
    cluster = DamagedCluster(range(first, first + 3), cleanup)
    for _ in range(2):
        (problem,) = run(cluster, tmp_path).problems
        assert problem.startswith(f"offsets {first} to {first + 2} of t/0 cannot be read, and were not saved: bad disk")
        if not is_listed:
            forget_holes(tmp_path)
    cluster.damaged = {first + 1}
    (problem,) = run(cluster, tmp_path).problems
    assert problem.startswith(f"offsets {first + 1} to {first + 1} of t/0")
    assert offsets(tmp_path) == [offset for offset in range(8) if offset != first + 1]
    assert (len(list(describe_holes(manifest(tmp_path).topics))), manifest(tmp_path).finished) == (1, -1)
    cluster.damaged.clear()
    cluster.end = 10
    assert run(cluster, tmp_path).problems == []
    assert offsets(tmp_path) == list(range(10))
    assert list(describe_holes(manifest(tmp_path).topics)) == []
    cluster.reads.clear()
    run(cluster, tmp_path)
    assert [offset for _, offset, _ in cluster.reads] == [9, 10]


def test_a_restore_names_the_hole_of_an_earlier_release(tmp_path):
    run(DamagedCluster([2, 3]), tmp_path)
    forget_holes(tmp_path)
    (sentence,) = describe_holes(manifest(tmp_path).topics)
    assert sentence.startswith("the backup lacks offsets 2 to 3 of t/0")


def test_the_gaps_of_compaction_are_no_holes(tmp_path):
    cluster = DamagedCluster([], "compact", superseded=(0, 3, 4))
    run(cluster, tmp_path)
    forget_holes(tmp_path)
    assert list(describe_holes(manifest(tmp_path).topics)) == []
    report = run(cluster, tmp_path)
    assert (report.problems, report.notes, report.new_records) == ([], [], 0)


def test_a_hole_ends_when_its_offsets_are_deleted(tmp_path):
    cluster = DamagedCluster([2, 3])
    run(cluster, tmp_path)
    cluster.damaged.clear()
    cluster.start = 4
    report = run(cluster, tmp_path)
    assert (report.problems, report.notes) == ([], ["offsets 2 to 3 of t/0 were deleted before they were saved"])
    assert run(cluster, tmp_path).notes == []


def test_a_hole_is_filled_if_the_log_begins_inside_its_batch(tmp_path):
    cluster = DamagedCluster([2, 3])
    cluster.start = 3
    run(cluster, tmp_path)
    both = encode_batch([(0, b"k", b"v", ())] * 2, base_timestamp=1, max_timestamp=1)
    stamp(both, base_offset=2, append_time=1, run_time=1, leader_epoch=1)
    repaired = fetched(both, 4, cluster)
    read = cluster.read
    cluster.read = lambda *place, **options: repaired if place[2] == 3 else read(*place, **options)
    assert (run(cluster, tmp_path).problems, offsets(tmp_path)) == ([], [2, 4, 5, 6, 7])


def test_a_hole_gets_no_records_of_another_history(tmp_path):
    cluster = DamagedCluster([2, 3])
    run(cluster, tmp_path)
    cluster.damaged.clear()
    cluster.epoch = 2
    cluster.errors[0, 8] = [Diverged("another history")]
    run(cluster, tmp_path)
    assert values(tmp_path) == [batch(offset, 2) for offset in range(8)]
    (old,) = old_folders(tmp_path)
    assert len(list((tmp_path / old).iterdir())) == 2


def test_a_compacted_copy_stays_if_its_successor_has_another_hole(tmp_path):
    cluster = DamagedCluster([2], "compact")
    run(cluster, tmp_path)
    cluster.damaged = {5}
    (note,) = run(cluster, tmp_path).notes
    (old,) = old_folders(tmp_path)
    assert f"the old copy stays in {old}" in note
    assert run(cluster, tmp_path).problems == []


def test_all_commands_fail_until_the_hole_is_filled(tmp_path, monkeypatch):
    read = BatchClient.read

    def damaged(client, topic, partition, offset, *rest, **options):
        if offset == 0:
            raise DataDamaged("bad disk", first=0, next=2)
        return read(client, topic, partition, offset, *rest, **options)

    with running_node(tmp_path / "node") as node:

        def command(name, *more):
            done = CliRunner().invoke(cli, [name, str(tmp_path / "saved"), *more, "--servers", node.servers])
            return done.exit_code, "offsets 0 to 1 of sales/0" in done.output

        def restored():
            node.admin.delete_topic("sales")
            outcome = command("restore")
            with Consumer(node.servers, "sales", start="earliest", until_end=True) as consumer:
                return outcome, [record.offset for record in consumer]

        node.admin.create_topic("sales", 1)
        with Producer(node.servers) as producer:
            for _ in range(4):
                producer.send("sales", b"sold").result(30)
        with monkeypatch.context() as patch:
            patch.setattr(BatchClient, "read", damaged)
            assert [command("backup"), command("backup"), command("restore", "--dry-run")] == [(1, True)] * 3
        shutil.copytree(tmp_path / "saved", tmp_path / "with-hole")
        assert [command("backup"), command("restore", "--dry-run")] == [(0, False)] * 2
        assert restored() == ((0, False), [0, 1, 2, 3])
        shutil.rmtree(tmp_path / "saved")
        (tmp_path / "with-hole").rename(tmp_path / "saved")
        assert restored() == ((1, True), [2, 3])

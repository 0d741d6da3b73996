"""Backups of clusters whose nodes die meanwhile, and into clusters of another size."""

from __future__ import annotations

from pathlib import Path

import pytest
from backup.cluster_content import content, positions

from zbroker import Admin, Consumer, Producer
from zbroker.backup import backup, partition_copier, restore, restore_job
from zbroker.testing.nodes import ClusterProcesses, running_node

pytestmark = pytest.mark.slow


def killer(cluster: ClusterProcesses, calls: int) -> partition_copier.Progress:
    """A run's progress that kills whoever leads the topic then."""
    left = calls

    def progress(size: int, done: int, count: int) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            leader = cluster.leader_of("sales")
            assert leader is not None
            cluster.kill(leader)

    return progress


@pytest.mark.long
def test_leaders_die_while_records_are_saved_and_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partition_copier, "CHUNK", 2000)
    monkeypatch.setattr(restore_job, "PIECE", 2000)
    saved = tmp_path / "saved"
    with ClusterProcesses(tmp_path / "source", session_timeout="5s") as source:
        source.admin.create_topic("sales", partitions=3)
        with Producer(source.servers) as producer:
            for at in range(3000):
                producer.send("sales", b"%d" % at, key=b"%d" % (at % 100))
                if at % 30 == 0:
                    producer.flush()
        with Consumer(source.servers, "sales", group="g", start="earliest") as consumer:
            consumer.poll(10)
            consumer.commit()
        report = backup(source.servers, saved, progress=killer(source, 10))
        assert report.problems == []
        before, committed = content(source.servers), positions(source.servers, "g")

    pieces = 0

    def count(size: int, done: int, count: int) -> None:
        nonlocal pieces
        pieces += 1

    with ClusterProcesses(tmp_path / "target", session_timeout="5s") as target:
        restore(target.servers, saved, dry_run=True, progress=count)
        restore(target.servers, saved, progress=killer(target, pieces + 10))
        assert content(target.servers) == before
        assert positions(target.servers, "g") == committed

    with running_node(tmp_path / "alone") as node:
        report = restore(node.servers, saved)
        assert report.notes == ["topic sales gets replicas=1 (it was 3), min_insync=1 (it was 2)"]
        assert content(node.servers)["sales"][1:] == before["sales"][1:]


def test_one_copy_in_a_cluster_is_said_and_there_may_be_more(tmp_path: Path) -> None:
    saved = tmp_path / "saved"
    with running_node(tmp_path / "alone") as node, Admin(node.servers) as admin:
        admin.create_topic("sales", replicas=1)
        backup(node.servers, saved)
    with ClusterProcesses(tmp_path / "cluster", 2, session_timeout="5s") as cluster:
        (told,) = restore(cluster.servers, saved, dry_run=True).notes
        assert "only one of the 2 nodes keeps each partition of sales (replicas=1)" in told
        assert "restore with --replicas 2" in told
        assert restore(cluster.servers, saved, replicas=1, dry_run=True).notes == []
        refused = restore(cluster.servers, saved, replicas=3, dry_run=True).refused
        assert refused.startswith("replicas: found 3, expected at most 2")
        report = restore(cluster.servers, saved, replicas=2)
        assert report.notes == ["topic sales gets replicas=2 (it was 1), min_insync=2 (it was 1)"]
        settings = cluster.admin.describe_topic("sales").settings
        assert (settings["replicas"], settings["min_insync"]) == (2, 2)

"""Backups of real nodes: what is restored is what was there, whatever happened between two runs."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from backup.cluster_content import content, ends, positions, records
from backup.commands import run

from zbroker import Admin, Consumer, Producer
from zbroker.backup import backup, backup_folder, partition_copier, restore, restore_job
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import BackupError, LimitReached, TopicExists, UnknownTopic
from zbroker.testing.nodes import NodeProcess, running_node, wait_for

pytestmark = pytest.mark.slow


@pytest.fixture
def source(tmp_path: Path) -> Iterator[NodeProcess]:
    """The node that is backed up."""
    with running_node(tmp_path / "source") as node:
        yield node


@pytest.fixture
def target(tmp_path: Path) -> Iterator[NodeProcess]:
    """An empty node."""
    with running_node(tmp_path / "target") as node:
        yield node


@pytest.fixture
def saved(tmp_path: Path) -> Path:
    """The backup's folder."""
    return tmp_path / "saved"


def create(node: NodeProcess, name: str, **settings: Any) -> None:
    with Admin(node.servers) as admin:
        admin.create_topic(name, **settings)


def send(node: NodeProcess, topic: str, count: int, **settings: Any) -> None:
    """Records of every kind, in several batches."""
    with Producer(node.servers, **settings) as producer:
        for at in range(count):
            producer.send(
                topic, None if at % 7 == 3 else b"%d " % at * (at % 50),
                key=None if at % 5 == 1 else b"" if at % 5 == 2 else b"key %d" % (at % 9),
                headers=[("unit", b"EUR"), ("unit", None)] if at % 3 else (),
                timestamp=1_600_000_000_000 + at * 1000 if at % 2 else None,
            )  # fmt: skip
            if at % 40 == 0:
                producer.flush()


# What comes back ---


@pytest.mark.smoke
def test_everything_comes_back_as_it_was(source: NodeProcess, target: NodeProcess, saved: Path) -> None:
    create(source, "sales", partitions=3, retention="forever", fsync="interval")
    create(source, "appended", timestamp="append")
    create(source, "empty", partitions=2)
    send(source, "sales", 300)
    send(source, "appended", 50, compression="zstd")
    with Consumer(source.servers, "sales", group="readers", start="earliest") as consumer:
        consumer.poll(10)
        consumer.commit()
    assert backup(source.servers, saved).problems == []
    send(source, "sales", 300, compression="lz4")
    with Consumer(source.servers, "sales", group="readers") as consumer:
        consumer.poll(10)
        consumer.commit()
    report = backup(source.servers, saved)
    assert (report.topics, report.partitions, report.groups) == (3, 6, 1)
    assert 0 < report.new_bytes < report.bytes
    assert backup(source.servers, saved).new_bytes == 0

    restore(target.servers, saved)
    assert content(target.servers) == content(source.servers)
    assert positions(target.servers, "readers") == positions(source.servers, "readers")
    # And on it goes, for producers and for the group.
    with Consumer(source.servers, "sales", group="readers", until_end=True) as consumer:
        left = sorted((one.partition, one.offset) for one in consumer)
    with Consumer(target.servers, "sales", group="readers", until_end=True) as consumer:
        assert sorted((one.partition, one.offset) for one in consumer) == left
    send(target, "sales", 50)
    assert len(records(target.servers, "sales")) == 650


def test_a_compacted_topic_keeps_its_holes_and_what_was_deleted_stays_so(
    source: NodeProcess, target: NodeProcess, saved: Path
) -> None:
    create(source, "prices", cleanup="compact", min_dirty=1, segment_age="1ms", tombstone_grace="0s")
    with Producer(source.servers) as producer:
        for at in range(200):
            producer.send("prices", b"%d" % at, key=b"k%d" % (at % 3)).result(30)
    backup(source.servers, saved)
    with Producer(source.servers) as producer:
        producer.send("prices", None, key=b"k1").result(30)
        producer.send("prices", b"other", key=b"k3").result(30)
        producer.send("prices", b"last", key=b"k4").result(30)
    there = {b"k0", b"k2", b"k3", b"k4"}

    def keys(node: NodeProcess) -> list[bytes]:
        return [record[3] for record in records(node.servers, "prices")]

    wait_for(lambda: sorted(keys(source)) == sorted(there), 30, "compaction")
    report = backup(source.servers, saved)  # in which the tombstone of k1 is gone, and k1 was saved
    assert report.problems == []
    restore(target.servers, saved)
    assert set(keys(target)) == there
    assert records(target.servers, "prices")[-1] == records(source.servers, "prices")[-1]
    assert ends(target.servers, "prices") == ends(source.servers, "prices")


def test_offsets_hold_where_records_were_removed(source: NodeProcess, target: NodeProcess, saved: Path) -> None:
    create(source, "sales", partitions=2)
    with Producer(source.servers) as producer:
        for at in range(100):
            producer.send("sales", b"%d" % at, partition=at % 2, timestamp=1000 + at).result(30)
    with Admin(source.servers) as admin:
        admin.delete_records("sales", 0, 20)
        backup(source.servers, saved)
        admin.delete_records("sales", 0, 30)
        admin.delete_records("sales", 1, 50)  # nothing is left, and the next record gets offset 50
    report = backup(source.servers, saved)
    assert report.removed_bytes > 0
    restore(target.servers, saved)
    assert ends(target.servers, "sales") == [(30, 50), (50, 50)]
    with BatchClient(target.servers) as client:
        (topic,) = client.metadata().topics
        assert [client.read(topic, number, 50, size=1)[0].removed_until for number in (0, 1)] == [1058, 1099]
    assert content(target.servers) == content(source.servers)
    with Producer(target.servers) as producer:
        assert producer.send("sales", b"x", partition=1).result(30).offset == 50


def test_a_group_still_reads_a_partition_that_was_added_before_the_backup(source, target, saved):
    create(source, "sales")
    with Admin(source.servers) as admin:
        admin.reset_group("billing", "latest", ["sales"])
        admin.alter_topic("sales", partitions=2)
    send(source, "sales", 10)
    backup(source.servers, saved)
    restore(target.servers, saved)
    with Consumer(target.servers, "sales", group="billing", until_end=True) as consumer:
        assert sorted(record.partition for record in consumer) == sorted(
            number for number, (_, end) in enumerate(ends(target.servers, "sales")) for _ in range(end)
        )
    assert ends(target.servers, "sales")[1][1] > 0


def test_what_the_cluster_removed_is_there_until_it_is_pruned(
    source: NodeProcess, target: NodeProcess, saved: Path
) -> None:
    create(source, "sales")
    create(source, "old")
    send(source, "old", 20)
    with Producer(source.servers) as producer:
        producer.send("sales", b"0").result(30)
        backup(source.servers, saved)
        producer.send("sales", b"1").result(30)
        with Admin(source.servers) as admin:
            admin.delete_records("sales", 0, 2)
            admin.delete_topic("old")
        producer.send("sales", b"2").result(30)
    report = backup(source.servers, saved)
    assert any("topic old was deleted" in sentence for sentence in report.notes)
    assert any("offsets 1 to 1 of sales/0 were deleted" in sentence for sentence in report.notes)

    restore(target.servers, saved, removed=True)
    assert [record[1] for record in records(target.servers, "sales")] == [0, 2]
    assert len(records(target.servers, "old")) == 20
    with Admin(target.servers) as admin:
        admin.delete_topic("sales")
        admin.delete_topic("old")
    restore(target.servers, saved)
    assert content(target.servers) == content(source.servers)
    restore(target.servers, saved, ["old"])  # who names it wants it back
    assert len(records(target.servers, "old")) == 20

    pruned = backup(source.servers, saved, prune=True)
    assert (pruned.removed_bytes, pruned.bytes < report.bytes) == (0, True)
    with pytest.raises(UnknownTopic, match="matches 'old'; name one that it has: sales"):
        restore(target.servers, saved, ["old"])
    assert {path.parts[-3][:5] for path in saved.rglob("*.log")} == {"sales"}


def test_a_topic_that_was_made_again_is_another_one(source: NodeProcess, target: NodeProcess, saved: Path) -> None:
    create(source, "sales", partitions=2)
    send(source, "sales", 100)
    backup(source.servers, saved)
    with Admin(source.servers) as admin:
        admin.delete_topic("sales")
        admin.create_topic("sales")
    send(source, "sales", 30)
    backup(source.servers, saved)
    restore(target.servers, saved)
    assert content(target.servers) == content(source.servers)


def test_an_earlier_topic_of_the_same_name_is_offered_and_comes_back(source: NodeProcess, saved: Path) -> None:
    create(source, "sales")
    send(source, "sales", 100)
    earlier = records(source.servers, "sales")
    backup(source.servers, saved)
    with Admin(source.servers) as admin:
        admin.delete_topic("sales")
        admin.create_topic("sales")
        send(source, "sales", 3)
        backup(source.servers, saved)
        with pytest.raises(TopicExists, match="also has an earlier topic sales, which was deleted, with up to 100"):
            restore(source.servers, saved, ["sales"])
        (note,) = restore(source.servers, saved, ["sales"], dry_run=True).notes
        new = run(source, "consume", "sales", "--from", "earliest", "--until-end", "--json").stdout
        admin.delete_topic("sales")
    with pytest.raises(UnknownTopic, match="name one that it has: sales@"):
        restore(source.servers, saved, ["sales@0"])
    assert run(source, *note.split("`")[1].split()[1:]).returncode == 0
    assert run(source, "produce", "sales", "--json", input=new).returncode == 0
    restored = records(source.servers, "sales")
    assert (restored[:100], len(restored)) == (earlier, 103)
    backup(source.servers, saved)
    (note,) = restore(source.servers, saved, ["sales"], dry_run=True).notes
    assert "with up to 3 records" in note, "the restored topic continues the first one, which is not offered again"


def test_only_the_topics_that_are_named(source: NodeProcess, target: NodeProcess, saved: Path) -> None:
    for name in ("sensors.hall", "sensors.yard", "sales"):
        create(source, name)
        send(source, name, 10)
    with Consumer(source.servers, "sales", group="g", start="earliest") as consumer:
        consumer.poll(10)
        consumer.commit()
    backup(source.servers, saved)
    send(source, "sales", 10)
    backup(source.servers, saved, ["sensors.*"])
    restore(target.servers, saved, ["sales", "*.yard"])
    assert {name: len(found[2]) for name, found in content(target.servers).items()} == {
        "sales": 10,
        "sensors.yard": 10,
    }
    assert positions(target.servers, "g") == positions(source.servers, "g")
    with pytest.raises(UnknownTopic):
        backup(source.servers, saved, ["nothing"])
    mistyped = backup(source.servers, saved, ["sales", "sensor.*"])
    assert mistyped.problems == ["no topic matches sensor.*: nothing was saved for it"]
    assert mistyped.topics == 1


# Who is there already ---


def test_who_waits_for_a_topic_begins_where_the_group_was(
    source: NodeProcess, target: NodeProcess, saved: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create(source, "sales")
    with Producer(source.servers) as producer:
        for at in range(100):
            producer.send("sales", b"%d" % at).result(30)
    with Consumer(source.servers, "sales", group="g", start="earliest") as consumer:
        consumer.poll(10, max_records=40)
        consumer.commit()
    backup(source.servers, saved)
    monkeypatch.setattr(restore_job, "PIECE", 1000)
    sent: list[int] = []
    create(target, "other")

    def meanwhile(size: int, done: int, count: int) -> None:
        """A machine begins to write as soon as there is a topic."""
        if done and not sent:
            sent.append(0)
            writer.start()

    def write() -> None:
        with Producer(target.servers) as producer:
            sent.append(producer.send("sales", b"new").result(60).offset)

    writer = threading.Thread(target=write)
    with Consumer(target.servers, "other", "s*", group="g", start="latest") as consumer:
        assert consumer.poll(1) == []
        restore(target.servers, saved, progress=meanwhile)
        found: list[int] = []
        wait_for(lambda: found.extend(one.offset for one in consumer.poll(0.1)) or len(found) == 61)
    writer.join()
    assert sent == [0, 100]
    assert found == list(range(40, 101))


def test_a_producer_that_outlives_its_cluster_disturbs_nobody(tmp_path: Path) -> None:
    """It goes on under the id that the old cluster gave it, beside producers whose ids the new one gives."""
    saved = tmp_path / "saved"
    with running_node(tmp_path / "source") as source:
        create(source, "sales")
        old = Producer(source.servers)
        for _ in range(10):
            old.send("sales", b"old").result(30)
        backup(source.servers, saved)
    with old, running_node(tmp_path / "target", port=source.port) as target:
        restore(target.servers, saved)
        with Producer(target.servers) as new:
            for _ in range(10):
                new.send("sales", b"new").result(30)
                old.send("sales", b"old").result(30)
        found = [record[4] for record in records(target.servers, "sales")]
    assert found == [b"old"] * 10 + [b"new", b"old"] * 10


def test_it_is_said_why_a_topic_is_closed(target: NodeProcess, saved: Path) -> None:
    with BatchClient(target.servers) as client:
        topic = client.begin_restore("sales", {}, "f" * 32)
        assert client.describe_topic("sales").restoring
        assert "a backup is being restored" in run(target, "topic", "describe", "sales").stdout
        skipped = run(target, "backup", str(saved))
        assert skipped.returncode == 1
        assert "error: topic sales was not saved: a backup is being restored" in skipped.stderr
        with subprocess.Popen(
            [sys.executable, "-m", "zbroker", "consume", "sales", "--until-end"],
            stderr=subprocess.PIPE, text=True, env={**os.environ, "ZBROKER_SERVERS": target.servers},
        ) as consumer:  # fmt: skip
            assert consumer.stderr is not None
            assert "a backup is being restored into topic 'sales'" in consumer.stderr.readline()
            client.end_restore(topic, {"retention": "1d"})
            assert consumer.wait(30) == 0
            assert consumer.stderr.read() == ""
        assert not client.describe_topic("sales").restoring


def test_pieces_are_as_small_as_the_nodes_frames(source: NodeProcess, saved: Path) -> None:
    create(source, "sales", max_batch="64KiB")
    with Producer(source.servers) as producer:
        for _ in range(40):
            producer.send("sales", os.urandom(50_000))
    backup(source.servers, saved)
    small = {"topics": {"max_batch": "64KiB"}, "limits": {"frame": "192KiB"}}
    with running_node(saved.parent / "small", **small) as target:
        restore(target.servers, saved)
        assert content(target.servers) == content(source.servers)


def test_a_cluster_that_has_such_topics_is_left_alone(source: NodeProcess, target: NodeProcess, saved: Path) -> None:
    for name in ("a", "b"):
        create(source, name)
        send(source, name, 10)
    backup(source.servers, saved)
    create(target, "B")
    with pytest.raises(TopicExists, match="nothing is restored: B"):
        restore(target.servers, saved)
    assert list(content(target.servers)) == ["B"]
    told = run(target, "restore", str(saved))
    assert told.returncode == 1
    assert told.stderr.endswith(f"written to B; run `zbroker topic delete B`, then `zbroker restore {saved}`\n")
    assert len(told.stderr.splitlines()) == 1
    restore(target.servers, saved, ["a"])
    assert set(content(target.servers)) == {"a", "B"}


@pytest.mark.parametrize("noted", [False, True])
def test_a_topic_that_was_deleted_comes_back_beside_the_others(source: NodeProcess, saved: Path, noted: bool) -> None:
    """Whether or not the backup ran since."""
    for name in ("prices", "sales"):
        create(source, name)
        send(source, name, 10)
    backup(source.servers, saved)
    before = records(source.servers, "sales")
    full = run(source, "restore", str(saved))
    assert "this cluster already has all topics of the backup, so name another cluster with --servers" in full.stderr
    with Admin(source.servers) as admin:
        admin.delete_topic("sales")
    if noted:
        backup(source.servers, saved)
    refused = run(source, "restore", str(saved))
    assert refused.returncode == 1
    assert "nothing is restored: prices; restore only what is missing" in refused.stderr
    command = refused.stderr.split("`")[1].split()
    assert command == ["zbroker", "restore", str(saved), "--topic", "sales"]
    mistyped = run(source, *command[1:-1], "salse")
    assert mistyped.stderr == (
        "zbroker: error: no topic in the backup matches 'salse' (did you mean 'sales'?); "
        "name one that it has: prices and sales\n"
    )
    assert run(source, *command[1:]).returncode == 0
    assert records(source.servers, "sales") == before


# Accidents ---


class Ended(Exception):
    """Something that ends a run in the middle."""


def ended_after(calls: int) -> partition_copier.Progress:
    """A run's progress that ends it."""
    left = calls

    def progress(size: int, done: int, count: int) -> None:
        nonlocal left
        left -= 1
        if left <= 0:
            raise Ended

    return progress


def test_whatever_ends_a_run_the_next_one_goes_on_from_there(
    source: NodeProcess, target: NodeProcess, saved: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create(source, "sales", partitions=3)
    send(source, "sales", 1000)
    monkeypatch.setattr(partition_copier, "CHUNK", 1000)
    monkeypatch.setattr(restore_job, "PIECE", 1000)
    with pytest.raises(Ended):
        backup(source.servers, saved, progress=ended_after(20))
    partial = restore(target.servers, saved, dry_run=True)
    assert partial.bytes > 0
    assert "newer records are missing in sales/0" in partial.notes[0]
    whole = backup(source.servers, saved)
    assert 0 < whole.new_bytes == whole.bytes - partial.bytes

    pieces = 0

    def count(size: int, done: int, count: int) -> None:
        nonlocal pieces
        pieces += 1

    restore(target.servers, saved, dry_run=True, progress=count)
    for more in (1, 20, 40):
        with pytest.raises(Ended):
            restore(target.servers, saved, progress=ended_after(pieces + more))
        plan = restore(target.servers, saved, dry_run=True)
        assert [topic.state for topic in plan.topics] == ["begun"]
    restore(target.servers, saved)
    assert content(target.servers) == content(source.servers)
    plan = restore(target.servers, saved)
    assert [topic.state for topic in plan.topics] == ["done"]


@pytest.mark.parametrize("command", ["backup", "restore"])
def test_ctrl_c_ends_it_though_nobody_answers(source: NodeProcess, saved: Path, command: str) -> None:
    backup(source.servers, saved)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        process = subprocess.Popen(
            [sys.executable, "-m", "zbroker", command, str(saved), "--timeout", "1000"],
            stderr=subprocess.PIPE, text=True,
            env={**os.environ, "ZBROKER_SERVERS": f"127.0.0.1:{silent.getsockname()[1]}"},
        )  # fmt: skip
        with process, silent.accept()[0]:
            process.send_signal(signal.SIGINT)
            _, told = process.communicate(timeout=20)
    assert process.returncode == 130, told
    assert told.startswith("zbroker: interrupted: ")
    assert len(told.splitlines()) == 1


def test_a_full_disk_leaves_the_last_state(source: NodeProcess, target: NodeProcess, saved: Path, monkeypatch) -> None:
    resource = pytest.importorskip("resource")
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")  # Python would keep a file that the limit has cut short
    create(source, "sales")
    send(source, "sales", 100)
    backup(source.servers, saved)
    before = content(source.servers)
    send(source, "sales", 2000)
    limit = 20_000
    full = run(
        source, "backup", str(saved),
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limit)),
    )  # fmt: skip
    assert full.returncode == 1, full
    assert "File too large" in full.stderr
    assert len(full.stderr.splitlines()) == 1
    restore(target.servers, saved)
    assert content(target.servers) == before
    assert backup(source.servers, saved).problems == []


def test_one_at_a_time(source: NodeProcess, saved: Path) -> None:
    create(source, "sales")
    backup(source.servers, saved)
    with backup_folder.BackupFolder(saved, create=True):
        told = run(source, "backup", str(saved))
        assert told.returncode == 1
        assert "another backup or restore is running" in told.stderr
    assert run(source, "backup", str(saved)).returncode == 0


def test_a_folder_of_another_cluster_is_left_alone(
    source: NodeProcess, target: NodeProcess, saved: Path, tmp_path: Path
) -> None:
    backup(source.servers, saved)
    before = (saved / "manifest.json").read_bytes()
    with pytest.raises(BackupError, match=r"of cluster 'test'.*; this cluster has no topic .* give another folder"):
        backup(target.servers, saved)
    assert (saved / "manifest.json").read_bytes() == before
    with pytest.raises(BackupError, match="is not a backup, and not empty"):
        backup(source.servers, tmp_path / "target")
    with pytest.raises(BackupError, match="is not a backup"):
        restore(target.servers, tmp_path / "target")
    with pytest.raises(BackupError, match=r"there is no folder .* on this computer"):
        restore(target.servers, tmp_path / "nas")


@pytest.mark.parametrize("damage", ["missing", "short", "flipped", "manifest"])
def test_damage_is_named_before_anything_is_restored(
    source: NodeProcess, target: NodeProcess, saved: Path, damage: str
) -> None:
    for name in ("a", "b"):
        create(source, name)
        send(source, name, 100)
    backup(source.servers, saved)
    file = next(saved.glob("topics/b-*/0/*.log"))
    if damage == "missing":
        file.unlink()
    elif damage == "short":
        os.truncate(file, file.stat().st_size - 1)
    else:
        file = saved / "manifest.json" if damage == "manifest" else file
        data = bytearray(file.read_bytes())
        data[len(data) // 2] ^= 1
        file.write_bytes(data)
    with pytest.raises(BackupError, match=file.name):
        restore(target.servers, saved)
    assert content(target.servers) == {}
    if damage != "manifest":
        restore(target.servers, saved, ["a"])
        assert list(content(target.servers)) == ["a"]


def test_a_dry_run_checks_all_of_it_against_the_cluster_that_was_backed_up(source: NodeProcess, saved: Path) -> None:
    for name in ("a", "b", "deleted"):
        create(source, name)
        send(source, name, 100)
    backup(source.servers, saved)
    with Admin(source.servers) as admin:
        admin.delete_topic("deleted")
    whole = run(source, "restore", str(saved), "--dry-run")
    assert whole.returncode == 0, whole.stderr
    assert f"every file of {saved} was read and is intact" in whole.stderr
    assert "refused" not in whole.stderr
    named = run(source, "restore", str(saved), "--dry-run", "--topic", "a")
    assert "a restore would be refused now: the cluster has topics of the same" in named.stderr

    backup(source.servers, saved)
    flipped, short = (next(saved.glob(f"topics/{name}-*/0/*.log")) for name in ("b", "deleted"))
    data = bytearray(flipped.read_bytes())
    data[len(data) // 2] ^= 1
    flipped.write_bytes(data)
    os.truncate(short, short.stat().st_size - 1)
    damaged = run(source, "restore", str(saved), "--dry-run")
    assert damaged.returncode == 1
    assert f"error: {flipped} is damaged after byte" in damaged.stderr
    assert f"error: {short} is cut short" in damaged.stderr
    assert f"error: {saved} is damaged in 2 files" in damaged.stderr
    assert "whole; the last" not in damaged.stderr
    assert run(source, "restore", str(saved), "--dry-run", "--topic", "a").returncode == 0


def test_a_dry_run_checks_the_folder_though_no_server_answers(source: NodeProcess, saved: Path) -> None:
    create(source, "a")
    send(source, "a", 10)
    backup(source.servers, saved)
    with socket.create_server(("127.0.0.1", 0)) as unused:
        nobody = f"127.0.0.1:{unused.getsockname()[1]}"
    report = restore(nobody, saved, dry_run=True, timeout=0.1)
    assert report.damaged == []
    assert nobody in report.refused
    next(saved.rglob("*.log")).unlink()
    assert len(restore(nobody, saved, dry_run=True, timeout=0.1).damaged) == 1


def test_the_records_behind_a_bad_block_are_saved(source, saved, monkeypatch):
    create(source, "sales")
    with Producer(source.servers) as producer:
        for _ in range(3):
            producer.send("sales", b"sold").result(30)
    read = BatchClient.read

    def fail_at_the_start(client, topic, partition, offset, *rest, **options):
        if offset == 0:
            raise LimitReached("the disk fails to read", unreadable=[0, 1])
        return read(client, topic, partition, offset, *rest, **options)

    monkeypatch.setattr(BatchClient, "read", fail_at_the_start)
    report = backup(source.servers, saved)
    assert report.new_records == 2
    assert "offsets 0 to 0 of sales/0 cannot be read, and were not saved: the disk fails" in report.problems[0]

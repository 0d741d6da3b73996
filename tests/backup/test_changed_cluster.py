"""What becomes of a backup when the cluster is not as it was: by script, with a client that is made up."""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from zbroker.backup import backup_folder, backup_job, partition_copier
from zbroker.backup.backup_job import BackupJob
from zbroker.backup.losses import join_copies
from zbroker.backup.manifest import OUTSIDE_CUT, Manifest, SavedTopic
from zbroker.backup.partition_copier import BackupReport
from zbroker.backup.topic_choice import choose_topics
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import (
    BackupError,
    DataDamaged,
    Diverged,
    OffsetOutOfRange,
    ServersUnreachable,
    TopicChanged,
    ZBrokerError,
)
from zbroker.protocol.batch import HEADER_SIZE, encode_batch, iter_batches, stamp
from zbroker.protocol.chunks import single_batches
from zbroker.protocol.messages import FetchReply, GroupOffset, MetadataReply, Partition, Topic


def batch(offset: int, epoch: int = 1) -> bytes:
    """A record whose value says where and when it was."""
    made = encode_batch([(0, b"k", b"%d of %d" % (offset, epoch), ())], base_timestamp=1, max_timestamp=1)
    stamp(made, base_offset=offset, append_time=1, run_time=1, leader_epoch=epoch)
    return bytes(made)


def fetched(chunk, next_offset, cluster):
    """Returns what `BatchClient.read` does."""
    reply = FetchReply(
        next_offset=next_offset, last_fetched_epoch=cluster.epoch, leader_epoch=cluster.epoch,
        high_watermark=cluster.end, log_start_offset=cluster.start, tombstones_removed_below=cluster.tombstones,
        removed_until=1 if cluster.start else None,
    )  # fmt: skip
    return reply, single_batches(chunk, iter_batches(chunk))


class Cluster:
    """A topic `t` whose partitions have a record an offset; `errors` are raised once for what is read there."""

    def __init__(self, partitions: int = 1, **settings: str) -> None:
        self.topics = [
            Topic(
                name="t", topic_id="t" * 32, settings={"cleanup": "delete", **settings},
                partitions=[Partition(partition=number) for number in range(partitions)],
            )
        ]  # fmt: skip
        self.epoch, self.start, self.end, self.tombstones = 1, 0, 5, 0
        self.errors: dict[tuple[int, int], list[ZBrokerError]] = {}
        self.committed_offset = -1
        self.reads: list[tuple[int, int, int]] = []

    def stopped_services(self) -> list[str]:
        return []

    def metadata(self) -> MetadataReply:
        return MetadataReply(cluster_id="c", cluster_name="lab", topics=self.topics)

    def with_deleted(self, _names: list[str]) -> MetadataReply:
        return MetadataReply()

    def describe_topic(self, name: str) -> Topic:
        raise AssertionError(f"without users, nothing can hide {name}")

    def transactions_topic(self) -> Topic:
        return Topic(name="__transactions", error="unknown_topic")

    def declared_queues(self) -> list[Any]:
        return []

    def groups(self) -> list[Any]:
        return [SimpleNamespace(name="g")]

    def committed(self, group: str) -> list[GroupOffset]:
        return [GroupOffset(topic_id="t" * 32, topic="t", offset=self.committed_offset)]

    def read(self, topic: Topic, partition: int, offset: int, epoch=-1, *, size: int, packs=False):
        self.reads.append((partition, offset, epoch))
        errors = self.errors.get((partition, offset))
        if errors:
            raise errors.pop(0)
        if offset < self.start:
            raise OffsetOutOfRange(start=self.start, end=self.end)
        more = offset < self.end
        return fetched(batch(offset, self.epoch) if more else b"", offset + more, self)

    def close(self) -> None:
        """Nothing waits."""


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.fixture
def saved(tmp_path: Path) -> Path:
    return tmp_path / "saved"


def run(cluster: Cluster, saved: Path, *, prune: bool = False) -> BackupReport:
    with backup_folder.BackupFolder(saved, create=True) as opened:
        made = BackupJob(cast(BatchClient, cluster), opened, lambda *_: None)
        return made.run([], prune=prune)


def manifest(saved: Path) -> Manifest:
    with backup_folder.BackupFolder(saved, create=False) as opened:
        found = opened.load()
    assert found is not None
    return found


def old_folders(saved: Path) -> list[str]:
    return [old.copy.folder for copy in manifest(saved).copies() for old in copy.earlier]


def values(saved: Path, partition: int = 0) -> list[bytes]:
    """What is saved of a partition, batch by batch."""
    with backup_folder.BackupFolder(saved, create=False) as opened:
        known = opened.load()
        assert known is not None
        copy = known.topics[0].partitions[partition]
        return [bytes(piece) for piece, _ in opened.batches(copy, 0, HEADER_SIZE)]


def files(saved: Path) -> Iterator[str]:
    return (str(path.relative_to(saved)) for path in sorted(saved.rglob("*.log")))


def test_another_history_takes_the_place_of_the_old_one_which_stays_aside(cluster: Cluster, saved: Path) -> None:
    run(cluster, saved)
    cluster.errors[0, 5] = [Diverged(epoch=1, end=3)]
    cluster.epoch, cluster.end = 2, 7
    report = run(cluster, saved)
    assert "has other records in t/0 than the backup" in report.notes[0]
    assert values(saved) == [batch(offset, 2) for offset in range(7)]
    old = old_folders(saved)
    assert [path for path in files(saved) if os.path.dirname(path) in old] != []


def test_pruning_keeps_the_only_copy_of_records_that_the_cluster_has_lost(cluster: Cluster, saved: Path) -> None:
    run(cluster, saved)
    old = list(files(saved))
    cluster.errors[0, 5] = [Diverged(epoch=1, end=3)]
    cluster.epoch = 2
    run(cluster, saved, prune=True)
    run(cluster, saved, prune=True)
    assert set(old) < set(files(saved))


def test_pruning_removes_an_old_copy_together_with_its_deleted_topic(cluster: Cluster, saved: Path) -> None:
    run(cluster, saved)
    cluster.errors[0, 5] = [Diverged(epoch=1, end=3)]
    cluster.epoch = 2
    run(cluster, saved)
    assert len(old_folders(saved)) == 1
    cluster.topics = []
    run(cluster, saved, prune=True)
    assert old_folders(saved) == []
    assert list(files(saved)) == []


def test_a_node_that_cannot_tell_whether_there_are_transactions_is_a_problem(cluster: Cluster, saved: Path) -> None:
    cluster.transactions_topic = lambda: Topic(name="__transactions", error="not_ready")
    (problem,) = run(cluster, saved).problems
    assert problem.startswith("transactions may be saved in part")
    assert len(values(saved)) == 5
    assert manifest(saved).topics[0].partitions[0].cut == OUTSIDE_CUT


def test_a_log_that_ends_before_its_backup_is_another_history(cluster: Cluster, saved: Path) -> None:
    run(cluster, saved)
    cluster.end = 2
    cluster.errors[0, 5] = [OffsetOutOfRange(start=0, end=2)]
    assert "its log ends before offset 5" in run(cluster, saved).notes[0]
    assert values(saved) == [batch(offset) for offset in range(2)]


def test_a_log_that_loses_its_end_while_it_is_read_is_reported(cluster: Cluster, saved: Path, monkeypatch) -> None:
    def read(*args: Any, **options: Any):
        chunk, cluster.end = Cluster.read(cluster, *args, **options), 2
        return chunk

    monkeypatch.setattr(cluster, "read", read)
    monkeypatch.setattr(cluster, "timeout", 0, raising=False)
    assert "waits for offset 5 of t/0, which now ends at 2" in run(cluster, saved).problems[0]
    assert values(saved) == [batch(0), batch(1)]


def test_an_old_copy_stays_until_the_new_one_is_whole(cluster: Cluster, saved: Path) -> None:
    run(cluster, saved)
    cluster.errors[0, 5] = [Diverged(epoch=1, end=3), Diverged(epoch=1, end=3)]
    cluster.errors[0, 3] = [BackupError("the disk is full")]
    cluster.epoch = 2
    with pytest.raises(BackupError):
        run(cluster, saved)
    assert values(saved) == [batch(offset) for offset in range(5)]
    assert old_folders(saved) == []
    run(cluster, saved)
    assert values(saved) == [batch(offset, 2) for offset in range(5)]
    assert len(old_folders(saved)) == 1


@pytest.mark.parametrize(("grace", "anew"), [("1d", False), ("0s", True)])
def test_keys_that_were_deleted_meanwhile_do_not_come_back(saved: Path, grace: str, anew: bool) -> None:
    """A tombstone behind the copy's end may be gone, but not within its grace."""
    cluster = Cluster(cleanup="compact", tombstone_grace=grace)
    run(cluster, saved)
    cluster.end, cluster.tombstones = 9, 8
    cluster.reads.clear()
    assert run(cluster, saved).notes == []
    assert [offset for _, offset, _ in cluster.reads] == [4, 5, *range(0 if anew else 6, 9)]
    assert values(saved) == [batch(offset) for offset in range(9)]
    assert len(list(files(saved))) == 1


def test_a_compacted_topic_is_read_to_where_it_ends_now(saved: Path) -> None:
    """A record may be gone because of one that came since the run began."""
    for cleanup, end in (("compact", 8), ("delete", 5)):
        cluster = Cluster(cleanup=cleanup)

        def read(*place: Any, cluster: Cluster = cluster, **size: int):
            chunk = Cluster.read(cluster, *place, **size)
            cluster.end = 8
            return chunk

        cluster.read = read  # type: ignore[method-assign]
        run(cluster, saved / cleanup)
        assert len(values(saved / cleanup)) == end


def test_records_that_expired_between_two_runs_are_a_hole(cluster: Cluster, saved: Path) -> None:
    run(cluster, saved)
    cluster.start, cluster.end = 8, 10
    report = run(cluster, saved)
    assert report.notes == ["offsets 5 to 7 of t/0 were deleted before they were saved"]
    assert values(saved) == [batch(offset) for offset in (0, 1, 2, 3, 4, 8, 9)]
    assert [name.rpartition("/")[2] for name in files(saved)] == [f"{0:020}.log", f"{8:020}.log"]
    assert report.removed_bytes > 0
    assert run(cluster, saved, prune=True).removed_bytes == 0
    assert values(saved) == [batch(8), batch(9)]


def test_records_that_were_deleted_up_to_the_middle_of_a_batch_are_no_other_history(
    cluster: Cluster, saved: Path
) -> None:
    """`restore --removed` has the old ones only where the copy goes on."""
    run(cluster, saved)
    cluster.start, cluster.end = 7, 9
    several = encode_batch([(0, b"k", b"v", ())] * 3, base_timestamp=1, max_timestamp=1)
    stamp(several, base_offset=6, append_time=1, run_time=1, leader_epoch=1)

    def read(topic: Topic, partition: int, offset: int, epoch: int = -1, *, size: int, packs: bool = False):
        if offset != 7:
            return Cluster.read(cluster, topic, partition, offset, epoch, size=size)
        return fetched(several, 9, cluster)

    cluster.read = read  # type: ignore[method-assign]
    assert run(cluster, saved).notes == ["offsets 5 to 6 of t/0 were deleted before they were saved"]
    assert values(saved) == [*(batch(offset) for offset in range(5)), bytes(several)]


def test_what_cannot_be_read_is_told_and_the_rest_is_saved(saved: Path) -> None:
    cluster = Cluster(partitions=3)
    cluster.errors[0, 2] = [DataDamaged("bad disk", first=2, next=4)]
    cluster.errors[1, 1] = [ServersUnreachable("nobody leads it")]
    report = run(cluster, saved)
    assert sorted(report.problems) == [
        "offsets 2 to 3 of t/0 cannot be read, and were not saved: bad disk. Each backup asks for them again",
        "partition t/1 was not saved to its end: nobody leads it",
    ]
    assert [len(values(saved, number)) for number in range(3)] == [3, 1, 5]
    assert manifest(saved).finished == -1
    assert run(cluster, saved).problems == []
    assert [len(values(saved, number)) for number in range(3)] == [5, 5, 5]


def test_a_silent_node_is_not_waited_for_again_and_again(saved: Path) -> None:
    cluster = Cluster(partitions=50)
    for number in range(50):
        cluster.errors[number, 0] = [ServersUnreachable("no answer")]
    with pytest.raises(ServersUnreachable):
        run(cluster, saved)
    assert len(cluster.reads) < 20


def test_a_topic_that_is_deleted_meanwhile_is_no_problem(cluster: Cluster, saved: Path) -> None:
    cluster.errors[0, 3] = [TopicChanged("made again")]
    report = run(cluster, saved)
    assert (report.notes, report.problems) == (["topic t was deleted in the cluster"], [])
    assert len(values(saved)) == 3


def test_no_position_points_behind_what_is_saved(cluster: Cluster, saved: Path) -> None:
    cluster.committed_offset = 4
    assert run(cluster, saved).notes == []
    assert manifest(saved).groups["g"][0].offset == 4
    cluster.committed_offset = 99
    assert "the saved records end at 5" in run(cluster, saved).notes[0]
    assert manifest(saved).groups["g"][0].offset == 5


@pytest.mark.parametrize("ends", [True, False])
def test_no_position_of_an_earlier_run_points_behind_a_shorter_log(ends: bool, saved: Path) -> None:
    """A restore brings the lost records back, so the group goes on among them."""
    cluster = Cluster(partitions=2)
    cluster.committed_offset = 4
    run(cluster, saved)
    cluster.errors[0, 5] = [Diverged(epoch=1, end=2)]
    cluster.epoch, cluster.end = 2, 2
    first_done = threading.Event()

    def read(topic: Topic, partition: int, *place: int, size: int, packs: bool = False):
        if partition == 1:
            assert first_done.wait(20)
            raise ServersUnreachable("no answer") if ends else BackupError("the disk is full")
        return Cluster.read(cluster, topic, partition, *place, size=size)

    def groups() -> list[Any]:
        raise ServersUnreachable("no answer")

    cluster.read = read  # type: ignore[method-assign]
    cluster.groups = groups  # type: ignore[method-assign]
    with backup_folder.BackupFolder(saved, create=True) as opened:
        made = BackupJob(
            cast(BatchClient, cluster),
            opened,
            lambda _size, done, _count: done and first_done.set(),
        )
        with contextlib.nullcontext() if ends else pytest.raises(BackupError):
            made.run([], prune=False)
    with backup_folder.BackupFolder(saved, create=False) as opened:
        known = opened.load()
        assert known is not None
        list(join_copies(opened, known, known.topics[0], [], removed=False))
    assert (known.groups["g"][0].offset, known.topics[0].partitions[0].end_offset) == (4, 7)


def test_one_at_a_time_also_where_there_are_no_locks(
    cluster: Cluster, saved: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fcntl = pytest.importorskip("fcntl")

    def has_none(*_: Any) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", has_none)
    run(cluster, saved)
    with backup_folder.BackupFolder(saved, create=True), pytest.raises(BackupError) as refused:
        run(cluster, saved)
    assert f"process {os.getpid()} on " in str(refused.value)
    held = saved / "lock.held"
    assert str(refused.value).endswith(f"delete {held}")
    assert not held.exists()
    assert run(cluster, saved).problems == []


def test_a_write_that_failed_is_never_counted(cluster: Cluster, saved: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What was appended may be lost with it, though the next flush succeeds."""
    run(cluster, saved)
    cluster.end = 9
    flush = os.fsync

    def fails_once(descriptor: int) -> None:
        monkeypatch.setattr(os, "fsync", flush)
        raise OSError(28, "No space left on device")

    original = cluster.read

    def read(*place: Any, **size: int):
        if place[2] == 8:
            monkeypatch.setattr(os, "fsync", fails_once)
            monkeypatch.setattr(partition_copier, "SAVE_EVERY", 0.0)
        return original(*place, **size)

    cluster.read = read  # type: ignore[method-assign]
    with pytest.raises(BackupError, match=r"No space left on device.*free some space"):
        run(cluster, saved)
    assert values(saved) == [batch(offset) for offset in range(5)]
    cluster.read = original  # type: ignore[method-assign]
    assert run(cluster, saved).new_records == 4


def test_what_is_being_restored_is_not_pruned(cluster: Cluster, saved: Path) -> None:
    """A restore was interrupted, and the nightly `backup --prune` comes before it is started again."""
    run(cluster, saved)
    (deleted,) = cluster.topics
    again = Topic(
        name="t", topic_id="u" * 32, settings={"cleanup": "delete"},
        partitions=[Partition(partition=0)], restored_from=deleted.topic_id, restoring=True,
    )  # fmt: skip
    cluster.topics = [again]
    run(cluster, saved, prune=True)
    assert values(saved) == [batch(offset) for offset in range(5)]
    again.restoring = False
    run(cluster, saved, prune=True)
    assert [topic.topic_id for topic in manifest(saved).topics] == [again.topic_id]


def test_of_deleted_topics_of_one_name_the_newest_is_restored() -> None:
    topics = [SavedTopic("t", name * 32, {}, deleted=True) for name in "abc"]
    chosen = choose_topics(Manifest("c", "lab", topics=topics), ["t"], removed=False)
    assert chosen == [topics[-1]]


def test_a_topic_that_was_made_again_in_small_letters_takes_the_old_ones_place() -> None:
    """A cluster has only one of them at a time."""
    topics = [SavedTopic("Sales", "a" * 32, {}, deleted=True), SavedTopic("sales", "b" * 32, {})]
    made = Manifest("c", "lab", topics=topics)
    assert choose_topics(made, [], removed=True) == [topics[1]]
    assert choose_topics(made, ["Sales"], removed=True) == [topics[0]]


@pytest.mark.slow
def test_a_second_ctrl_c_does_not_count_half_a_piece(
    cluster: Cluster, saved: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It ends the wait for those at work, one of whom has written a piece and not yet said so."""
    written, counted = threading.Event(), threading.Event()
    append, save = backup_folder.BackupFolder.append, backup_folder.BackupFolder.save
    workers: list[threading.Thread] = []

    def slow_append(self: backup_folder.BackupFolder, *piece: Any) -> None:
        append(self, *piece)
        written.set()
        counted.wait(0.2)

    def tell_save(self: backup_folder.BackupFolder, made: Manifest) -> None:
        save(self, made)
        if written.is_set():
            counted.set()

    def interrupted(jobs: Iterable[Callable[[], None]], _abort: Callable[[], None]) -> None:
        workers.extend(threading.Thread(target=job) for job in jobs)
        workers[0].start()
        written.wait(10)
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(backup_folder.BackupFolder, "append", slow_append)
        patched.setattr(backup_folder.BackupFolder, "save", tell_save)
        patched.setattr(backup_job, "run_parallel", interrupted)
        cluster.errors[0, 1] = [BackupError("the client is closed")]
        patched.setattr(threading, "excepthook", lambda _: None)
        with pytest.raises(KeyboardInterrupt):
            run(cluster, saved)
        workers[0].join(10)
    run(cluster, saved)
    assert values(saved) == [batch(offset) for offset in range(5)]


@pytest.mark.parametrize("damage", ["missing", "short"])
@pytest.mark.parametrize("more", [0, 3])
def test_files_that_are_missing_or_cut_short_are_told_and_what_is_new_is_saved(
    cluster: Cluster, saved: Path, damage: str, more: int
) -> None:
    run(cluster, saved)
    file = next(saved.rglob("*.log"))
    whole = file.read_bytes()
    if damage == "missing":
        file.unlink()
        told = f"{file} is missing"
    else:
        os.truncate(file, len(whole) - 1)
        told = f"{file} is cut short: it has {len(whole) - 1} of {len(whole)} bytes"
    cluster.end += more
    cluster.start = 5  # so the file cannot be saved again
    for new in (more, 0):
        report = run(cluster, saved)
        assert (report.damaged, report.problems, report.new_records) == ([told], [], new)
    assert file.exists() == (damage == "short")
    file.write_bytes(whole)
    assert run(cluster, saved).damaged == []
    assert values(saved) == [batch(offset) for offset in range(5 + more)]


def test_a_disk_that_cannot_read_a_file_is_damage(cluster: Cluster, saved: Path) -> None:
    run(cluster, saved)
    file = next(saved.rglob("*.log"))
    size = file.stat().st_size
    file.unlink()
    file.mkdir()  # it opens no better than a bad sector
    known = manifest(saved)
    known.topics[0].partitions[0].files[0].size = min(size, file.stat().st_size)
    with (
        backup_folder.BackupFolder(saved, create=False) as opened,
        pytest.raises(BackupError, match="cannot be read: Is a directory"),
    ):
        next(opened.batches(known.topics[0].partitions[0], 0, HEADER_SIZE))

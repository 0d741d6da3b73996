"""The migration of the first release's folders: interrupted, on a full disk, and over torn and damaged logs."""

import errno
import json
import random
import re
import shutil
import tracemalloc
from collections import Counter
from pathlib import Path
from unittest.mock import ANY

import pytest
from msgspec import msgpack
from released.releases import FIRST, HERE, LAST, SECOND
from released.stored import extract, files_of, in_first_layout, snapshot_of, unpack

from zbroker.core.groups import records as group_records
from zbroker.core.log import checkpoint, durable_file, file_names, recovery
from zbroker.core.log.cleaner import state as cleaner_state
from zbroker.core.log.segment import DamagedRange
from zbroker.core.log.settings import LogSettings
from zbroker.core.log.verifier import scan_segment
from zbroker.core.metadata import records as metadata_records
from zbroker.errors import DataFolderError, UnsupportedVersion
from zbroker.node.disk import data_folder_info
from zbroker.node.disk.data_folder import DataFolder
from zbroker.node.disk.files import RealFiles
from zbroker.node.disk.migration import folder as migration
from zbroker.node.disk.migration import records
from zbroker.node.disk.migration.segments import STAGED
from zbroker.protocol import first_batch
from zbroker.protocol.batch import encode_batch, stamp
from zbroker.testing.simulator.disk import PowerLost, SimulatedDisk

LOG = "topics/t/0"


def ignore(*_, **__):
    pass


def disk_with(files, seed=0):
    disk = SimulatedDisk(random.Random(seed))
    for path, data in files.items():
        disk.make_folder(file_names.parent(path))
        disk.write(path, 0, [data])
        disk.flush(path)
        while path:
            path = file_names.parent(path)
            disk.flush_folder(path)
    return disk


def logs_on(disk):
    paths = (f"{folder}/{name}" for folder in migration.log_folders(disk) for name in disk.list(folder))
    return {path: disk.read(path, 0, disk.size(path)) for path in paths}


def stage(disk):
    migration.discard(disk)
    migration.stage(disk, ignore, clean_shutdown_token=7)


def migrated(files):
    disk = disk_with(files)
    stage(disk)
    migration.swap(disk)
    return disk


# Interruptions ---


@pytest.mark.slow
@pytest.mark.parametrize("crash", ["lose_power", "restart"])
def test_a_crash_at_each_step_leaves_the_old_folder_or_leads_to_the_new_one(crash):
    stored = files_of(FIRST, "1-killed")
    old = {str(Path(*path.parts[2:])): data for path, data in stored.items() if len(path.parts) > 3}
    new = logs_on(migrated(old))
    disk = disk_with(old)
    for step in (stage, migration.swap):
        before, crashes = disk.copy(), 0
        while True:
            disk.restore(before)
            disk.crash_at = disk.operations + crashes + 1
            try:
                step(disk)
            except PowerLost:
                crashes += 1
                getattr(disk, crash)()
            else:
                break
            if step is stage:
                assert {path: data for path, data in logs_on(disk).items() if not path.endswith(STAGED)} == old
                stage(disk)
                disk.lose_power()
            migration.swap(disk)
            disk.lose_power()
            assert logs_on(disk) == new
        disk.lose_power()
        assert crashes > 50


@pytest.fixture
def folder(tmp_path):
    return unpack(FIRST, "1-stopped", tmp_path) / "node1" / "data"


def fail_with(number):
    def fail(*_, **__):
        raise OSError(number, errno.errorcode[number])

    return fail


def test_a_read_error_ends_a_migration_before_it_changes_a_log(folder, monkeypatch):
    before = {path: path.read_bytes() for path in folder.rglob("*.log")}
    read = RealFiles.read
    fail = fail_with(errno.EIO)
    monkeypatch.setattr(RealFiles, "read", lambda *given: fail() if "topics/" in given[1] else read(*given))
    with pytest.raises(DataFolderError, match=r"fails to read .* no record is lost"):
        DataFolder(folder, "node1")
    assert {path: path.read_bytes() for path in folder.rglob("*.log")} == before


def test_a_start_finishes_a_migration_that_ended_while_files_were_swapped(folder, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(RealFiles, "remove", fail_with(errno.EIO))
        with pytest.raises(DataFolderError, match=r"migrating it failed .* no record is lost"):
            DataFolder(folder, "node1")
    assert json.loads((folder / "node.json").read_text())["format"] == 2, "the first release refuses it"
    assert data_folder_info.summarize(folder, "node1") == "of the first release"
    events = []
    opened = DataFolder(folder, "node1", lambda event, **_: events.append(event))
    opened.close()
    assert events == ["migrated"]
    assert opened.clean_shutdown_token
    assert "migrating" not in (folder / "node.json").read_text()
    assert not [*folder.rglob(f"*{STAGED}"), *folder.rglob("*.index"), *folder.rglob("ballot")]


@pytest.mark.parametrize(
    ("place", "name", "fault", "sentence"),
    [
        (shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(1, 1, 4096), "takes 1MiB beside .* make room"),
        (RealFiles, "flush_folder", fail_with(errno.ENOSPC), "migrating it failed"),
    ],
)
def test_without_room_the_old_folder_stays_as_it_is(folder, monkeypatch, place, name, fault, sentence):
    before = snapshot_of(folder)
    monkeypatch.setattr(place, name, fault)
    with pytest.raises(DataFolderError, match=sentence):
        DataFolder(folder, "node1")
    assert {path: data for path, data in snapshot_of(folder).items() if path.name != "lock"} == before


def test_a_folder_on_which_the_second_release_failed_to_start_is_migrated(folder):
    identity = json.loads((folder / "node.json").read_text())
    del identity["starts"]
    (folder / "node.json").write_text(json.dumps(identity | {"start": 1_790_000_000, "clean": 0}))
    (folder / "metadata/cluster-id").write_bytes(b"of a cluster that it began")
    cluster = (folder / "metadata/cluster").read_bytes()
    DataFolder(folder, "node1").close()
    assert (folder / "metadata/cluster-id").read_bytes() == cluster


@pytest.mark.parametrize("case", ["stopped", "killed"])
def test_metadata_that_the_second_release_has_cut_are_refused(tmp_path, case):
    """The second release was started on these folders of the first. It cut the metadata log of the killed node."""
    data = extract("cut", SECOND, tmp_path) / case
    if case == "killed":
        before = snapshot_of(data) | {Path("lock"): ANY}
        with pytest.raises(DataFolderError, match=r"450fbdc. was started on it, .* remove .*/cluster-id"):
            DataFolder(data, "node1")
        assert snapshot_of(data) == before
        (data / "metadata/cluster-id").unlink()
    DataFolder(data, "node1").close()
    assert json.loads((data / "node.json").read_text())["format"] == 2


def test_topics_on_another_disk_stay_there_and_other_files_are_left_alone(folder, tmp_path):
    (folder / "topics").rename(tmp_path / "large")
    (folder / "topics").symlink_to(tmp_path / "large")
    notes = [folder / "topics/.DS_Store", next(folder.glob("topics/*/0")) / "notes.txt"]
    for path in notes:
        path.write_text("mine")
    DataFolder(folder, "node1").close()
    assert (folder / "topics").is_symlink()
    assert [path.read_text() for path in notes] == ["mine", "mine"]
    assert data_folder_info.summarize(folder, "node1").startswith("of cluster ")


# Torn and damaged logs ---

SIZE = 88 + 1400
"""Of each batch of `old_batches`."""


def old_batches(first, behind):
    batches = []
    for offset in range(first, behind):
        batch = encode_batch([(0, None, b"x" * 1392, ())], base_timestamp=5, max_timestamp=5)
        stamp(batch, base_offset=offset, append_time=1000 + offset, run_time=0, leader_epoch=1)
        batches.append(in_first_layout(batch))
    assert {len(batch) for batch in batches} == {SIZE}
    return b"".join(batches)


def old_log(segments, *, flushed, start=0, unflushed=-1, folder=LOG):
    body = msgpack.encode([False, start, flushed, 1000, -1, [[0, 0, 1000, 5]], [], unflushed])
    files = {file_names.path(folder, base, file_names.LOG): data for base, data in segments.items()}
    return files | ({} if flushed is None else {f"{folder}/checkpoint": durable_file.encode(checkpoint.MAGIC, body)})


def spoiled(data, at, junk):
    return data[:at] + junk + data[at + len(junk) :]


WHOLE = old_batches(0, 6)
HOLE = spoiled(WHOLE, 3072, bytes(512))
"""A sector of the batch at offset 2 has not reached the disk."""


@pytest.mark.parametrize(
    ("segments", "flushed", "readable", "damaged", "end"),
    [
        pytest.param({0: WHOLE}, 0, [0, 1, 2, 3, 4, 5], [], 6, id="whole"),
        pytest.param({0: WHOLE[:-9]}, 2, [0, 1, 2, 3, 4], [], 5, id="torn tail"),
        pytest.param({0: HOLE}, 2, [0, 1], [], 2, id="hole in a write that was not flushed"),
        pytest.param({0: HOLE, 6: old_batches(6, 8)}, 1, [0, 1], [], 2, id="and a segment behind it"),
        pytest.param({0: HOLE}, 3, [0, 1, 3, 4, 5], [(2, 3)], 6, id="hole below the checkpoint"),
        pytest.param({0: HOLE}, None, [0, 1, 3, 4, 5], [(2, 3)], 6, id="hole without a checkpoint"),
        pytest.param({0: spoiled(WHOLE, 2 * SIZE + 4, b"\3")}, 0, [0, 1, 3, 4, 5], [(2, 3)], 6, id="flipped version"),
        pytest.param({0: spoiled(WHOLE, 6 * SIZE - 9, b"y")}, 0, [0, 1, 2, 3, 4], [(5, 6)], 6, id="last payload"),
        pytest.param({0: WHOLE[: 4 * SIZE]}, 6, [0, 1, 2, 3], [(4, 6)], 6, id="flushed batches are gone"),
        pytest.param({0: WHOLE[:SIZE], 4: old_batches(4, 6)}, 6, [0, 4, 5], [(1, 4)], 6, id="a segment is gone"),
        pytest.param({0: WHOLE[:SIZE], 4: old_batches(4, 6)}, 1, [0], [], 1, id="a segment's end never arrived"),
    ],
)
def test_a_log_ends_before_a_torn_write_and_keeps_what_follows_damage(segments, flushed, readable, damaged, end):
    disk = migrated(old_log(segments, flushed=flushed))
    log = recovery.recover(disk, LOG, LogSettings())
    assert (offsets_in(disk, log), log.damaged, log.end_offset, log.torn_bytes) == (readable, damaged, end, 0)
    unread = sum(len(data) for path, data in logs_on(disk).items() if path.endswith(".unread"))
    assert unread == sum(map(len, segments.values())) - len(readable) * SIZE, "no byte is destroyed"


def offsets_in(disk, log, folder=LOG):
    paths = [file_names.path(folder, segment.base_offset, file_names.LOG) for segment in log.segments]
    found = [each for path in paths for each in scan_segment(disk, path) if not isinstance(each, DamagedRange)]
    return [each.header.base_offset for each in found if each.payload_intact]


def test_a_hole_that_the_first_release_went_on_behind_is_damage():
    log = recovery.recover(migrated(old_log({0: HOLE}, flushed=6, unflushed=2)), LOG, LogSettings())
    assert (log.damaged, log.end_offset) == ([(2, 3)], 6)


def test_deleted_records_stay_deleted():
    disk = migrated(old_log({0: old_batches(0, 2), 2: old_batches(2, 6)}, flushed=6, start=3))
    log = recovery.recover(disk, LOG, LogSettings())
    assert (log.start_offset, log.end_offset, log.damaged) == (3, 6, [])
    assert file_names.offsets(disk.list(LOG), file_names.LOG) == [2]


def test_an_interrupted_swap_of_compaction_is_finished_and_tombstones_wait_anew():
    files = old_log({0: b"replaced", 2: b"replaced", 4: old_batches(4, 6)}, flushed=6)
    files[file_names.path(LOG, 0, ".log.tmp")] = old_batches(0, 4)
    state = [4, 4, 1, [[4, 1_790_000_000_000]], 0, -1, [[0, 4 * SIZE, 1003, 5], [0, 2]], -1]
    files[f"{LOG}/compaction"] = durable_file.encode(cleaner_state.MAGIC, msgpack.encode(state))
    disk = migrated(files)
    log = recovery.recover(disk, LOG, LogSettings())
    assert offsets_in(disk, log) == [0, 1, 2, 3, 4, 5]
    assert log.cleaner_state == cleaner_state.CleanerState(4, 4, 1, [cleaner_state.TombstoneHorizon(4, 0)])


def test_an_interrupted_full_truncation_is_finished():
    files = old_log({0: WHOLE}, flushed=6)
    files[f"{LOG}/compaction"] = durable_file.encode(cleaner_state.MAGIC, msgpack.encode([0, 0, 0, [], 0, -1, None, 3]))
    disk = migrated(files)
    log = recovery.recover(disk, LOG, LogSettings())
    assert (log.start_offset, log.end_offset, offsets_in(disk, log)) == (3, 3, [])


def test_a_log_of_the_other_release_is_refused_and_not_cut():
    disk = disk_with(old_log({0: WHOLE}, flushed=0))
    before = logs_on(disk)
    with pytest.raises(UnsupportedVersion, match="header of 88 bytes, not of 100"):
        recovery.recover(disk, LOG, LogSettings())
    assert logs_on(disk) == before
    with pytest.raises(UnsupportedVersion, match="header of 100 bytes, not of 88"):
        stage(migrated(before))


@pytest.mark.long
@pytest.mark.slow
def test_ten_times_the_data_takes_ten_times_the_work_in_the_same_memory(tmp_path):
    def migrate(batches):
        root, moved = tmp_path / str(batches), Counter()
        (root / LOG).mkdir(parents=True)
        for path, data in old_log({0: old_batches(0, batches)}, flushed=0).items():
            (root / path).write_bytes(data)

        class Counting(RealFiles):
            def read(self, path, position, length):
                moved.update(calls=1, size=length)
                return super().read(path, position, length)

        files = Counting(root)
        tracemalloc.start()
        try:
            stage(files)
            migration.swap(files)
            return moved, tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
            files.close()

    (small, small_peak), (large, large_peak) = migrate(1500), migrate(15_000)
    assert 9 * small["size"] < large["size"] < 11 * small["size"]
    assert large["calls"] < 11 * small["calls"]
    assert large_peak < 1.2 * small_peak


# Names ---


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (
            {"kind": "leader_appointed", "leader": None, "epoch": 2, "isr": ["a"], "disk": "d"},
            metadata_records.LeaderChanged("t", 0, None, 2, ["a"], needed_disk="d"),
        ),
        ({"kind": "recovery_began", "epoch": 2}, metadata_records.UncleanRecoveryStarted("t", 0, 2)),
        (
            {"kind": "log_reported", "node": "a", "incarnation": 3, "end": 5, "last_epoch": 1, "tail": 9},
            metadata_records.LogEndReported("t", 0, "a", 3, 5, 1),
        ),
        (
            {"kind": "leader_recovered", "leader": "a", "epoch": 2, "end": 5, "lost_from": 4},
            metadata_records.UncleanLeaderElected("t", 0, "a", 2, 5, 4),
        ),
        ({"kind": "voter_replacing", "node": "a"}, metadata_records.VoterReplacementChanged("a")),
    ],
)
def test_rare_metadata_records_keep_their_meaning(old, new):
    value = msgpack.encode({"topic_id": "t", "partition": 0} | old)
    assert metadata_records.decode(records.Metadata().record(None, value)) == new


@pytest.mark.parametrize(
    ("key", "old", "new"),
    [
        (["group", "g"], {"epoch": 3, "empty_since": 1_790_000_000_000}, group_records.GroupValue(3, empty_since=0)),
        (
            ["member", "g", "m"],
            {"epoch": 3, "topics": ["t"], "instance": "i", "client": "c", "release_timeout": 9},
            group_records.MemberValue(3, ["t"], instance_id="i", client_id="c", rebalance_timeout=9),
        ),
        (
            ["offset", "g", "t", 0],
            {"offset": 7, "epoch": 2, "note": "n", "time": 99, "member": "m", "number": 4},
            group_records.OffsetValue(7, 2, "n", 99, "m", 4),
        ),
    ],
)
def test_records_of_groups_keep_every_field(key, old, new):
    key = msgpack.encode(key)
    assert group_records.decode(key, records.group_record(key, msgpack.encode(old))).value == new


@pytest.mark.parametrize("codec", range(3))
def test_a_batch_gets_todays_layout(codec):
    first, current = (
        bytes.fromhex(re.search(rf"^batch {codec} (\w+)", (HERE / "data" / name).read_text(), re.M)[1])
        for name in (f"batches-{FIRST}.txt", f"wire-{LAST}.txt")
    )
    assert (first_batch.to_current(first), in_first_layout(current)) == (current, first)

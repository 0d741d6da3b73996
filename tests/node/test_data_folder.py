"""The data folder: one node at a time, of one identity, of one format."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from zbroker.errors import DataFolderError
from zbroker.node.disk.data_folder import DataFolder
from zbroker.node.disk.disk_monitor import DiskMonitor
from zbroker.testing.nodes import wait_for


def test_the_identity_is_written_once_and_kept(tmp_path: Path) -> None:
    first = DataFolder(tmp_path / "deep" / "data", "node1")
    first.close()
    second = DataFolder(tmp_path / "deep" / "data", "node1")
    second.close()
    assert first.disk_id == second.disk_id
    assert len(bytes.fromhex(first.disk_id)) == 16


def test_a_start_that_crashed_while_it_wrote_the_identity_is_no_obstacle(tmp_path: Path) -> None:
    (tmp_path / "node.partial").write_text('{"form')
    DataFolder(tmp_path, "node1").close()
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["node.json", "reserve"]


def test_the_names_of_new_folders_are_on_disk_before_the_identity(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flushed: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda file: flushed.append(os.fstat(file).st_ino))
    data = tmp_path / "new" / "also" / "data"
    DataFolder(data, "a").close()
    at = flushed.index((data / "node.json").stat().st_ino)
    above = {path.stat().st_ino for path in (data.parent, data.parent.parent, tmp_path)}
    assert above <= {*flushed[:at]}
    flushed.clear()
    DataFolder(data, "a").close()
    assert tmp_path.stat().st_ino not in flushed, "once is enough"


def test_two_folders_have_two_identities(tmp_path: Path) -> None:
    folders = [DataFolder(tmp_path / name, "node1") for name in ("a", "b")]
    for folder in folders:
        folder.close()
    assert folders[0].disk_id != folders[1].disk_id


def test_a_second_node_is_refused_and_told_who_holds_the_folder(tmp_path: Path) -> None:
    held = DataFolder(tmp_path, "node1")
    with pytest.raises(DataFolderError, match=rf"in use by another node \(process {os.getpid()}\)"):
        DataFolder(tmp_path, "node1")
    held.close()
    DataFolder(tmp_path, "node1").close()


def test_the_lock_is_removed_in_order_and_does_not_outlive_its_process(tmp_path: Path) -> None:
    folder = DataFolder(tmp_path, "node1")
    assert (tmp_path / "lock").exists()
    folder.close()
    assert not (tmp_path / "lock").exists()
    script = (
        "import os, sys, pathlib; from zbroker.node.disk.data_folder import DataFolder; "
        "DataFolder(pathlib.Path(sys.argv[1]), 'node1'); os._exit(9)"
    )
    assert subprocess.run([sys.executable, "-c", script, str(tmp_path)], check=False).returncode == 9
    assert (tmp_path / "lock").exists()
    DataFolder(tmp_path, "node1").close()


def test_another_nodes_folder_is_refused(tmp_path: Path) -> None:
    DataFolder(tmp_path, "node1").close()
    with pytest.raises(DataFolderError, match="belongs to node 'node1', not to 'node2'"):
        DataFolder(tmp_path, "node2")


def test_a_newer_format_is_refused(tmp_path: Path) -> None:
    DataFolder(tmp_path, "node1").close()
    identity = json.loads((tmp_path / "node.json").read_text())
    (tmp_path / "node.json").write_text(json.dumps({**identity, "format": 5, "software": "9.1"}))
    with pytest.raises(DataFolderError, match=r"has format 5, and this version knows 4; start zbroker 9\.1"):
        DataFolder(tmp_path, "node1")


@pytest.mark.parametrize("text", ["", "{", "[]", '{"format": 1}', "null", '{"format": 1, "node": "node1"}'])
def test_a_damaged_identity_is_refused_not_replaced(tmp_path: Path, text: str) -> None:
    (tmp_path / "node.json").write_text(text)
    with pytest.raises(DataFolderError, match="is damaged"):
        DataFolder(tmp_path, "node1")
    assert (tmp_path / "node.json").read_text() == text


def test_a_folder_of_something_else_is_refused_and_left_as_it_was(tmp_path: Path) -> None:
    (tmp_path / "holiday.jpg").write_bytes(b"")
    with pytest.raises(DataFolderError, match=r"is not empty and has no node\.json \(it holds holiday\.jpg\)"):
        DataFolder(tmp_path, "node1")
    assert os.listdir(tmp_path) == ["holiday.jpg"]


@pytest.mark.parametrize(
    "name",
    ["lost+found", ".DS_Store", ".snapshot", "@eaDir", "#recycle", "System Volume Information", "notes.txt~"],
)  # fmt: skip
def test_what_volumes_and_desktops_leave_is_no_obstacle(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    (tmp_path / name / "something").touch()
    DataFolder(tmp_path, "node1").close()
    assert (tmp_path / "node.json").exists()


def test_a_home_folder_is_refused_though_it_has_only_hidden_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".profile").touch()
    with pytest.raises(DataFolderError, match="it is a home folder"):
        DataFolder(tmp_path, "node1")
    with pytest.raises(DataFolderError, match=r"it holds .*, "):
        DataFolder(Path("/"), "node1")


def test_the_folder_above_a_nodes_is_refused_and_the_nodes_named(tmp_path: Path) -> None:
    DataFolder(tmp_path / "node1", "node1").close()
    with pytest.raises(DataFolderError, match=f"one that is there is {tmp_path}/node1"):
        DataFolder(tmp_path, "node1")


def test_logs_without_an_identity_are_not_taken_for_an_empty_folder(tmp_path: Path) -> None:
    DataFolder(tmp_path, "node1").close()
    (tmp_path / "metadata").mkdir()
    (tmp_path / "node.json").unlink()
    with pytest.raises(DataFolderError, match=r"has lost its node\.json"):
        DataFolder(tmp_path, "node1")


def test_a_folder_that_cannot_be_made_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(DataFolderError, match="cannot be used"):
        DataFolder(tmp_path / "file" / "data", "node1")


def test_a_later_start_has_a_larger_number_and_a_clean_stop_is_told_once(tmp_path: Path) -> None:
    first = DataFolder(tmp_path, "node1")
    assert first.clean_shutdown_token == 0
    first.record_clean_shutdown(77)
    first.close()
    second = DataFolder(tmp_path, "node1")
    assert second.clean_shutdown_token == 77
    assert second.disk_id == first.disk_id
    assert second.incarnation > first.incarnation
    second.close()  # as after a crash: nothing was noted
    third = DataFolder(tmp_path, "node1")
    assert third.clean_shutdown_token == 0
    assert third.incarnation > second.incarnation
    third.close()


def test_a_start_on_an_older_node_json_has_a_larger_number_all_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = 1_800_000_000
    monkeypatch.setattr("time.time", lambda: float(clock))
    DataFolder(tmp_path, "node1").close()
    old = (tmp_path / "node.json").read_text()
    clock += 100
    later = DataFolder(tmp_path, "node1")
    later.close()
    clock += 100
    (tmp_path / "node.json").write_text(old)
    again = DataFolder(tmp_path, "node1")
    again.close()
    assert again.incarnation > later.incarnation


def test_a_clock_that_was_set_back_does_not_make_a_start_an_earlier_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    incarnations = []
    for clock in (4_102_444_800, 0, 1_800_000_000, 1 << 40):
        monkeypatch.setattr("time.time", lambda clock=clock: float(clock))
        folder = DataFolder(tmp_path, "node1")
        folder.close()
        incarnations.append(folder.incarnation)
    assert incarnations == sorted(set(incarnations))
    assert incarnations[-1] < 1 << 63


def test_two_starts_on_copies_of_one_folder_have_two_numbers(tmp_path: Path) -> None:
    DataFolder(tmp_path / "a", "node1").close()
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    a, b = DataFolder(tmp_path / "a", "node1"), DataFolder(tmp_path / "b", "node1")
    a.close()
    b.close()
    assert a.disk_id == b.disk_id
    assert a.incarnation != b.incarnation


@pytest.mark.parametrize("how", ["removed", "emptied", "moved", "exchanged"])
def test_a_node_notices_that_its_folder_is_gone(tmp_path: Path, how: str) -> None:
    """What it writes from then on goes to files without a name, and would be acknowledged."""
    path = tmp_path / "data"
    folder = DataFolder(path, "node1")
    assert folder.exists()
    if how == "removed":
        shutil.rmtree(path)
    elif how == "emptied":
        (path / "node.json").unlink()
    else:
        path.rename(tmp_path / "old")
    if how == "exchanged":
        shutil.copytree(tmp_path / "old", path)
    assert not folder.exists()
    watch = DiskMonitor(folder)
    wait_for(lambda: watch.error)
    assert "removed or moved" in str(watch.error)
    folder.close()


def test_a_damaged_journal_is_reported_while_a_log_still_waits_for_its_replay(tmp_path: Path) -> None:
    folder = DataFolder(tmp_path, "node1")
    (tmp_path / "journal").mkdir()
    (tmp_path / "journal/damaged").touch()
    watch = DiskMonitor(folder)
    assert wait_for(lambda: watch.set_aside) == ["journal"]
    watch.close()
    folder.close()


def test_records_that_are_set_aside_as_packs_are_reported(tmp_path: Path) -> None:
    folder = DataFolder(tmp_path, "node1")
    aside = tmp_path / "set-aside/t-0-start-1"
    aside.mkdir(parents=True)
    (aside / "00000000000000000040.pack").touch()
    watch = DiskMonitor(folder)
    assert wait_for(lambda: watch.set_aside) == [aside.name]
    watch.close()
    folder.close()


def test_a_folder_is_for_its_owner_alone_unless_it_was_given_to_a_group(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o750)
    usual = tmp_path / "usual"
    usual.mkdir()
    usual.chmod(0o755)
    for folder, mode in ((tmp_path / "new", 0o700), (usual, 0o700), (shared, 0o750)):
        DataFolder(folder, "node1").close()
        assert folder.stat().st_mode & 0o777 == mode

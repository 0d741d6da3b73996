"""A backup's folder, without a cluster."""

from __future__ import annotations

import errno
import os
import re
from pathlib import Path

import pytest

from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.manifest import Manifest
from zbroker.errors import BackupError


def test_a_new_backup_cannot_vanish_with_its_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flushed: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda file: flushed.append(os.fstat(file).st_ino))
    path = tmp_path / "new" / "also" / "backup"
    with BackupFolder(path, create=True) as folder:
        assert folder.load() is None
        folder.save(Manifest("c", "lab"))
        names_in = (path, path.parent, path.parent.parent, tmp_path)
        assert {each.stat().st_ino for each in names_in} <= {*flushed}
        flushed.clear()
        folder.save(Manifest("c", "lab"))
    assert tmp_path.stat().st_ino not in flushed, "once is enough"


def test_a_first_backup_that_found_no_room_is_started_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def is_full(_file: int) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched, BackupFolder(tmp_path, create=True) as folder:
        patched.setattr(os, "fsync", is_full)
        assert folder.load() is None
        with pytest.raises(BackupError, match="free some space"):
            folder.save(Manifest("c", "lab"))
    (tmp_path / "manifest.tmp").write_bytes(b"{")  # as a crash leaves it
    with BackupFolder(tmp_path, create=True) as folder:
        assert folder.load() is None
        folder.save(Manifest("c", "lab"))


def test_a_first_backup_that_fails_leaves_no_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(file: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    path = tmp_path / "new" / "backup"
    with BackupFolder(path, create=True):
        assert path.exists()  # and then no server answers, for example
    assert list(tmp_path.iterdir()) == []
    monkeypatch.setattr(os, "fsync", fail)
    with (
        BackupFolder(path, create=True) as folder,
        pytest.raises(BackupError, match="No space left"),
    ):
        folder.save(Manifest("c", "lab"))
    assert list(tmp_path.iterdir()) == []


def test_a_folder_that_was_there_stays_when_the_first_backup_fails(tmp_path: Path) -> None:
    with BackupFolder(tmp_path, create=True):
        assert list(tmp_path.iterdir()) != []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("folder", ["nas", "nas/backups/plant", "link/plant"])
def test_no_backup_goes_below_a_mount_point_without_its_share(tmp_path, monkeypatch, folder):
    (tmp_path / "nas").mkdir()
    (tmp_path / "link").symlink_to("nas")
    (tmp_path / "fstab").write_text(f"//nas/plant {tmp_path}/nas/ cifs user=binder 0 0\n")
    monkeypatch.setattr("zbroker.base.mounts.FSTAB", tmp_path / "fstab")
    with pytest.raises(BackupError, match="is not mounted"):
        BackupFolder(tmp_path / folder, create=True)
    assert not list((tmp_path / "nas").iterdir())


def test_only_a_created_parent_is_worth_a_warning(tmp_path):
    with BackupFolder(tmp_path / "plant", create=True) as folder:
        assert folder.new_parent is None
    with BackupFolder(tmp_path / "backups/site/plant", create=True) as folder:
        assert folder.new_parent == tmp_path / "backups"


@pytest.mark.parametrize("later", ["nas/plant", "nas/tuesday/plant", "nas", "link/plant"])
def test_a_share_that_was_mounted_by_hand_is_missed(tmp_path, monkeypatch, later):
    share = tmp_path / "nas"
    mounted = {share}
    monkeypatch.setattr(os.path, "ismount", lambda path: Path(path) in mounted)
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    (tmp_path / "link").symlink_to("nas")

    def back_up(name):
        with BackupFolder(tmp_path / name, create=True) as folder:
            folder.save(Manifest("c", "lab"))

    back_up("nas/plant")
    (share / "plant").rename(share / "last-year")
    back_up("nas/plant")
    share.rename(tmp_path / "unmounted")
    share.mkdir()
    mounted.clear()
    with pytest.raises(BackupError, match="nas was mounted at an earlier backup") as refusal:
        back_up(later)
    assert not list(share.iterdir())
    back_up("local")
    os.remove(re.search(r"delete (\S+)", str(refusal.value))[1])
    back_up(later)
    assert (tmp_path / later / "manifest.json").exists()

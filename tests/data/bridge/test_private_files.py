"""What a bridge creates on its machine is for its own account."""

import os
from unittest.mock import Mock

import pytest
from support.bridges import fill

from zbroker.data.archive.folders import check_archive
from zbroker.data.archive.store import ArchiveError, FolderStore


@pytest.fixture(autouse=True)
def _usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode(path):
    return path.stat().st_mode & 0o777


@pytest.mark.parametrize("form", ["{}", "file:{}?uri=true"])
def test_a_new_sqlite_file_is_private_and_an_existing_one_keeps_its_mode(servers, topic, run, tmp_path, form):
    file = tmp_path / "plant.db"
    words = f"topic:{topic}", f"sql:sqlite:///{form.format(file)}", "--table", "t", "--group", topic, "--until-end"
    fill(servers, topic, [b'{"a": 1}'])
    assert (run(*words)[0], mode(file)) == (0, 0o600)
    file.chmod(0o664)
    assert (run(*words)[0], mode(file)) == (0, 0o664)


@pytest.mark.parametrize("exists", [False, True])
def test_only_the_top_folder_of_a_new_archive_is_private(servers, topic, run, tmp_path, exists):
    top = tmp_path / "archive"
    if exists:
        top.mkdir()
    fill(servers, topic, [b'{"a": 1}'])
    assert run(f"topic:{topic}", f"parquet:{top}", "--group", topic, "--until-end")[0] == 0
    assert mode(top) == (0o755 if exists else 0o700)
    assert {mode(path) for path in top.rglob("*")} == {0o755, 0o644}


def test_another_account_learns_how_to_be_let_into_an_archive():
    store = Mock(FolderStore, location="plant")
    store.get.side_effect = PermissionError
    with pytest.raises(ArchiveError, match="may not read the archive plant; its owner can"):
        check_archive(store)

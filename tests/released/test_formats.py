"""Nothing is added between nodes without a feature level, and what a newer version stored is refused untouched."""

import json
import sqlite3

import msgspec
import pytest
from released.releases import HERE, LAST, OLDEST_PEER, SECOND
from released.shared_names import shared_names
from released.stored import snapshot_of, unpack

from zbroker import AppFailed, ConfigError
from zbroker.backup import manifest
from zbroker.core.log import durable_file
from zbroker.core.metadata.raft import snapshot_file
from zbroker.errors import DataFolderError, UnsupportedVersion
from zbroker.node.disk.data_folder import DataFolder
from zbroker.protocol.features import ADDED, MIN_LEVEL
from zbroker.shared.security.keys import cluster_key, read_key
from zbroker.streams.task.progress import FORMAT
from zbroker.streams.worker.sqlite_store import SqliteStore


@pytest.mark.parametrize(("commit", "level"), [(OLDEST_PEER, MIN_LEVEL), (LAST, 18)])
def test_all_that_nodes_share_is_known_to_a_release_or_has_a_higher_feature_level(commit, level):
    released = set((HERE / f"data/shared-names-{commit}.txt").read_text().split())
    added = {name for name in ADDED if ADDED[name] > level}
    today = shared_names(with_level=added)
    assert released - today == set(), "stored data and older nodes still use these"
    without_level = {name for name in today - released if added.isdisjoint((name, name.partition(".")[0]))}
    assert without_level == set(), "see zbroker/protocol/features.py"
    assert all(level > MIN_LEVEL for level in ADDED.values())


def test_a_newer_folder_is_refused_before_a_byte_is_written(tmp_path):
    folder = unpack(SECOND, "1-killed", tmp_path) / "node1" / "data"
    (folder / "node.json").write_text(json.dumps({"format": 5, "software": "7", "everything": "else differs"}))
    before = snapshot_of(folder)
    with pytest.raises(DataFolderError, match="has format 5, and this version knows 4; start zbroker 7, which wrote"):
        DataFolder(folder, "node1")
    assert snapshot_of(folder) == before


def test_an_intact_snapshot_of_another_form_is_not_called_damaged():
    with pytest.raises(UnsupportedVersion, match="does not understand"):
        snapshot_file.decode(durable_file.encode(snapshot_file.MAGIC, msgspec.msgpack.encode([1, 2])), "snapshot")


def test_a_newer_backup_names_the_version_that_it_needs():
    with pytest.raises(UnsupportedVersion, match=r"has format 60, .* use zbroker 7, which wrote it"):
        manifest.decode(manifest.encode(manifest.Manifest("id", "lab", format=60, software="7")), "manifest.json")


def test_a_newer_key_file_is_not_called_damaged(tmp_path):
    file = tmp_path / "cluster.key"
    cluster_key(file).write()
    text = file.read_text()
    file.write_text(text.replace("format: 1\n", ""))
    assert read_key(file).is_cluster_key
    file.write_text(text.replace("format: 1", "format: 2"))
    with pytest.raises(ConfigError, match="has format 2, and this zbroker knows up to 1"):
        read_key(file)


def test_newer_local_state_is_not_deleted_as_damaged(tmp_path):
    database = sqlite3.connect(tmp_path / "task.sqlite")
    database.executescript(f"PRAGMA user_version = {FORMAT + 1}; CREATE TABLE state (other BLOB);")
    database.close()
    before = snapshot_of(tmp_path)
    with pytest.raises(AppFailed, match=f"has format {FORMAT + 1}, and this zbroker knows up to {FORMAT}"):
        SqliteStore(tmp_path / "task.sqlite")
    assert snapshot_of(tmp_path) == before

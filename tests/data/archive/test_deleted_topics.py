"""A deleted topic's records in an archive: queries note them, a command removes them, and nothing else is removed."""

from __future__ import annotations

import click
import pytest
from support.archives import Archive, data_files

from zbroker.backup import backup, restore
from zbroker.cli import terminal
from zbroker.cli.root import cli
from zbroker.data.archive.store import FolderStore
from zbroker.testing.nodes import running_node

MARCH_3 = 1_772_496_000_000
LONG_AGO = "2020-01-01"


def notes(archive, sql="from T", **options):
    found = []
    archive.query(sql, on_basis=found.append, **options)
    return found[0].notes


@pytest.fixture
def purge(capsys):
    def purge(archive, *options):
        arguments = ["topic", "purge-deleted", archive.topic, "--archive", str(archive.root), *options]
        with pytest.raises(SystemExit) as end:
            cli.main([*arguments, "--servers", archive.servers], prog_name="zbroker")
        return end.value.code, *capsys.readouterr()

    return purge


def load(archive, first, end, **options):
    archive.record(first, end, **options)
    assert archive.catch_up() == ""


def recreate(admin, topic):
    admin.delete_topic(topic)
    admin.create_topic(topic, 1)


def assert_kept(archive, purge):
    before = data_files(archive.folder)
    assert notes(archive) == ()
    status, _, said = purge(archive, "--yes")
    assert (status, "has no records of a deleted topic" in said) == (0, True)
    assert data_files(archive.folder) == before


@pytest.mark.parametrize("is_archived_again", [False, True])
def test_a_wrong_import_is_noted_and_purged(is_archived_again, archive, name, admin, purge):
    admin.create_topic(name, 2)
    load(archive, 0, 2, partition=0, timestamps=[MARCH_3, MARCH_3 + 1000])
    load(archive, 2, 3, partition=1, timestamps=[MARCH_3])
    wrong = data_files(archive.folder)
    recreate(admin, name)
    archive.record(3, 5)
    if is_archived_again:
        archive.catch_up()
    [note] = notes(archive)
    assert "includes 3 records of a deleted topic" in note
    assert f"zbroker topic purge-deleted {name} --archive {archive.root}" in note
    assert notes(archive, "from T where _timestamp > '2026-03-05'") == ()

    status, listed, said = purge(archive)
    assert (status, "add --yes" in said) == (1, True)
    assert [line.split()[:2] for line in listed.splitlines()[1:]] == [[str(wrong[0]), "2"], [str(wrong[1]), "1"]]
    assert "2026-03-03 00:00:00  2026-03-03 00:00:01" in listed
    assert sorted(archive.numbers()) == [0, 1, 2, 3, 4]

    assert "removed 3 records" in purge(archive, "--yes")[2]
    assert (archive.numbers(), notes(archive, start=LONG_AGO)) == ([3, 4], ())
    load(archive, 5, 6)
    admin.delete_records(name, 0, 3)
    assert (archive.numbers(), notes(archive, start=LONG_AGO)) == ([3, 4, 5], ())


def test_a_purge_asks_and_looks_again(archive, topic, admin, servers, purge, tmp_path, monkeypatch):
    def restore_meanwhile(*_, **__):
        admin.delete_topic(topic)
        restore(servers, tmp_path / "backup", [topic])
        return True

    load(archive, 0, 2)
    backup(servers, tmp_path / "backup", [topic])
    admin.delete_topic(topic)
    assert "create the new topic first" in purge(archive, "--yes")[2]
    admin.create_topic(topic)
    monkeypatch.setattr(terminal, "can_ask", lambda: True)
    for answer in (lambda *_, **__: False, restore_meanwhile):
        monkeypatch.setattr(click, "confirm", answer)
        status, _, said = purge(archive)
        assert (status, "nothing was changed" in said, len(data_files(archive.folder))) == (1, True, 1)


def test_an_interrupted_purge_leaves_no_gap(archive, topic, admin, purge, monkeypatch):
    def delete_one(store, path):
        monkeypatch.undo()
        store.delete(path)
        raise OSError("the share is gone")

    load(archive, 0, 1)
    load(archive, 1, 2)
    recreate(admin, topic)
    load(archive, 2, 3)
    monkeypatch.setattr(FolderStore, "delete", delete_one)
    assert purge(archive, "--yes")[0] == 1
    [note] = notes(archive, start=LONG_AGO)
    assert "includes 1 record of a deleted topic" in note
    assert purge(archive, "--yes")[0] == 0
    assert archive.numbers() == [2]


@pytest.mark.parametrize("is_lost", [False, True], ids=["whole backup", "older backup"])
def test_records_from_before_a_restore_stay(is_lost, archive, topic, admin, servers, purge, run, tmp_path):
    load(archive, 0, 2)
    backup(servers, tmp_path / "backup", [topic])
    if is_lost:
        load(archive, 2, 3)
    before = archive.numbers()
    admin.delete_topic(topic)
    restore(servers, tmp_path / "backup", [topic])
    assert_kept(archive, purge)
    archive.record(3, 5)
    archive.catch_up()
    assert_kept(archive, purge)

    recreate(admin, topic)
    load(archive, 5, 6)
    assert "includes 2 records" in notes(archive)[0]
    assert "removed 2 records" in purge(archive, "--yes")[2]
    assert (archive.numbers(), notes(archive, start=LONG_AGO)) == ([*before, 5], ())
    load(archive, 6, 7)
    assert_kept(archive, purge)
    admin.create_topic(f"{topic}_copy")
    assert "warning" not in run(f"parquet:{archive.folder}", f"topic:{topic}_copy")[1]


def test_records_of_a_lost_cluster_stay(archive, topic, run, purge, tmp_path):
    load(archive, 0, 2)
    with running_node(tmp_path / "new", topics={"fsync": "never"}) as node:
        node.admin.create_topic(topic)
        archive = Archive(node.servers, run, topic, archive.root)
        assert_kept(archive, purge)
        load(archive, 2, 3)
        assert_kept(archive, purge)
        recreate(node.admin, topic)
        assert "removed 1 record" in purge(archive, "--yes")[2]
        assert (archive.numbers(), notes(archive, start=LONG_AGO)) == ([0, 1], ())

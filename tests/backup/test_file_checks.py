"""Each run verifies a share of the saved files, and saves a damaged one again without trading a record for that."""

from __future__ import annotations

import os

import pytest
from backup.test_changed_cluster import run
from backup.test_losses import Log, restored

from zbroker.backup import backup_folder, file_checks
from zbroker.errors import DataDamaged


def damage(path, batch=2):
    """Changes a byte of one of a file's batches, which are all of one size."""
    data = bytearray(path.read_bytes())
    data[data.index(b"ZBAT", 1) * batch + 102] ^= 1
    path.write_bytes(data)


@pytest.fixture
def log(tmp_path):
    made = Log("abcde")
    run(made, tmp_path)
    return made


@pytest.fixture
def file(log, tmp_path):
    return next(tmp_path.rglob("*.log"))


@pytest.mark.parametrize("spoil", [damage, os.unlink, lambda path: os.truncate(path, 150)], ids=["byte", "gone", "cut"])
def test_a_damaged_file_is_saved_again(log, file, tmp_path, spoil):
    spoil(file)
    log.write("f")
    report = run(log, tmp_path)
    (warning,) = report.warnings
    assert (str(file) in warning, "saved again" in warning) == (True, True)
    assert (report.damaged, report.problems, report.new_records, report.records) == ([], [], 1, 6)
    assert (restored(tmp_path).records, run(log, tmp_path).warnings) == ("abcdef", [])


def test_all_files_get_their_turn_although_each_run_adds_more(tmp_path, monkeypatch):
    monkeypatch.setattr(backup_folder, "FILE_SIZE", 1)
    monkeypatch.setattr(file_checks, "CHECKED_BYTES", 2 * file_checks.FILE_COST)
    read = []
    monkeypatch.setattr(file_checks, "_find_damage", lambda _folder, _copy, file: read.append(file.base_offset))
    log = Log("abcde")
    for _ in range(5):
        run(log, tmp_path)
        log.write("xyz")
    assert read == [0, 1, 2, 3, 4, 0, 1, 5]


def test_records_before_the_damage_stay_although_the_cluster_has_deleted_them(log, file, tmp_path):
    damage(file)
    log.start = 2
    assert run(log, tmp_path).damaged == []
    assert restored(tmp_path, removed=True).records == "abcde"


def test_only_pruning_gives_up_records_that_the_cluster_has_deleted(log, file, tmp_path, monkeypatch):
    damage(file, 0)
    log.start = 2
    content = file.read_bytes()
    assert "--prune saves the others" in run(log, tmp_path).warnings[0]
    monkeypatch.setattr(file_checks, "CHECKED_BYTES", 0)  # known damage does not wait for its turn
    (sentence,) = run(log, tmp_path).damaged
    assert (str(file) in sentence, file.read_bytes()) == (True, content)
    log.start = 3
    assert run(log, tmp_path, prune=True).damaged == []
    assert restored(tmp_path).records == "...de"


@pytest.mark.parametrize("new_epoch", [True, False])
def test_a_file_gets_no_records_of_another_history(log, file, tmp_path, new_epoch):
    whole = file.read_bytes()
    damage(file)
    log.lose(1, "vwxyz", new_epoch=new_epoch)
    for _ in range(2):
        (sentence,) = run(log, tmp_path).damaged
        assert str(file) in sentence
    file.write_bytes(whole)
    assert (run(log, tmp_path).damaged, restored(tmp_path).records) == ([], "abcdevwxyz")


def test_a_repair_that_fails_changes_nothing(log, file, tmp_path):
    damage(file)
    content = file.read_bytes()
    log.errors[0, 3] = [DataDamaged("bad disk", first=3, next=4)]
    assert len(run(log, tmp_path).damaged) == 1
    assert (list(tmp_path.rglob("*.log")), file.read_bytes()) == ([file], content)
    assert (run(log, tmp_path).damaged, restored(tmp_path).records) == ([], "abcde")


def test_a_deleted_key_does_not_come_back_if_its_tombstone_was_damaged(tmp_path):
    log = Log("abAcd", cleanup="compact", tombstone_grace="1d")
    run(log, tmp_path)
    damage(next(tmp_path.rglob("*.log")))
    log.compact(0, 2)
    log.tombstones = 3
    assert (run(log, tmp_path).damaged, restored(tmp_path).records) == ([], ".b.cd")

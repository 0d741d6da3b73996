"""A view's archive loses the records of the rows that an erasure deletes, and no others."""

from __future__ import annotations

from unittest import mock

import pyarrow.parquet
import pytest
from data.views.test_reopened_rows import DAILY, FIRST, correct, expire
from support.archives import Archive
from support.patience import PATIENCE

from zbroker.backup import backup, restore
from zbroker.client.admin import erase_operations
from zbroker.client.admin.partition_history import find_topic
from zbroker.data.bridge.parquet import partition
from zbroker.data.views.output import Output
from zbroker.shared.topics import DAY
from zbroker.testing.nodes import wait_for

SUMS = "select _key as k, sum(n)::int as n from T group by all having sum(n) < 100"


@pytest.fixture
def archived(site, servers, run, tmp_path):
    """Brings a view's archive up to date, and returns each key's first letter and its `n`, in the log's order."""

    def archived(view="V", *, is_restored=False):
        archive = Archive(servers, run, site.named(view), tmp_path / "archive", group=site.named(view) + "-archive")
        said = archive.catch_up()
        assert "was restored" in said if is_restored else not said
        rows = [
            row for file in archive.folder.glob("*.parquet") for row in pyarrow.parquet.read_table(file).to_pylist()
        ]
        return [(row["_key"].strip('["')[0], row.get("n")) for row in sorted(rows, key=lambda row: row["_offset"])]

    return archived


def send_and_refresh(site, sql, *records, **options):
    for key, n in records:
        site.send({"n": n}, key=key, at=FIRST)
    site.refresh(sql, **options)


def test_an_erased_keys_versions_and_tombstone_go_and_other_deleted_rows_stay(site, archived):
    site.create(retention="forever")
    send_and_refresh(site, SUMS, ("a", 1), ("b", 10), ("c", 20))
    archived()
    send_and_refresh(site, SUMS, ("a", 1), ("b", 1))
    site.admin.erase_records(site.t, keys=["a"])
    send_and_refresh(site, SUMS, ("c", 80))
    assert [row for row in archived() if row != ("b", 11)] == [("b", 10), ("c", 20), ("c", None)]
    send_and_refresh(site, SUMS, ("a", 5))
    site.admin.erase_records(site.t, keys=["unknown"])
    send_and_refresh(site, SUMS, ("a", 1))
    assert archived()[-1] == ("a", 6)


@pytest.mark.parametrize("steps", [1, 2])
def test_corrected_rows_stay_even_if_compaction_has_removed_the_tombstones(site, archived, steps):
    site.create(retention="forever")
    site.send({"n": 1}, at=FIRST + DAY)
    send_and_refresh(site, DAILY, ("a", 5000), ("b", 10), each="day")
    archived()
    expire(site)
    correct(site)
    if steps == 2:
        site.refresh(DAILY, each="day")
    send_and_refresh(site, DAILY, ("a", 5), each="day")
    if steps == 1:
        wait_for(lambda: not find_topic(site.admin, site.v).erasing, PATIENCE, "the compaction")
    assert archived() == [("b", 10), ("a", 5)]
    send_and_refresh(site, DAILY, ("a", 1), each="day")
    site.admin.erase_records(site.t, keys=["unknown"])
    site.refresh(DAILY, each="day")
    assert archived() == [("b", 10), ("a", 5), ("a", 6)]
    assert dict(site.records()[-1].headers)["zbroker.erased"].isdigit()


def test_a_row_goes_that_a_tables_tombstone_has_deleted_before_the_erasure_was_made(site, archived, monkeypatch):
    site.create(cleanup="compact")
    send_and_refresh(site, SUMS, ("a", 1), ("b", 10))
    archived()
    late = []

    async def hold_back(*arguments):
        late.append(arguments)

    commit = erase_operations.commit_and_clean
    monkeypatch.setattr(erase_operations, "commit_and_clean", hold_back)
    site.admin.erase_records(site.t, keys=["a"])
    site.refresh(SUMS)
    site.admin._run(commit(*late[0]))
    site.refresh(SUMS)
    assert archived() == [("b", 10)]


def test_the_archive_of_a_view_of_a_view_follows(site, archived):
    site.create(retention="forever")
    send_and_refresh(site, SUMS, ("a", 1), ("b", 10))
    running = site.start_all(
        {site.v: site.definition(SUMS), site.u: site.definition(SUMS.replace("_key as k", "k").replace(" T ", " V "))}
    )
    running.settle()
    archived("U")
    site.admin.erase_records(site.t, keys=["a"])
    running.until(lambda: find_topic(site.admin, site.u).erasures)
    assert archived("U") == [("b", 10)]


def test_a_row_goes_whose_tombstone_only_the_archive_has(site, archived, monkeypatch):
    site.create(retention="forever")
    send_and_refresh(site, SUMS, ("a", 1), ("b", 10))
    archived()
    site.admin.erase_records(site.t, keys=["a"])
    with mock.patch.object(Output, "compact"):
        site.refresh(SUMS)
    assert archived() == [("a", 1), ("b", 10), ("a", None)]
    site.refresh(SUMS)
    monkeypatch.setattr(partition, "find_void_keys", lambda _pieces: {})  # as after `tombstone_grace`
    assert archived() == [("b", 10)]


def test_a_restore_of_the_view_neither_keeps_erased_rows_nor_takes_corrected_ones(site, archived, tmp_path):
    site.create(retention="forever")
    send_and_refresh(site, SUMS, ("a", 50), ("b", 10), ("c", 20))
    site.admin.erase_records(site.t, keys=["a"])
    send_and_refresh(site, SUMS)
    send_and_refresh(site, SUMS, ("a", 5))
    archived()
    site.admin.erase_records(site.t, keys=["b"])
    site.refresh(SUMS)
    backup(site.servers, tmp_path / "saved", [site.v])
    send_and_refresh(site, SUMS, ("a", 1))
    with mock.patch.object(partition, "last_compaction", return_value=None):  # the bridge is stopped too early
        archived()
    site.admin.delete_topic(site.v)
    restore(site.servers, tmp_path / "saved", [site.v])
    site.admin.erase_records(site.t, keys=["c"])
    site.refresh(SUMS)
    assert sorted(archived(is_restored=True)) == [("a", 5), ("a", 6), ("a", 6)]


def test_the_archive_keeps_the_note_of_only_the_last_compaction(site, archived, tmp_path):
    """With a hundred notes, the archive would take them for those of the topic's own erasures."""
    site.create(retention="forever")
    send_and_refresh(site, SUMS, ("a", 1), ("b", 10), ("c", 20))
    for key in "ab":
        site.admin.erase_records(site.t, keys=[key])
        site.refresh(SUMS)
        archived()
    assert len(list((tmp_path / "archive").glob("**/erased/*"))) == 1

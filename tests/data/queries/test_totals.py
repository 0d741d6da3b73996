"""Queries and exports show each present row of `.to_table()` once."""

from __future__ import annotations

import csv
import io
from functools import partial

import pyarrow.parquet as pq
import pytest
from data.queries.test_row_versions import consume, numbers
from support.bridges import stored
from support.rows import send_all, update, version

import zbroker
from zbroker.formats.row_versions import NULL_KEY

FIRST_HOUR = {"start": "2026-03-03T00:00Z", "until": "2026-03-03T00:30Z"}
marked = partial(update, headers=[("zbroker.update", "")])


@pytest.fixture
def send(servers, name):
    return partial(send_all, servers, name)


@pytest.mark.parametrize(("kind", "kept"), [("keys", []), ("totals", []), ("windows", [2])])
def test_earlier_updates_and_withdrawn_rows_are_not_shown(kind, kept, servers, archive, topic, send, caplog):
    send(update("a", 1), marked("a", 2), marked("a", 3, hour=99), update("b", 4), update("c", 5), update("c", 6))
    send(update(None, 7), update("d", 0), update("d", None), version("d", None, hour=1, kind=kind))
    archive.catch_up()
    send(version("b", None, kind=kind), version("never", None, kind=kind), version("a", 8, hour=99, kind=kind))
    for _ in ("in the log", "in the archive"):
        assert numbers(archive) == [*kept, 5, 6, 7, 8]
        assert numbers(archive, **FIRST_HOUR) == [*kept, 5, 6, 7]
        archive.catch_up()
    assert list(zbroker.to_pandas(stored(servers, topic))["n"]) == [*kept, 5, 6, 7, 8]
    assert caplog.messages == []


@pytest.mark.parametrize("kind", ["results", "unknown"])
def test_other_kinds_of_table_keep_the_records_without_an_id(kind, servers, archive, topic, send):
    send(update("a", 1), update("a", 2), version("a", 3, kind=kind), version("a", 4, kind=kind))
    assert numbers(archive, archive="") == list(zbroker.to_pandas(stored(servers, topic))["n"]) == [1, 2, 4]


@pytest.mark.parametrize("kind", ["keys", "totals", "windows"])
def test_a_stray_row_replaces_only_earlier_records_of_its_key(kind, servers, archive, topic, send):
    send(update("a", 1), update("a", 2), update("b", 0), version("b", 3, kind=kind), update("b", 4), update("b", 5))
    assert numbers(archive, archive="") == list(zbroker.to_pandas(stored(servers, topic))["n"]) == [1, 2, 3, 4, 5]


def test_a_plain_tombstone_withdraws_the_one_row_of_its_key(servers, archive, topic, send):
    archive.send(*[{"n": 0}] * 3000, keys=[b"a"] * 3000)  # more than one poll
    send(version("a", 1), version("b", 2), update("b", 9), update("b", None), version("b", 3), update("a", None))
    assert numbers(archive, archive="") == list(zbroker.to_pandas(stored(servers, topic))["n"]) == [3]
    assert [row["n"] for row in csv.DictReader(io.StringIO(consume(servers, topic, "--csv", "--until-end")))] == ["3"]


def test_a_period_from_before_the_table_has_no_replaced_update(archive, topic, send):
    send(update("a", 1), update("b", 2))
    archive.catch_up()
    send(version("a", 3, hour=99))
    assert numbers(archive, archive="", **FIRST_HOUR) == [2]
    archive.catch_up()
    assert archive.query("select n from T where _timestamp < '2026-03-03 01:00Z'") == [(2,)]


def test_a_compacted_table_shows_the_total_that_arrived_last(admin, archive, name, send):
    admin.create_topic(name, 2, cleanup="compact")
    send(version("a", 1, hour=5), version("b", 2), version(NULL_KEY.decode(), 3))
    send(version("b", None), version("a", 4, partition=1))
    assert archive.query("select _key, n from T order by n", archive="") == [(None, 3), ("a", 4)]


def test_exports_leave_out_earlier_updates_and_the_key_of_nulls(servers, archive, topic, send, tmp_path):
    archive.send(*[{"n": 0}] * 3000, keys=[b"null"] * 3000)  # more than one poll
    send(version(NULL_KEY.decode(), 1), version("null", 2), version("never", None))
    assert archive.query("select _key, n from T", archive="") == [(None, 1), ("null", 2)]
    exported = csv.DictReader(io.StringIO(consume(servers, topic, "--csv", "--until-end")))
    assert [(row["_key"], row["n"]) for row in exported] == [("", "1"), ("null", "2")]
    consume(servers, topic, "--until-end", "--parquet", tmp_path / "totals.parquet")
    assert pq.read_table(tmp_path / "totals.parquet")["_key"].to_pylist() == [None, "null"]
    assert list(zbroker.to_pandas(stored(servers, topic))["_key"].isna()) == [True, False]


def test_a_query_says_once_that_it_sees_several_updates_of_a_key(admin, archive, topic, send, caplog):
    def notes(sql="select sum(n) from T", **options):
        caplog.clear()
        archive.query(sql, **options)
        return caplog.text.count(".to_table()")

    send(marked("a", 1), marked("b", 1))
    assert notes(archive="") == 0
    send(marked("a", 2))
    assert notes("from T union all from T", archive="") == 1
    archive.catch_up()
    assert (notes(), notes(all_versions=True), notes("from T where _key = 'b'")) == (1, 0, 0)
    admin.alter_topic(topic, cleanup="compact")
    assert notes() == 0


OWN_NAMES = """
    arrival cell field file_index file_row_number filename generation header id implied_id is_present lost moment name
    named newest numeric_keys one own_columns own_id part place removed results rowid start unnamed_subquery value
"""


@pytest.mark.parametrize("cleanup", ["delete", "compact"])
@pytest.mark.parametrize("value", [1, {"name": "x", "value": "x", "_key": "x", "part": 9}], ids=["number", "object"])
def test_fields_may_have_the_names_in_generated_sql(cleanup, value, admin, archive, name, send, caplog):
    fields = dict.fromkeys(OWN_NAMES.split(), value)
    admin.create_topic(name, cleanup=cleanup)
    send(update("deleted", 1, **fields))
    archive.catch_up()
    admin.delete_topic(name)
    admin.create_topic(name, cleanup=cleanup)
    send(update("a", 0, **fields), version("a", 2, **fields), version("b", "misfit", **fields))
    send(update("c", 3, headers=[("zmq.frame", "part")], **fields), update("d", 0) | {"value": "4"})
    caplog.clear()
    sql = "select _key, max(coalesce(n::double, _number)), max(_frames) from T group by _key order by _key"
    rows = [("a", 2, None), ("b", None, None), ("c", 3, [b"part"]), ("d", 4, None), ("deleted", 1, None)]
    assert archive.query(sql, until="2026-03-04T00:00Z") == rows
    assert "1 record of a deleted topic" in caplog.text
    assert "leaves out 1 value of the field 'n'" in caplog.text
    [row] = archive.query(f"select {', '.join(fields)} from T where _key = 'a'")
    assert len(set(row)) == 1
    assert row[0]

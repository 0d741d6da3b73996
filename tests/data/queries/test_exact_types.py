"""Whole numbers, unsigned numbers and times in queries."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import duckdb
import pyarrow.parquet as pq
import pytest
from support.archives import data_files
from support.protobuf import descriptor_set, encoded

from zbroker import InvalidRequest
from zbroker.client.periods import ALWAYS
from zbroker.data.archive.checked_files import CheckedFiles
from zbroker.data.archive.columns import Layout, convert
from zbroker.data.archive.folders import TopicArchive, create_archive, open_store
from zbroker.data.queries.catalog import Catalog
from zbroker.data.queries.column_types.binding import Binder
from zbroker.data.queries.column_types.topic_fields import SAMPLE_ROWS, Input
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.statement import syntax_nodes
from zbroker.data.queries.topic_table import TopicTable

MARCH_3 = 1_772_496_000_000
DAY = 86_400_000
LARGEST = 2**64 - 1
STORED = {"n": "double", "ms": "double", "c": "double", "s": "text", "seen": "text", "u": "integer", "eui": "integer"}
DECLARED = {"seen": "time", "u": "unsigned", "eui": "unsigned"}
ROWS = f"""
    select *, 'k' as _key, now() as _timestamp, 0 as _partition, 0 as _generation, 0 as _offset from (values
        (3::double, {MARCH_3}::double, 1::double, '2.5', '2026-03-02T23:30:00.500Z', 5::bigint, 1::bigint, null),
        (-7, {MARCH_3}, 2.5, '-7.0', '2026-03-02T23:30:00Z', 2, null, '{{"eui":{LARGEST}}}')
    ) v({", ".join(STORED)}, _misfits)
"""
UPLINKS = descriptor_set("""
    name: "uplink.proto" syntax: "proto3" dependency: "google/protobuf/timestamp.proto"
    message_type {
        name: "Uplink"
        field { name: "eui" number: 1 type: TYPE_FIXED64 }
        field { name: "seen" number: 2 type: TYPE_MESSAGE type_name: ".google.protobuf.Timestamp" }
    }
""")


@pytest.fixture(scope="module")
def connection():
    with duckdb.connect() as connection:
        connection.execute("set TimeZone = 'Europe/Berlin'")
        yield connection


def bound(connection, sql, parameters=None, rows=ROWS):
    """Returns a query's result and its notes."""
    inputs = {"t": Input(TopicTable(Layout("t").extended(STORED), declared=DECLARED), rows, ALWAYS)}
    binder = Binder(Catalog(connection), Expressions(connection, parameters), {("t",): "t"}, inputs)
    return binder.bind(sql, syntax_nodes(connection, sql), parameters), binder.notes


def ask(connection, sql, parameters=None, rows=ROWS):
    """Returns a query's rows as text, which tells 3 from 3.0, and its notes."""
    result, notes = bound(connection, sql, parameters, rows)
    return repr(result.fetchall()), notes


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("select n, c from t", [(3, 1.0), (-7, 2.5)]),
        ("select c from t where n = 3", [(1.0,)]),
        ("select sum(n), max(n) - min(n), avg(n), list(n) from t", [(-4, 10, -2.0, [3, -7])]),
        ("select n, n / 2, ms * 0 from t where n > 2.5", [(3, 1.5, 0)]),
        ("select coalesce(n - lag(n) over (order by n), 0) from t", [(0,), (10,)]),
        ("select 'zone ' || n, n::text as id from t limit 1", [("zone 3", "3")]),
        ("with a as (select n as m from t) from a where m in (select max(n) from t)", [(3,)]),
        ("select n, name from t join (values (3, 'x')) z(id, name) on n = id", [(3, "x")]),
        ("select max(n) from t union all select count(*) from t", [(3,), (2,)]),
        ("select year(epoch_ms(ms)), n // 2 from t limit 1", [(2026, 1)]),
        ("select year(epoch_ms(n * 1000)), n & 1, left(seen::varchar, 4) from t limit 1", [(1970, 1, "2026")]),
        ("select eui, typeof(u), _misfits from t order by eui", [(1, "UBIGINT", None), (LARGEST, "UBIGINT", None)]),
        ("select 0 - eui from t", [(-1,), (-LARGEST,)]),
        (f"select printf('%x', eui) from t where eui = {LARGEST}", [("f" * 16,)]),
        ("select n from t order by seen", [(-7,), (3,)]),
        ("select n from t where seen > '2026-03-03 00:30'", [(3,)]),
        ("select n from t where seen > '2026-03-02T23:30:00Z'", [(3,)]),
        ("select hour(seen + interval 1 hour) from t where seen < now() + interval 9 year", [(1,), (1,)]),
    ],
)
def test_a_query_gets_the_exact_types(sql, expected, connection):
    assert ask(connection, sql)[0] == repr(expected)


@pytest.mark.parametrize(
    "sql",
    [
        "select ms, ms * ms from t",
        "select n + 0.5 from t",
        "select n + x from t, (select 0.5 as x)",
        "select n + x from t, (values (0.5)) v(x)",
        "select coalesce(n, 0.5), case when c > 1 then ms else 0.5 end from t",
        "select lag(n, 1, 0.5) over (order by n) from t",
        "select lag(n, 1, c + 0.25) over (order by n) from t",
        "select n, count(*) over (order by n range 9.6 preceding) from t",
        "select n from t where n = '2.5'",
        "select n from t join (select '2.5' as n) using (n)",
        "select n from t natural join (select '2.5' as n)",
        "select n, printf('%.1f', n) from t",
        "select n from t union all select 0.5",
        "select u - 9, -u, epoch_ms(u) from t",
        "select lag(u, 1, -1) over (order by u) from t",
    ],
)
def test_whole_numbers_give_the_answers_of_their_stored_types(sql, connection):
    connection.execute(f"create or replace view t as {ROWS}")
    expected = connection.execute(sql).fetchall()
    rows = bound(connection, sql)[0].fetchall()
    assert [[float(cell) if isinstance(cell, int) else cell for cell in row] for row in rows] == [
        list(row) for row in expected
    ]


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("select n // 2, n % (n - n) from t", [(1, None), (-3, None)]),
        ("select m // 2 from (select max(n + 1) as m from t where n < 0 union select 7) order by 1", [(-3,), (3,)]),
        ("select m // 2 from (select 1 as m union all select n from t)", [(0,), (1,), (-3,)]),
        ("select (select max(n) from t) // 2", [(1,)]),
        ('select "max(n)" // 2 from (select max(n) from t)', [(1,)]),
        ("select m // 2 from (select n from t) a(m)", [(1,), (-3,)]),
        ("with a(m) as (select n from t) select m // 2 from a", [(1,), (-3,)]),
        ("select m // 2 from (select * rename (n as m) from t)", [(1,), (-3,)]),
        ("select c // 2 from (select * replace (n as c) from t)", [(1,), (-3,)]),
        ("select #1 // 2, columns('^n$') // 2 from t", [(1, 1), (-3, -3)]),
        ("select a['n'] // 2 from (select n from t) a", [(1,), (-3,)]),
        ("select [x // 2 for x in [n]] from t", [([1],), ([-3],)]),
        ("pivot (select n, c from t) on c in (1) using max(n // 2)", [(1,)]),
        ("select n::text as x from t where x = '3'", [("3",)]),
        ("select n from t where n = s::double", [(-7,)]),
    ],
)
def test_a_whole_number_stays_whole_by_any_name(sql, expected, connection):
    assert ask(connection, sql) == (repr(expected), [])


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("select seen::text from t", [("2026-03-03 00:30:00.5+01",), ("2026-03-03 00:30:00+01",)]),
        ("select distinct seen::date::text from t", [("2026-03-03",)]),
        ("select count(*) from t where seen >= '2026-03-03'", [(2,)]),
        ("select count(*) from t where seen >= '2026-03-03T00:00:00'", [(2,)]),
        ("select count(*) from t where seen::timestamptz >= '2026-03-03'", [(2,)]),
    ],
)
def test_a_declared_time_is_a_time_in_the_querys_zone(sql, expected, connection):
    assert ask(connection, sql) == (repr(expected), [])


@pytest.mark.parametrize(
    "sql", ["select substr(seen, 1, 10) from t", "from t where seen >= '2026-03'", "from t where seen != ''"]
)
def test_a_declared_time_is_no_text(sql, connection):
    with pytest.raises((duckdb.Error, InvalidRequest), match=r"(?i)timestamp"):
        ask(connection, sql)


def test_parameters_count_as_constants(connection):
    assert ask(connection, "select n from t where n > ?", [2.6])[0] == "[(3,)]"
    assert ask(connection, "select n from t where n > ?", ["2.6"])[0] == "[(3,)]"
    assert ask(connection, "select n + ? from t limit 1", [0.5])[0] == "[(3.5,)]"
    assert ask(connection, "select n from t where seen > ?", [datetime(2026, 3, 2, 23, 30, tzinfo=UTC)])[0] == "[(3,)]"


@pytest.mark.parametrize("last", ["1.5", "nan", "inf", "1e+30"])
def test_one_late_value_keeps_a_column_a_double(last, connection):
    rows = f"select * replace (if(i < {3 * SAMPLE_ROWS}, 1, '{last}'::double) as n) "
    rows += f"from range({3 * SAMPLE_ROWS + 1}) r(i), ({ROWS} limit 1)"
    assert ask(connection, "select n from t where n <> 1", rows=rows)[0] == f"[({last},)]"


def test_a_fraction_counts_in_the_archive_and_in_the_log(archive, topic, admin):
    archive.send({"a": 0.5, "b": 1, "c": 1, "d": 1})
    archive.catch_up()
    admin.set_schema(topic, {"properties": {"d": {"type": "number"}}})
    archive.send({"a": 2, "b": 2.5, "c": 2.0, "d": 2})
    assert repr(archive.query("select a, b, c, d from T order by c")) == "[(0.5, 1.0, 1, 1.0), (2.0, 2.5, 2, 2.0)]"
    assert archive.query("select epoch_ms(epoch_ms(a)) from T where c = 2") == [(2,)]
    archive.catch_up()
    assert {str(pq.read_schema(path).field("c").type) for path in data_files(archive.folder)} == {"double"}


def test_only_the_files_of_the_period_are_searched_for_fractions(archive, topic, monkeypatch):
    for days, number in ((-30, 0.5), (0, 74)):
        archive.send({"n": number}, timestamp=MARCH_3 + days * DAY)
        archive.catch_up()
    opened = set()
    open_file = CheckedFiles.open
    monkeypatch.setattr(CheckedFiles, "open", lambda files, path, *_, **__: opened.add(path) or open_file(files, path))
    assert repr(archive.query("select n from T where _timestamp::date = '2026-03-03'", time_zone="UTC")) == "[(74,)]"
    assert len(opened) == 1


@pytest.mark.parametrize("place", ["log", "new archive", "older archive"])
def test_protobuf_has_the_same_types_wherever_it_is_stored(place, archive, topic, admin, tmp_path, caplog):
    (tmp_path / "uplink.desc").write_bytes(UPLINKS)
    admin.set_schema(topic, tmp_path / "uplink.desc", encoding="protobuf", message="Uplink")
    times = ["seconds: -62135596800", "seconds: 60", "seconds: 60 nanos: 500000000", "seconds: 60 nanos: 999999999"]
    ids = [0, 2**63 - 1, 2**63, LARGEST]
    for eui, time in zip(ids, times, strict=True):
        archive.send(encoded(UPLINKS, "Uplink", f"eui: {eui} seen {{ {time} }}"))
    if place == "older archive":
        store = open_store(str(archive.root))
        create_archive(store)
        folder = TopicArchive(store, topic)
        folder.make_folders()
        folder.add_columns({"eui": "integer", "seen": "text"})
    if place != "log":
        archive.catch_up("--no-raw")
        schema = pq.read_schema(data_files(archive.folder)[0])
        version = json.loads(pq.read_schema(min(archive.folder.iterdir())).metadata[b"zbroker"])["format"]
        expected = ("uint64", "timestamp[us, tz=UTC]", 2) if place == "new archive" else ("int64", "string", 1)
        assert (str(schema.field("eui").type), str(schema.field("seen").type), version) == expected
    options = {"archive": ""} if place == "log" else {}
    caplog.clear()

    def column(sql):
        return [cell for (cell,) in archive.query(f"select {sql}", time_zone="UTC", **options)]

    assert column("eui from T order by seen") == ids
    assert column("1 - eui from T order by eui") == [1 - eui for eui in ids]
    assert column("max(seen) from T") == [datetime(1970, 1, 1, 0, 1, 0, 999_999, UTC)]
    assert column("count(_misfits) from T") == [0]
    assert column("epoch_us(seen) from T order by eui") == [-62135596800 * 10**6, 60_000_000, 60_500_000, 60_999_999]
    assert caplog.text == ""


def test_ids_of_64_bits_need_no_schema(archive, topic):
    ids = [9, 2**63, LARGEST]
    archive.send(*({"id": one} for one in ids))
    archive.catch_up()
    archive.send({"id": 2**64}, {"id": 10})
    assert archive.query("select list(id order by _offset) from T") == [([*ids, 2**64, 10],)]
    assert archive.query("select count(*) from T where id like '922%'") == [(1,)]


@pytest.mark.parametrize("kind", ["unsigned", "time"])
@pytest.mark.parametrize("raw", [b"-1", b"1.5", b"%d" % 2**64, b'"2026-13-03T00:00:00Z"', b'"2026-03-03T00:00:00"'])
def test_other_values_are_misfits(raw, kind):
    assert convert(raw, kind) is None

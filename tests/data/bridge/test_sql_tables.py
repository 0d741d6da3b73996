"""Tables that belong to their owner, and tables for dashboards."""

from __future__ import annotations

import contextlib
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
import sqlalchemy as sa
from support.bridges import fill, query, row_count, stored
from support.patience import PATIENCE
from support.protobuf import descriptor_set, encoded
from support.sql import as_json, columns_of, connect, open_sink, rows_of, write_all

from zbroker.data.bridge.sql import sink as sql
from zbroker.data.bridge.sql.database import create_if_missing
from zbroker.testing.nodes import wait_for


@pytest.fixture
def load_postgres(run, postgres, topic):
    """Runs a bridge from the topic to a table of PostgreSQL, to the end."""
    ends = (f"topic:{topic}", f"sql:{postgres.url}")
    return lambda table, *more: run(*ends, "--table", table, "--group", topic, "--until-end", *more)


# Upserts ---


def test_upsert_leaves_the_rows_that_refer_to_a_row(servers, topic, postgres, load_postgres):
    url = postgres.url
    columns = "id serial primary key, code uuid unique default gen_random_uuid(), _key text, celsius numeric"
    query(url, f"create table {topic} ({columns}, hall text not null)")
    query(url, f"create table {topic}_notes (machine integer references {topic} on delete cascade, note text)")
    ((identity, code),) = query(url, f"insert into {topic} (_key, hall) values ('oven', 'A') returning id, code")
    query(url, f"insert into {topic}_notes values ({identity}, 'new seal')")
    fill(servers, topic, as_json({"celsius": 181}), [b"oven"])
    assert load_postgres(topic, "--upsert")[0] == 0
    assert query(url, f"select id, code, celsius, hall from {topic}") == [(identity, code, 181, "A")]
    assert row_count(url, f"{topic}_notes") == 1


def test_upsert_needs_no_index_and_resets_missing_fields(servers, topic, url, load):
    query(url, f"create table {topic} (_key integer, v integer, state text default '100% ok', alarm text)")
    fill(servers, topic, as_json(*[{"v": 0, "state": "hot", "alarm": "on"}] * 250), [b"%d" % n for n in range(250)])
    assert load("--upsert")[0] == 0
    fill(servers, topic, as_json(*[{"v": 1}] * 250), [b"%d" % n for n in range(1, 251)])
    assert load("--upsert")[0] == 0
    expected = [(0, 0, "hot", "on"), *((n, 1, "100% ok", None) for n in range(1, 251))]
    assert query(url, f"select _key, v, state, alarm from {topic} order by _key") == expected


def test_upsert_in_sqlite_updates_in_place(servers, topic, sqlite_url, run):
    query(sqlite_url, f"create table {topic} (_KEY text, code text unique, v integer, state default fine)")
    query(sqlite_url, f"insert into {topic} (rowid, _key, code, state) values (7, 'oven', 'A1', 'hot')")
    fill(servers, topic, as_json({"state": "warm"}, {"v": 1}), [b"oven"] * 2)
    # Before SOURCE, --upsert takes no value.
    options = ("--table", topic, "--group", topic, "--until-end")
    assert run(*options, "--upsert", f"topic:{topic}", f"sql:{sqlite_url}")[0] == 0
    assert query(sqlite_url, f"select rowid, code, v, state from {topic}") == [(7, "A1", 1, "fine")]


def test_upsert_keeps_a_column_that_no_record_has_had(servers, topic, url, load):
    def send(*values):
        fill(servers, topic, [None if one is None else as_json(one)[0] for one in values], [b"oven"] * len(values))
        assert load("--upsert")[0] == 0
        return query(url, f"select v, alarm, note from {topic}")

    query(url, f"create table {topic} (_key text, v integer, alarm text, note text default 'none')")
    query(url, f"insert into {topic} values ('oven', 0, 'by hand', 'new seal')")
    assert send({"v": 1}) == [(1, "by hand", "new seal")]
    assert send({"v": 2, "alarm": None}) == [(2, None, "new seal")]
    assert send({"alarm": "hot"}) == [(None, "hot", "new seal")]
    assert send({"v": 3}) == [(3, None, "new seal")]
    assert send(None, {"v": 4}) == [(4, None, "none")]


def test_upsert_without_its_list_of_columns_replaces_the_row_aloud(servers, topic, postgres, run):
    def send(value):
        fill(servers, topic, as_json(value), [b"oven"])
        status, said = run(f"topic:{topic}", f"sql:{url}", "--table", "t", "--group", topic, "--until-end", "--upsert")
        assert status == 0
        return said

    query(postgres.url, f"create user {topic} password 's3cret'; create schema authorization {topic}")
    url = postgres.url.replace("ada", topic) + f"?options=-csearch_path%3D{topic}"
    assert "warning" not in send({"v": 1, "alarm": "hot"})
    query(url, f"drop table zbroker_columns; revoke create on schema {topic} from {topic}")
    assert "CREATE TABLE IF NOT EXISTS zbroker_columns" in send({"v": 2})
    assert query(url, "select v, alarm from t") == [(2, None)]


def test_a_windows_correction_replaces_its_row(servers, topic, url, load):
    def send(*records):
        values = [None if start is None else b'{"start": %d, "mean": %d}' % (start, mean) for _, start, mean in records]
        fill(servers, topic, values, [key for key, _, _ in records])
        assert load("--upsert", "_key,start")[0] == 0
        return query(url, f"select _key, start, mean from {topic} order by _key, start")

    assert send((b"x", None, None), (b"a", 0, 1), (b"a", 60, 2), (b"b", 0, 3), (b"a", 60, 4)) == [
        ("a", 0, 1),
        ("a", 60, 4),
        ("b", 0, 3),
    ]
    assert send((b"a", 0, 5), (b"b", 60, 6), (b"b", None, None), (b"b", 120, 7)) == [
        ("a", 0, 5),
        ("a", 60, 4),
        ("b", 120, 7),
    ]
    fill(servers, topic, [b'{"mean": 1}'], [b"a"])
    assert "it has no field 'start', which --upsert needs" in load("--upsert", "_key,start")[1]


@pytest.mark.parametrize(
    ("upsert", "rows"), [("false", 3), ("true", 1), ("[_key, a.n]", 2), ("'_key, a.n'", 2), ("a.n", 2)]
)
def test_a_file_gives_upsert_as_a_flag_or_as_fields(upsert, rows, servers, topic, sqlite_url, run, tmp_path):
    fill(servers, topic, as_json({"a": {"n": 1}}, {"a": {"n": 2}}, {"a": {"n": 2}}), [b"k"] * 3)
    ends = f'source: "topic:{topic}", sink: "sql:{sqlite_url}", table: t, group: {topic}, until_end: true'
    (tmp_path / "bridges.yaml").write_text(f"bridges:\n  one: {{{ends}, flatten: true, upsert: {upsert}}}\n")
    assert run("--config", tmp_path / "bridges.yaml")[0] == 0
    assert row_count(sqlite_url, "t") == rows


@pytest.mark.parametrize("fields", ["", "a,,b", "a,a"])
def test_upsert_needs_different_fields(fields, run, sqlite_url):
    status, said = run("topic:t", f"sql:{sqlite_url}", "--table", "t", "--group", "g", f"--upsert={fields}")
    assert status == 2
    assert "such as _key,start" in said


# Names and types ---


def test_postgresql_finds_names_as_it_folds_them(servers, topic, postgres, load_postgres):
    query(postgres.url, f"create schema Hall{topic}")
    query(postgres.url, f"create table Hall{topic}.Ovens (deviceId text)")
    for table in (f"Hall{topic}.Ovens", f"hall{topic}.ovens"):
        fill(servers, topic, as_json({"deviceId": table}))
        assert load_postgres(table)[0] == 0
    assert query(postgres.url, f"select deviceId from Hall{topic}.Ovens order by _offset") == [
        (f"Hall{topic}.Ovens",),
        (f"hall{topic}.ovens",),
    ]


def test_an_exact_name_comes_before_a_folded_name(servers, topic, postgres, load_postgres):
    """An earlier version has made such tables and columns beside the owner's."""
    query(postgres.url, f"create table o{topic} (n integer)")
    query(postgres.url, f'create table "O{topic}" (deviceId text, "deviceId" text)')
    fill(servers, topic, as_json({"deviceId": "plug"}))
    assert load_postgres(f"O{topic}")[0] == 0
    assert query(postgres.url, f'select deviceid, "deviceId" from "O{topic}"') == [(None, "plug")]


def test_postgresql_rounds_no_value_without_a_warning(servers, topic, postgres, load_postgres):
    query(postgres.url, f"create domain {topic}_price as numeric(8, 2)")
    types = f"a real, b numeric(5, 1), c numeric(5), d timestamptz(0), e date, f {topic}_price, g time(0)"
    query(postgres.url, f"create table {topic} ({types})")
    exact = {"a": 21.1, "b": 0.5, "c": 3.0, "d": 1775217600000, "e": "2026-04-03", "f": 0.25, "g": "12:00:01.0"}
    fill(servers, topic, as_json(exact))
    status, said = load_postgres(topic)
    assert status == 0
    assert "warning" not in said
    rounded = {"a": 48.13715412, "b": 0.55, "c": 3.5, "d": 1775217600500, "e": "2026-04-03T12:00Z", "f": 0.255}
    rounded["g"] = "12:00:01.5"
    fill(servers, topic, as_json(rounded))
    status, said = load_postgres(topic)
    assert status == 0
    assert [name for name in rounded if f"offset 1 of {topic}/0: the field '{name}'" in said] == list(rounded)


def test_a_list_fills_an_array(servers, topic, postgres, load_postgres):
    query(postgres.url, f"create table {topic} (n integer[], s text[], j jsonb[], d numeric(3, 1)[])")
    texts = ["a,b", 'q"\\', "NULL", "", None, "{"]
    fill(servers, topic, as_json({"n": [[1, 2], [3, 4]], "s": texts, "j": [[1], "x"]}, {"n": "{7}", "s": []}))
    fill(servers, topic, as_json({"d": [1.25]}, {"n": [1.5]}))
    _, said = load_postgres(topic)
    assert "the field 'd' is 1.25, which its column rounds" in said
    assert "the field 'n' is 1.5, and its column holds whole numbers" in said
    assert query(postgres.url, f"select n, s, j from {topic} where d is null order by _offset") == [
        ([[1, 2], [3, 4]], texts, [[1], "x"]),
        ([7], [], None),
    ]


def test_bridges_may_create_their_shared_tables_at_the_same_time(topic, postgres):
    table = sa.Table(topic, sa.MetaData(), sa.Column("n", sa.Integer))
    with ThreadPoolExecutor() as pool, connect(postgres.url) as second, connect(postgres.url) as first:
        create_if_missing(table, first)
        created = pool.submit(create_if_missing, table, second)
        wait_for(lambda: query(postgres.url, "select 1 from pg_locks where not granted"), PATIENCE, "the second bridge")
        first.commit()
        created.result(PATIENCE)
        assert second.execute(table.select()).all() == []


def test_a_domain_takes_the_values_of_its_type(servers, topic, postgres, load_postgres):
    query(postgres.url, f"create domain {topic}_a as integer; create domain {topic}_b as {topic}_a")
    query(postgres.url, f"create domain {topic}_t as timestamptz(3); create table {topic} (n {topic}_b, t {topic}_t)")
    fill(servers, topic, as_json({"n": "7", "t": 1775217600000}, {"n": 1.5}))
    assert "the field 'n' is 1.5, and its column holds whole numbers" in load_postgres(topic)[1]
    assert query(postgres.url, f"select n, t from {topic}") == [(7, datetime(2026, 4, 3, 12, tzinfo=UTC))]


def test_postgresql_keeps_a_counter_of_more_than_63_bits(servers, topic, postgres, load_postgres):
    fill(servers, topic, as_json({"octets": 2**64 - 1}))
    assert load_postgres(topic)[0] == 0
    assert query(postgres.url, f"select octets from {topic}") == [(2**64 - 1,)]


def test_postgresql_keeps_protobufs_unsigned_numbers(servers, admin, topic, postgres, load_postgres):
    pumps = descriptor_set("""
        name: "pump.proto" syntax: "proto3"
        message_type {
            name: "Pump"
            field { name: "eui" number: 1 type: TYPE_FIXED64 }
            field { name: "starts" number: 2 type: TYPE_INT64 }
        }
    """)
    admin.set_schema(topic, pumps, encoding="protobuf", message="Pump")
    fill(servers, topic, [encoded(pumps, "Pump", f"eui: {eui}") for eui in (1, 2**64 - 1)])
    assert load_postgres(topic)[0] == 0
    rows = query(postgres.url, f"select eui, pg_typeof(starts)::text from {topic} order by eui")
    assert rows == [(1, "bigint"), (2**64 - 1, "bigint")]


def test_an_existing_table_of_sqlite_keeps_unsigned_numbers_apart_as_keys(servers, topic, sqlite_url, run):
    query(sqlite_url, "create table t (eui numeric primary key, n integer)")
    euis = [2**63, 10**19, 7, 2**63 + 1]
    bridge = (f"topic:{topic}", f"sql:{sqlite_url}", "--table", "t", "--group", topic, "--until-end")
    for n in (1, 2):
        fill(servers, topic, as_json(*({"eui": eui, "n": n} for eui in euis)))
        assert run(*bridge, "--upsert", "eui")[0] == 0
    assert query(sqlite_url, "select trim(eui), n from t order by eui") == [(str(eui), 2) for eui in sorted(euis)]


def test_a_strict_table_takes_any_value_where_it_says_so(servers, topic, sqlite_url, run):
    query(sqlite_url, "create table t (_timestamp integer, v any) strict")
    query(sqlite_url, "alter table t add _partition integer")
    query(sqlite_url, "alter table t add _offset integer")
    fill(servers, topic, as_json({"v": "007"}, {"v": 1.5}))
    assert run(f"topic:{topic}", f"sql:{sqlite_url}", "--table", "t", "--group", topic, "--until-end")[0] == 0
    assert query(sqlite_url, "select v from t order by _offset") == [("007",), (1.5,)]


def test_a_running_bridge_notices_a_column_that_has_begun_to_round(servers, topic, postgres, monkeypatch):
    fill(servers, topic, as_json({"n": 1}, {"n": 2}, {"n": 1.5}))
    *whole, fraction = stored(servers, topic)
    with open_sink(servers, topic, postgres.url) as sink:
        write_all(sink, whole)
        query(postgres.url, f"alter table {topic} alter n type integer")
        monkeypatch.setattr(sql, "monotonic", lambda: time.monotonic() + sql.COLUMNS_KEPT_S)
        write_all(sink, [fraction])
    rows = query(postgres.url, f"select n, _misfits from {topic} order by _offset")
    assert rows == [(1, None), (2, None), (None, '{"n":1.5}')]


def test_a_trigger_sees_the_rows_in_order(servers, topic, url, load):
    query(url, f"create table {topic} (n integer, alarm text)")
    query(url, f"create table {topic}_seen as select cast('' as text) as ns")
    action = f"begin update {topic}_seen set ns = ns || new.n;"
    if url.startswith("sqlite"):
        query(url, f"create trigger {topic}_ after insert on {topic} {action} end")
    else:
        query(url, f"create function {topic}() returns trigger language plpgsql as $$ {action} return new; end $$")
        query(url, f"create trigger {topic} after insert on {topic} for each row execute function {topic}()")
    fill(servers, topic, as_json({"n": 0}, {"n": 1}, {"n": 2, "alarm": "hot"}, {"n": 3}))
    assert load()[0] == 0
    assert query(url, f"select ns from {topic}_seen") == [("0123",)]


def test_a_time_without_a_zone_needs_a_column_without_a_zone(servers, topic, postgres, load_postgres):
    query(postgres.url, f"create table {topic} (here timestamp, instant timestamptz)")
    fill(servers, topic, as_json({"here": "2026-04-03T12:00:00"}, {"instant": "2026-04-03T12:00:00"}))
    assert "without the time zone that its column needs" in load_postgres(topic)[1]
    assert query(postgres.url, f"select here from {topic}") == [(datetime(2026, 4, 3, 12),)]


# Locks ---


@contextlib.contextmanager
def open_transaction(url, statement):
    """Runs a statement, and leaves its transaction open."""
    with connect(url) as connection:
        if isinstance(connection.connection.driver_connection, sqlite3.Connection):
            connection.exec_driver_sql("begin")
        connection.exec_driver_sql(statement)
        yield


def test_a_new_column_waits_aloud_and_lets_others_read(servers, topic, url, bridge):
    fill(servers, topic, as_json({"n": 1}))
    sink = bridge(f"topic:{topic}", f"sql:{url}", "--table", topic, "--group", topic)
    wait_for(lambda: row_count(url, topic), PATIENCE)
    with open_transaction(url, f"select * from {topic}"):
        fill(servers, topic, as_json({"n": 2, "battery": 90}))
        sink.wait_to_say("cannot get the column 'battery' while another session uses it")
        assert query(url, f"select n from {topic}") == [(1,)]
    sink.wait_to_say("added the column 'battery'")
    assert query(url, f"select n, battery from {topic} order by n") == [(1, None), (2, 90)]


def test_rows_wait_aloud_for_a_lock(servers, topic, postgres, bridge):
    fill(servers, topic, as_json({"n": 1}))
    sink = bridge(f"topic:{topic}", f"sql:{postgres.url}", "--table", topic, "--group", topic, "--timeout", 2)
    wait_for(lambda: row_count(postgres.url, topic), PATIENCE)
    with open_transaction(postgres.url, f"lock table {topic} in share mode"):
        fill(servers, topic, as_json({"n": 2}))
        sink.wait_to_say("another session holds a lock")
    wait_for(lambda: row_count(postgres.url, topic) == 2, PATIENCE)


# For dashboards ---


def test_a_plain_number_is_a_row_of_a_table_with_an_index_on_time(servers, topic, url, load):
    fill(servers, topic, [b"181.4", b"-3\n"])
    assert load()[0] == 0
    assert [row["_value"] for row in rows_of(url, topic)] == [181.4, -3]
    with connect(url) as connection:
        assert [index["column_names"] for index in sa.inspect(connection).get_indexes(topic)] == [["_timestamp"]]

    # The renamed table keeps its index.
    query(url, f"alter table {topic} rename to {topic}_old")
    fill(servers, topic, [b"182"])
    assert load()[0] == 0
    assert (row_count(url, f"{topic}_old"), row_count(url, topic)) == (2, 3)


def test_flatten_makes_columns_of_nested_fields(servers, topic, url, load):
    fill(servers, topic, as_json({"oven": {"celsius": 81.5, "door": {"open": True}}, "tags": [1]}))
    assert load("--flatten")[0] == 0
    assert columns_of(url, topic)[4:] == ["oven.celsius", "oven.door.open", "tags"]
    assert query(url, f'select "oven.celsius", "oven.door.open", tags from {topic}') == [(81.5, True, "[1]")]


# Schemas ---


def test_a_table_with_a_schemas_types_takes_the_values_that_fit_it(servers, admin, topic, url, load):
    nullable = {"oneOf": [{"type": "null"}, {"type": "number"}]}
    at = {"type": "string", "format": "date-time"}
    properties = {"n": {"type": "integer"}, "celsius": nullable, "at": at, "ok": {"type": "boolean"}}
    admin.set_schema(topic, {"properties": properties | {"code": {"type": ["integer", "string"]}}})
    contents = [
        b'{"n": 1, "celsius": 20, "at": "2026-01-01T01:00:00+01:00", "ok": true, "code": 7}',
        b'{"n": 2.0, "celsius": 20.5, "at": "2026-01-01t00:00:00z", "code": "E7"}',
        b'{"n": 3e2, "celsius": null, "at": "2026-01-01T00:00:00.123456789Z"}',
        b'{"n": 4, "celsius": 1e20, "at": "2016-12-31T23:59:60Z"}',
    ]
    fill(servers, topic, contents)
    status, said = load()
    assert status == 0, said
    rows = rows_of(url, topic)
    assert [(row["n"], row["code"]) for row in rows] == [(1, "7"), (2, "E7"), (300, None), (4, None)]
    assert [row["celsius"] for row in rows] == [20, 20.5, None, 1e20]
    if url.startswith("postgres"):
        types = dict(
            query(url, f"select column_name, data_type from information_schema.columns where table_name = '{topic}'")
        )
        assert [types[name] for name in properties] == [
            "bigint",
            "double precision",
            "timestamp with time zone",
            "boolean",
        ]
        assert rows[0]["at"] == rows[1]["at"] == datetime(2026, 1, 1, tzinfo=UTC)
        assert rows[3]["at"] == datetime(2017, 1, 1, tzinfo=UTC)

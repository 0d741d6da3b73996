"""psql and Python's drivers, as they are, against a real port."""

from __future__ import annotations

import asyncio
import math
import os
import subprocess
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import psycopg
import pytest
import sqlalchemy as sa
from gateways.sql.ovens import COLUMNS, NOON, READINGS, write_ovens
from gateways.sql.ports import connect, login_of
from psycopg.pq import TransactionStatus
from psycopg.types.json import Json, Jsonb
from psycopg.types.numeric import Float4, Int2, Int4, Int8
from support.patience import PATIENCE
from support.tools import library, need

from zbroker.gateways.sql import pg_types


@pytest.fixture(scope="module", autouse=True)
def _ovens(servers):
    write_ovens(servers)


# psql ---


def psql(port, command):
    """Returns the cells of each line that psql prints."""
    login = login_of()
    address = f"host=127.0.0.1 port={port.port} dbname=plant user={login['user']}"
    env = os.environ | {"PGPASSWORD": login["password"], "PGTZ": "Europe/Berlin", "LC_ALL": "C"}
    words = [need("psql"), "--no-psqlrc", "--no-align", "--tuples-only", address, "--command", command]
    done = subprocess.run(words, env=env, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return [line.split("|") for line in done.stdout.splitlines()]


@pytest.mark.parametrize(
    ("command", "row"),
    [
        (r"\d", ["public", "ovens", "table"]),
        (r"\dt", ["public", "ovens", "table"]),
        (r"\dt+ ov*", ["public", "ovens", "table"]),
        (r"\dn", ["public"]),
        (r"\l", ["plant"]),
        (r"\l+", ["plant"]),
        ("select _timestamp, is_open from ovens where celsius < 100", ["2026-03-02 13:01:00+01", "f"]),
    ],
)
def test_psql_lists(port, command, row):
    assert [found[: len(row)] for found in psql(port, command)] == [row]


@pytest.mark.parametrize("command", [r"\d ovens", r"\d+ ovens", r"\d public.ovens"])
def test_psql_describes_a_topic(port, command):
    assert [tuple(row[:2]) for row in psql(port, command)] == list(COLUMNS.items())


def test_psql_copies_to_a_file(port, tmp_path):
    file = tmp_path / "ovens.csv"
    psql(port, rf"\copy (select _timestamp as Time, celsius from ovens where celsius < 100) to '{file}' csv header")
    assert file.read_text() == "time,celsius\n2026-03-02 13:01:00+01,90.25\n"
    psql(port, rf"\copy ovens to '{file}' with (format csv, header)")
    header, *rows = file.read_text().splitlines()
    assert (header.split(","), len(rows)) == (list(COLUMNS), 3)


# psycopg: values ---

HOSTILE_TEXTS = ["", "it's", "'); drop table ovens; --", "\\' or 1=1 /*", "$1 $$ %s ?", '{"a",NULL}', "NULL", "Öl 🔥\n"]
VALUES = {
    pg_types.BOOL: {"true": True, "false": False},
    pg_types.BYTEA: {"unhex('00275cff')": b"\0'\\\xff", "''": b"", "unhex('5c783431')": b"\\x41"},
    pg_types.INT2: {"-32768": Int2(-32768), "32767": Int2(32767)},
    pg_types.INT4: {"-2147483648": Int4(-(2**31)), "7": Int4(7)},
    pg_types.INT8: {"-9223372036854775808": Int8(-(2**63)), "9007199254740993": Int8(2**53 + 1)},
    pg_types.TEXT: {"'Öl 🔥'": "Öl 🔥", "''": ""},
    pg_types.JSON: {"""'{"a": [1, null, "it''s"]}'""": Json({"a": [1, None, "it's"]})},
    pg_types.FLOAT4: {"-1.5": Float4(-1.5), "'inf'": Float4(math.inf)},
    pg_types.FLOAT8: {"0.1": 0.1, "'5e-324'": 5e-324, "'inf'": math.inf, "'-inf'": -math.inf, "'nan'": math.nan},
    pg_types.DATE: {"'2026-03-02'": date(2026, 3, 2), "'0001-01-01'": date.min, "'9999-12-31'": date.max},
    pg_types.TIME: {"'00:00'": time.min, "'23:59:59.999999'": time.max},
    pg_types.TIMESTAMP: {"'1969-12-31 23:59:59.000001'": datetime(1969, 12, 31, 23, 59, 59, 1)},
    pg_types.TIMESTAMPTZ: {"'2026-03-02 17:30:00.25+05:30'": NOON + timedelta(milliseconds=250)},
    pg_types.INTERVAL: {
        "'3 days 04:05:06.000007'": timedelta(days=3, hours=4, minutes=5, seconds=6, microseconds=7),
        "'-1 day 1 second'": timedelta(days=-1, seconds=1),
        "'-1.5 seconds'": timedelta(seconds=-1.5),
        "'0 seconds'": timedelta(),
    },
    pg_types.NUMERIC: {"-12345.678": Decimal("-12345.678"), "0.001": Decimal("0.001"), "10000": Decimal("10000.000")},
    pg_types.UUID: {"'80000000-0000-4000-8000-0000000000ff'": UUID("80000000-0000-4000-8000-0000000000ff")},
}
"""For each type, constants in SQL with their values in Python."""

each_type = pytest.mark.parametrize("kind", pg_types.TYPES, ids=lambda kind: kind.name)
each_format = pytest.mark.parametrize("binary", [False, True], ids=["text", "binary"])


def comparable(values):
    return ["nan" if value != value else value.obj if isinstance(value, Json) else value for value in values]


def mark(binary):
    """Returns the placeholder with which psycopg sends a parameter in a format."""
    return "%b" if binary else "%t"


@each_type
@each_format
def test_a_result_has_its_type_and_its_values(db, kind, binary):
    written = {pg_types.FLOAT4: "real", pg_types.NUMERIC: "numeric(18, 3)"}.get(kind, kind.in_duckdb)
    cells = [f"({constant})::{written}" for constant in [*VALUES[kind], "null"]]
    cursor = db.execute(f"select {', '.join(cells)}", binary=binary)
    assert {column.type_code for column in cursor.description} == {kind.oid}
    assert comparable(cursor.fetchone()) == comparable([*VALUES[kind].values(), None])


@each_type
@each_format
def test_a_parameter_equals_its_constant(db, kind, binary):
    values = list(VALUES[kind].values())
    cursor = db.execute(f"select {', '.join([mark(binary)] * len(values))}", values)
    assert {column.type_code for column in cursor.description} == {kind.oid}
    assert comparable(cursor.fetchone()) == comparable(values)


@each_type
@each_format
def test_a_list_of_each_type_is_a_parameter(db, kind, binary):
    values = [*VALUES[kind].values(), None]
    rows = db.execute(f"select unnest({mark(binary)})", [values]).fetchall()
    assert comparable(row[0] for row in rows) == comparable(values)


@each_format
@pytest.mark.parametrize("digits", ["0.123456789012345678901234567", "-99999999999999999999.5", "0.00001", "1E+20"])
def test_a_decimal_parameter_is_not_rounded(db, digits, binary):
    assert db.execute(f"select {mark(binary)}", [Decimal(digits)], binary=binary).fetchone() == (Decimal(digits),)


@each_format
def test_jsonb_is_a_parameter(db, binary):
    assert db.execute(f"select {mark(binary)} ->> 'a'", [Jsonb({"a": "b"})]).fetchone() == ("b",)


@pytest.mark.parametrize("kind", [pg_types.DATE, pg_types.TIMESTAMP, pg_types.TIMESTAMPTZ], ids=lambda kind: kind.name)
@each_format
def test_infinite_times_make_the_round_trip(db, kind, binary):
    """Python has no such times, so the bytes pass through libpq."""
    rest = kind.size - 1
    values = [b"\x7f" + b"\xff" * rest, b"\x80" + bytes(rest)] if binary else [b"infinity", b"-infinity"]
    sql = b"select $1, $2, $1 = 'infinity' and $2 = '-infinity'"
    result = db.pgconn.exec_params(sql, values, [kind.oid] * 2, [binary] * 2, binary)
    assert [result.get_value(0, column) for column in range(3)] == [*values, b"\1" if binary else b"t"]


@each_format
def test_duckdbs_other_types_keep_their_values(db, binary):
    sql = "select 255::utinyint, 18446744073709551615::ubigint, -(10::hugeint ** 2)::hugeint, [1, null], {a: 'b'}"
    assert db.execute(sql, binary=binary).fetchone() == (255, 2**64 - 1, -100, [1, None], {"a": "b"})


@each_format
def test_text_never_becomes_sql(db, binary):
    marks = ", ".join([mark(binary)] * len(HOSTILE_TEXTS))
    assert db.execute(f"select {marks}", HOSTILE_TEXTS).fetchone() == tuple(HOSTILE_TEXTS)
    assert db.execute(f"select {mark(binary)}::text[]", [HOSTILE_TEXTS]).fetchone() == (HOSTILE_TEXTS,)
    assert db.execute(f"select count(*) from ovens where _key in ({marks})", HOSTILE_TEXTS).fetchone() == (0,)


@each_format
@pytest.mark.parametrize(("keys", "count"), [(["oven-1", "oven-9"], 2), ([], 0), (None, 0)])
def test_a_list_selects_keys(db, keys, count, binary):
    assert db.execute(f"select count(*) from ovens where _key = any({mark(binary)})", [keys]).fetchone() == (count,)


# psycopg: the flow ---

WARM = "select _key, _timestamp, celsius from ovens where _timestamp >= %s and celsius > %s order by _offset"


@each_format
def test_a_prepared_statement_takes_new_values(db, binary):
    for since, least, rows in [(NOON, 0.5, READINGS), (NOON, 181.5, READINGS[2:]), (NOON + timedelta(1), 0.5, [])]:
        assert db.execute(WARM, [since, least], prepare=True, binary=binary).fetchall() == rows


def test_transactions_and_savepoints_are_accepted(port):
    with connect(port, autocommit=False) as db:
        db.read_only = True
        db.execute("select 1")
        assert db.info.transaction_status == TransactionStatus.INTRANS
        with pytest.raises(psycopg.errors.UndefinedTable), db.transaction():
            db.execute("from kilns")
        assert db.info.transaction_status == TransactionStatus.INTRANS
        assert db.execute(WARM, [NOON, 0], prepare=True).fetchall() == READINGS
        db.rollback()
        assert db.info.transaction_status == TransactionStatus.IDLE
        assert db.execute(WARM, [NOON, 0], prepare=True).fetchall() == READINGS


@each_format
def test_a_named_cursor_gives_its_rows_in_pieces(db, binary):
    with db.transaction(), db.cursor("Warm ones", binary=binary) as cursor:
        cursor.execute(WARM, [NOON, 0])
        assert [cursor.fetchone(), cursor.fetchmany(1), cursor.fetchall()] == [READINGS[0], READINGS[1:2], READINGS[2:]]
        assert cursor.fetchmany(5) == []
        with pytest.raises(psycopg.errors.FeatureNotSupported, match="only goes forward"):
            cursor.scroll(-1)


def test_a_temporary_view_tells_its_connection_the_types_that_later_records_fit(port, db):
    listed = "select column_name, udt_name from information_schema.columns where table_name = 'Mine'"
    db.execute('create temporary view "Mine" as select count(*), max(zones[1]) as Zone from ovens')
    assert db.execute(listed).fetchall() == [("count", "int8"), ("zone", "float8")]
    with connect(port) as other:
        assert other.execute(listed).fetchall() == []
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="put its query into `with`"):
        db.execute('select * from "Mine"')
    db.execute('drop view if exists "Mine"')
    assert db.execute(listed).fetchall() == []


def test_a_pipeline_answers_in_order_and_outlasts_an_error(db):
    with db.pipeline() as pipeline:
        cursors = [db.execute(WARM, [NOON, least]) for least in (0, 100, 181)]
        assert [len(cursor.fetchall()) for cursor in cursors] == [3, 2, 1]

        def fail():
            db.execute("from kilns")
            pipeline.sync()

        with pytest.raises(psycopg.errors.UndefinedTable):
            fail()
        pipeline.sync()
        assert db.execute("select 7").fetchone() == (7,)


def test_the_time_zone_belongs_to_one_connection(port, db):
    sql = "select min(_timestamp)::text from ovens"
    with connect(port) as other:
        other.execute("set time zone 'Asia/Kolkata'")
        assert other.execute(sql).fetchone() == ("2026-03-02 17:30:00+05:30",)
        assert other.info.timezone.key == "Asia/Kolkata"
        assert db.execute(sql).fetchone() == ("2026-03-02 12:00:00+00",)
        other.execute("reset timezone")
        assert other.execute(sql).fetchone() == ("2026-03-02 12:00:00+00",)


@pytest.mark.parametrize(
    ("sql", "state"),
    [
        ("set client_encoding = 'latin1'", "0A000"),
        ("set work_mem = '1GB'", "42704"),
        ("set statement_timeout = 'soon'", "22023"),
        ("set statement_timeout = -1", "22023"),
        ("set names 'latin1'", "0A000"),
        ("set role somebody", "42501"),
        ("select set_config('datestyle', 'German', false)", "0A000"),
        ("rollback to nowhere", "3B001"),
        ("set time zone '+01:00'", "22023"),
        ("select set_config('timezone', 'Asia/Kolkata', false) from pg_settings", "42000"),
    ],
)
def test_a_setting_that_would_have_no_effect_is_refused(db, sql, state):
    with pytest.raises(psycopg.Error) as refusal:
        db.execute(sql)
    assert refusal.value.sqlstate == state


# SQLAlchemy, pandas and asyncpg ---


@pytest.fixture
def engine(port):
    address = f"postgresql+psycopg://127.0.0.1:{port.port}/plant"
    return sa.create_engine(address, connect_args=login_of(), poolclass=sa.NullPool)


def test_sqlalchemy_reflects_a_topic_and_queries_it(engine):
    assert sa.inspect(engine).get_table_names() == ["ovens"]
    assert not sa.inspect(engine).has_table("kilns")
    ovens = sa.Table("ovens", sa.MetaData(), autoload_with=engine)
    assert {column.name: column.type.compile(engine.dialect).lower() for column in ovens.columns} == COLUMNS
    query = sa.select(ovens.c.celsius, ovens.c.zones).where(ovens.c._key.in_(["oven-1"]), ovens.c._timestamp > NOON)
    with engine.connect() as connection:
        assert connection.execute(query.limit(5)).all() == [(182.5, "[1,2]")]


def test_pandas_reads_a_query_and_a_table(engine):
    pandas = library("pandas")
    for frame in (pandas.read_sql(WARM, engine, params=(NOON, 0)), pandas.read_sql_table("ovens", engine)):
        assert list(frame[["_key", "_timestamp", "celsius"]].itertuples(index=False, name=None)) == READINGS
        assert frame["celsius"].dtype == "float64"


def address_of(port):
    return {"host": "127.0.0.1", "port": port.port, "server_settings": {"TimeZone": "UTC"}} | login_of()


@pytest.mark.parametrize(
    ("condition", "values", "types", "found"),
    [
        ("_key = $1 and $2 < celsius", ["oven-1", 181.5], ["text", "float8"], [182.5]),
        ("_timestamp between $1 and $2", [NOON, NOON], ["timestamptz"] * 2, [180.5]),
        ("_timestamp > $1::date + $2::interval", [NOON.date(), timedelta(minutes=721)], ["date", "interval"], [182.5]),
        ("_key = any($1)", [["oven-2", "it's"]], ["text[]"], [90.25]),
        ("_offset in ($1, $2) and is_open = $3", [1, 7, False], ["int8", "int8", "bool"], [90.25]),
        ("celsius = any($1)", [[90.25, 1]], ["float8[]"], [90.25]),
        ("_offset in (select _offset from ovens where _key = $1)", ["oven-2"], ["text"], [90.25]),
        ("true order by celsius limit $1 offset $2", [1, 1], ["int8", "int8"], [180.5]),
    ],
)
def test_asyncpg_is_told_the_types_of_its_parameters(port, condition, values, types, found):
    async def ask():
        connection = await library("asyncpg").connect(**address_of(port))
        try:
            statement = await connection.prepare(f"select celsius from ovens where {condition}")
            return [kind.name for kind in statement.get_parameters()], await statement.fetch(*values)
        finally:
            await connection.close()

    inferred, rows = asyncio.run(ask())
    assert (inferred, [row["celsius"] for row in rows]) == (types, found)


def test_a_parameter_whose_type_cannot_be_guessed_gets_a_hint(db):
    db.pgconn.prepare(b"guess", b"select to_timestamp($1)")
    assert b"give it a cast" in db.pgconn.describe_prepared(b"guess").error_message


def test_asyncpgs_pool_resets_and_reuses_a_connection(port):
    async def ask():
        async with library("asyncpg").create_pool(**address_of(port), min_size=1, max_size=1) as pool:
            return [await pool.fetchval("select count(*) from ovens where _key = $1", key) for key in keys]

    keys = ["oven-1", "oven-2"]
    assert asyncio.run(ask()) == [2, 1]

"""What Grafana's PostgreSQL data source sends, beside a real PostgreSQL.

Grafana itself does not run. The statements have the forms that its source builds: the macros in macros.go, and the
pickers in postgresMetaQuery.ts. test_drivers.py has its Go drivers.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import psycopg
import pytest
from docs.pages import DOCS, examples
from gateways.sql.ovens import COLUMNS, NOON, write_ovens, write_topic
from support.bridges import Postgres

SUMMER_TIME = datetime(2026, 3, 29, 1, tzinfo=UTC)
"""When Berlin's clocks change."""
START = SUMMER_TIME - timedelta(days=1)
END = SUMMER_TIME + timedelta(days=1, milliseconds=500)
TIMES = sorted(
    {SUMMER_TIME + number * timedelta(minutes=47, milliseconds=137) for number in range(-40, 40)}
    | {edge + timedelta(milliseconds=step) for edge in (START, SUMMER_TIME, END) for step in (-1, 0, 1, 200, 1000)}
)
"""Some lie at the edges of the period and of buckets."""
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def nanoseconds(time):
    return (time - EPOCH) // timedelta(microseconds=1) * 1000


@pytest.fixture(scope="module", autouse=True)
def meters(servers):
    """Writes the topics, and returns the records of `meters`."""
    records = [
        (f"meter-{number % 2}", time, {"watts": number + 0.5, "s": nanoseconds(time) // 10**9, "ns": nanoseconds(time)})
        for number, time in enumerate(TIMES)
    ]
    write_topic(servers, "meters", records)
    write_topic(servers, "hall-2.doors", [("east", NOON, {"Open": True, "order": 1})])
    write_ovens(servers)
    return records


@pytest.fixture(scope="module")
def postgres(meters):
    with Postgres() as server, psycopg.connect(server.url, autocommit=True) as db:
        db.execute("create table meters (_key text, _timestamp timestamptz, watts float8, s int8, ns int8)")
        rows = [(key, time, *value.values()) for key, time, value in meters]
        db.cursor().executemany("insert into meters values (%s, %s, %s, %s, %s)", rows)
        yield db


# The health check and the pickers ---

IS_ON_SEARCH_PATH = """quote_ident(table_schema) in (
    select case when trim(s[i]) = '"$user"' then user else trim(s[i]) end
    from generate_series(array_lower({path},1), array_upper({path},1)) as i, {path} s
)""".format(path="string_to_array(current_setting('search_path'),',')")
IS_LISTED = "not in ('information_schema', 'pg_catalog', '_timescaledb_cache')"


@pytest.mark.parametrize("ping", [";", "-- ping"], ids=["lib/pq", "pgx"])
def test_the_health_check_passes(db, ping):
    assert db.execute(ping).pgresult.status == psycopg.pq.ExecStatus.EMPTY_QUERY


def test_the_version_is_found_and_timescaledb_is_not(db):
    assert db.execute("SELECT current_setting('server_version_num')::int/100 as version").fetchall() == [(1500,)]
    assert db.execute("SELECT extversion FROM pg_extension WHERE extname = 'timescaledb'").fetchall() == []


def test_the_pickers_list_the_schema_and_its_topics(db):
    schemas = f"select schema_name from information_schema.schemata where schema_name {IS_LISTED} order by schema_name"
    assert db.execute(schemas).fetchall() == [("public",)]
    of_one_schema = """select quote_ident(table_name) as "table" from information_schema.tables
        where quote_ident(table_schema) = 'public' order by 1"""
    of_all_schemas = f"""select case when {IS_ON_SEARCH_PATH} then quote_ident(table_name)
        else quote_ident(table_schema) || '.' || quote_ident(table_name) end as "table"
        from information_schema.tables where quote_ident(table_schema) {IS_LISTED}
        order by case when {IS_ON_SEARCH_PATH} then 0 else 1 end, 1"""
    for sql in (of_one_schema, of_all_schemas):
        assert db.execute(sql).fetchall() == [('"hall-2.doors"',), ("meters",), ("ovens",)]


def pick_columns(db, table):
    parts = f"parse_ident('{table}')"
    return db.execute(
        f"""select quote_ident(column_name) as "column", data_type as "type" from information_schema.columns
        where case when array_length({parts},1) = 2
        then quote_ident(table_schema) = ({parts})[1] and quote_ident(table_name) = ({parts})[2]
        else quote_ident(table_name) = '{table}' and {IS_ON_SEARCH_PATH} end"""
    ).fetchall()


@pytest.mark.parametrize("table", ["ovens", "public.ovens"])
def test_the_picker_lists_the_columns(db, table):
    assert pick_columns(db, table) == list(COLUMNS.items())


def test_picked_names_can_be_pasted_into_a_query(db):
    fields = [name for name, _ in pick_columns(db, '"hall-2.doors"')[4:]]
    assert fields == ['"Open"', '"order"']
    assert db.execute(f'select {", ".join(fields)} from "hall-2.doors" limit 50').fetchall() == [(True, 1)]


# The macros ---

SECONDS = {"200ms": "0.2", "1s": "1", "5m": "300", "1h": "3600", "1d": "86400", "7d": "604800", "30d": "2.592e+06"}
"""Intervals, and their seconds as Go prints them."""


def expand(sql, start=START, end=END):
    """Returns a panel's query as Grafana sends it."""
    first, last = (f"'{time.isoformat().replace('+00:00', 'Z')}'" for time in (start, end))
    macros = {
        "time": '{0} AS "time"',
        "timeEpoch": 'extract(epoch from {0}) as "time"',
        "timeFilter": f"{{0}} BETWEEN {first} AND {last}",
        "timeFrom": first,
        "timeTo": last,
        "timeGroup": "floor(extract(epoch from {0})/{1})*{1}",
        "unixEpochFilter": f"{{0}} >= {int(start.timestamp())} AND {{0}} <= {int(end.timestamp())}",
        "unixEpochNanoFilter": f"{{0}} >= {nanoseconds(start)} AND {{0}} <= {nanoseconds(end)}",
        "unixEpochNanoFrom": str(nanoseconds(start)),
        "unixEpochNanoTo": str(nanoseconds(end)),
        "unixEpochGroup": "floor(({0})/{1})*{1}",
    }
    macros |= {f"{name}Alias": macros[name] + ' AS "time"' for name in ("timeGroup", "unixEpochGroup")}

    def replace(call):
        return macros[call[1]].format(*(SECONDS.get(word, word) for word in call[2].split(", ")))

    return re.sub(r"\$__(\w+)\((.*?)\)", replace, sql.replace("$__interval", "5m"))


def drawn(db, sql):
    """Returns the points of a query. Grafana turns numbers into doubles, and times into milliseconds."""
    db.execute("set time zone 'Europe/Berlin'")
    rows = db.execute(expand(sql)).fetchall()
    return [[round(float(cell), 3) if isinstance(cell, Decimal | float) else cell for cell in row] for row in rows]


@pytest.mark.parametrize(
    "sql",
    [
        "select $__time(_timestamp), watts from meters where $__timeFilter(_timestamp)",
        "select $__timeEpoch(_timestamp), watts from meters where _timestamp > $__timeFrom()",
        "select watts from meters where _timestamp < $__timeTo()",
        "select watts from meters where $__unixEpochFilter(s)",
        "select watts from meters where $__unixEpochNanoFilter(ns)",
        "select watts from meters where ns > $__unixEpochNanoFrom() and ns < $__unixEpochNanoTo()",
    ],
)
def test_a_macro_selects_postgresqls_rows(db, postgres, sql):
    points = drawn(db, f"{sql} order by 1")
    assert 50 < len(points) < len(TIMES)
    assert points == drawn(postgres, f"{sql} order by 1")


@pytest.mark.parametrize("interval", SECONDS)
@pytest.mark.parametrize(
    "macro", ["timeGroup(_timestamp", "timeGroupAlias(_timestamp", "unixEpochGroup(s", "unixEpochGroupAlias(s"]
)
def test_a_macro_gives_postgresqls_buckets(db, postgres, macro, interval):
    sql = f"""select $__{macro}, {interval}), _key as metric, count(*), avg(watts) from meters
        where $__timeFilter(_timestamp) group by 1, 2 order by 1, 2"""
    points = drawn(db, sql)
    assert points
    assert points == drawn(postgres, sql)


# The manual ---


def test_the_guides_panels_draw_what_it_says(db, servers):
    page = list(examples((DOCS / "guides/grafana.md").read_text(encoding="utf-8")))
    day, year, newest = (example.text for example in page if example.kind == "sql")
    assert f"```sql\n{day}```" in (DOCS.parent / "README.md").read_text(encoding="utf-8")
    [view] = re.findall("view run [^&]*", "".join(example.text for example in page))
    words = [*shlex.split(view.replace("\\\n", "")), "--until-end", "--servers", servers]
    done = subprocess.run([sys.executable, "-m", "zbroker", *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr

    def panel(sql):
        return db.execute(expand(sql, NOON - timedelta(1), NOON + timedelta(1))).fetchall()

    assert panel(day) == [(NOON.timestamp(), 181.5)]
    assert sorted(panel(year)) == [(NOON, "oven-1", 181.5), (NOON, "oven-2", 90.25)]
    assert panel(year.replace("(_timestamp)", "(hour::timestamptz)") + ", 2") == sorted(panel(year))
    assert panel(year.replace("(_timestamp)", "(hour)") + ", 2") == sorted(panel(year))
    assert panel(newest) == [("oven-1", 182.5), ("oven-2", 90.25)]


def answer(db, expression):
    db.execute("set time zone 'UTC'")
    try:
        return [row[0] for row in db.execute(f"select {expression}")]
    except psycopg.Error:
        return "error"


def test_bare_casts_keep_their_digits_as_in_postgresql(db, postgres):
    for idiom, expected in {"1.23456::numeric": Decimal("1.23456"), "16777217::float": 16777217}.items():
        assert answer(db, idiom) == answer(postgres, idiom) == [expected]

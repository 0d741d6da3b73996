"""PostgreSQL's COPY stores and refuses what an INSERT for each row does."""

from __future__ import annotations

import math

import pytest
import sqlalchemy as sa
from support.bridges import fill, query, stored
from support.sql import as_json, open_sink, write_all

from zbroker.data.bridge.endpoint import Away
from zbroker.data.bridge.sql import table

pytestmark = pytest.mark.tools

OWN = "_key text, _timestamp timestamptz, _partition bigint, _offset bigint"
NUMBERS = [0, -7, 20260304, 2**53 + 1, 10**30, 150.0, -0.0, 0.1 + 0.2, 1e16, 5e-324, 1 + 2**-24, math.nan, -math.inf]
TEXTS = ["", "\\N", "\n\\.\n", "a\tb\r\\", "ü%s'\"😀", "a\0b", "abc   ", "12", "2026-03-04T05:06:07.891+02:00"]
UNTIDY = [*NUMBERS, *TEXTS, "2026-03-04 05:06", True, None, [1, None], ['a"\\'], {"a": "\t\\"}]
DAMAGED = [None, b"", b"\xff\0", b'{"v": 1', b'{"v": "\xb0C"}', b'{"v": "\\ud800"}']
COPIED = (
    "text varchar(3) boolean smallint bigint float8 numeric numeric(6,2) json jsonb timestamptz(0) timestamp text[]"
)


@pytest.fixture
def copies():
    """The columns of each COPY so far."""
    found = []

    def note(_connection, _cursor, statement, *_):
        if statement.startswith("COPY"):
            found.append(statement.partition("(")[2])

    sa.event.listen(sa.Engine, "before_cursor_execute", note)
    yield found
    sa.event.remove(sa.Engine, "before_cursor_execute", note)


@pytest.fixture
def compare(servers, admin, topic, postgres_url, monkeypatch):
    """Loads pairs of values in both ways into the table that some statements create. Returns its rows."""

    def load(statements, rows_min):
        monkeypatch.setattr(table, "COPY_ROWS_MIN", rows_min)
        schema = f"{topic}_{rows_min}"
        admin.create_topic(schema)
        query(postgres_url, f"create schema {schema}")
        url = f"{postgres_url}?options=-csearch_path%3D{schema}"
        query(url, statements.format(t=topic, own=OWN))
        records = stored(servers, topic)
        with open_sink(servers, topic, url, errors_to=schema) as sink:
            for at in range(0, len(records), 2):
                write_all(sink, records[at : at + 2])
        refused = [(one.value, dict(one.headers)["zbroker.error"]) for one in stored(servers, schema)]
        return query(url, f"select cast(t as text) from {topic} t order by _offset"), refused

    def compare(statements, values):
        fill(servers, topic, values)
        rows, refused = load(statements, 2)
        assert (rows, refused) == load(statements, 1000)
        return rows

    return compare


@pytest.mark.parametrize("kind", [*COPIED.split(), "positive", "real", "date", "interval"])
def test_untidy_and_damaged_values_have_the_same_fate(compare, copies, kind):
    values = [*as_json(*({"v": value} for value in UNTIDY)), *DAMAGED]
    setup = f"create domain positive as numeric check (value > 0); create table {{t}} ({{own}}, v {kind})"
    assert compare(setup, [value for value in values for _ in range(2)])
    assert any('"v"' in columns for columns in copies) == (kind not in ("real", "date", "interval"))


@pytest.mark.parametrize(
    ("setup", "count"),
    [
        ("create table {t} ({own}, a int, b int, c int default 7, d int generated always as (a + 1) stored)", 2),
        ("create table {t} ({own}, a int, b int unique)", 1),
        ("create table {t} ({own}, a int primary key, b int references {t})", 1),
        ("create table {t} ({own}, a int generated always as identity, b int)", 0),
        ("create table {t} ({own}, a int, b int generated always as (a + 1) stored)", 0),
        ("create table base ({own}, a int, b int); create view {t} as select * from base", 2),
        ("create table {t} ({own}, a int, b int); create rule r as on insert to {t} do instead nothing", 0),
        (
            (
                "create table {t} ({own}, a int, b int); create function f() returns trigger language plpgsql as "
                "'begin update {t} set b = b + 1; return null; end'; "
                "create trigger g after insert on {t} for each row execute function f()"
            ),
            2,
        ),
        ("create domain d as int not null; create table {t} ({own}, a int, b int, c d)", 0),
        ("create domain d as int check (value is not null); create table {t} ({own}, a int, b int, c d)", 0),
    ],
    ids=["defaults", "unique", "self-reference", "identity", "generated", "view", "rule", "trigger", "domain", "check"],
)
def test_a_table_treats_its_rows_in_the_same_way(compare, setup, count):
    assert len(compare(setup, as_json({"a": 1, "b": 2}, {"a": 2, "b": 2}))) == count


def test_names_stay_text(compare, copies):
    assert len(compare("select 1", as_json(*[{"5%": 1, "%%s": 2, '") $1': 3}] * 4))) == 4
    assert copies


def test_a_copy_that_loses_its_connection_is_repeated(servers, topic, postgres_url, copies):
    query(postgres_url, f"create sequence {topic}_n")
    ends_once = f"case when nextval('{topic}_n') = 70 then pg_terminate_backend(pg_backend_pid()) end"
    query(postgres_url, f"create table {topic} ({OWN}, n int, ended boolean default {ends_once})")
    fill(servers, topic, as_json(*({"n": n} for n in range(100))))
    records = stored(servers, topic)
    with open_sink(servers, topic, postgres_url) as sink:
        with pytest.raises(Away):
            sink.write(records)
        write_all(sink, records)
    assert len(copies) == 2
    assert query(postgres_url, f"select n from {topic} order by n") == [(n,) for n in range(100)]

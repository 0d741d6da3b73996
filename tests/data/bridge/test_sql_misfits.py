"""Whatever a record causes in a database is that record's error."""

from __future__ import annotations

import json
import math
import random

import pytest
import sqlalchemy as sa
from support.bridges import fill, query, row_count, stored
from support.patience import PATIENCE
from support.seeds import seeds
from support.sql import as_json, columns_of, open_sink, rows_of, write_all

from zbroker import Delivery
from zbroker.errors import WaitTimedOut
from zbroker.testing.nodes import wait_for

OWN = "_key text, _timestamp timestamptz, _partition integer, _offset bigint"


@pytest.fixture
def errors(admin, topic):
    return admin.create_topic(f"{topic}.errors").name


def reasons(servers, errors):
    """Returns why records were set aside, by offset. None was set aside twice."""
    headers = [dict(record.headers) for record in stored(servers, errors)]
    found = {int(one["zbroker.offset"]): one["zbroker.error"].decode() for one in headers}
    assert len(found) == len(headers)
    return found


NAMES = [
    *("a", "A", "b", "c", "a.b", "ä", "Ä", "xmin", "XMAX", "ctid", "rowid", "oid", "select", " ", "", "\0", "\ud800"),
    *("_key", "_KEY", "_offset", "_value", "_topic", "value.xmin", "%(c0)s", "__[POSTCOMPILE_x]", "%s", "%", "?", ":a"),
    *("$1", '"', "'", "\\", "a\nb", "];--", "x" * 63, "x" * 64, "ä" * 32, "🌡"),
]
SCALARS = [
    *(None, True, False, 0, -1, 20, 2**53 + 1, 2**63 - 1, 2**63, -(10**400), 0.1, -0.0, 1e308, 5e-324),
    *(math.nan, math.inf, "", "7", "n/a", "\0", "\udfff", "ä🌡", "%s", "2026-04-03T12:00:00Z", "0001-01-01T00:00+01:00"),
]
RAW = [None, b"", b"\xff\xfe", b'{"a":', b"[" * 5000, b'{"a":%b%b}' % (b"[" * 980, b"]" * 980), b"9" * 5000, b"1e999"]


def arbitrary(rng, depth):
    shape = rng.random()
    if depth == 0 or shape < 0.75:
        return rng.choice(SCALARS)
    if shape < 0.85:
        return [arbitrary(rng, depth - 1) for _ in range(rng.randrange(3))]
    return arbitrary_object(rng, depth - 1)


def arbitrary_object(rng, depth):
    return {rng.choice(NAMES): arbitrary(rng, depth) for _ in range(rng.randrange(4))}


def arbitrary_value(rng):
    shape = rng.random()
    if shape < 0.05:
        return rng.choice(RAW)
    if shape < 0.15:
        return json.dumps(arbitrary(rng, 2)).encode()
    if shape < 0.16:
        return json.dumps({rng.randbytes(6).hex(): 1 for _ in range(2001)}).encode()
    if shape < 0.19:
        return json.dumps({rng.choice(NAMES): rng.randbytes(6000).hex()}).encode()
    return json.dumps(arbitrary_object(rng, 2)).encode()


@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.parametrize("mode", ["new table", "flatten", "own table", "upsert"])
@pytest.mark.long_cases("*-1", "sqlite-flatten-*", "sqlite-own*", "postgres-new*", "postgres-upsert-*")
def test_every_record_ends_up_as_a_row_or_in_the_error_topic(mode, seed, servers, topic, errors, url, load):
    rng = random.Random(f"{mode} {seed}")
    values = [arbitrary_value(rng) for _ in range(120)]
    keys = [b"%03d" % offset + rng.choice([b"", b"", b"\xff\0", rng.randbytes(3000)]) for offset in range(len(values))]
    fill(servers, topic, values, keys)
    if mode == "own table":
        types = 'a smallint check (a <> 20), b timestamptz, c jsonb, "ä" date, oid varchar(1), "select" real'
        query(url, f"create table {topic} ({types}, _value text)")
    options = {"flatten": ["--flatten"], "upsert": ["--upsert"]}.get(mode, [])
    status, said = load("--errors-to", errors, *options)
    assert status == 0, said

    rows = [offset for (offset,) in query(url, f"select _offset from {topic}")]
    aside = reasons(servers, errors)
    deletions = [at for at, value in enumerate(values) if value is None and mode == "upsert" and at not in aside]
    assert sorted([*rows, *aside, *deletions]) == list(range(len(values)))
    assert len(rows) > 10
    if mode == "own table":
        assert len(aside) > 10
    else:  # only a key that is too long for an index, or a value that is too deep to be written as JSON
        assert [at for at in aside if len(keys[at]) < 3000 and values[at] not in RAW] == []
    assert [record.value for record in stored(servers, errors)] == [values[offset] for offset in sorted(aside)]


def test_names_stay_text(servers, topic, url, load):
    fields = {name: name for name in ("%(c0)s", "__[POSTCOMPILE_x]", "%s", "%", "?", ":a", "$1", '"', "];--")}
    fill(servers, topic, as_json({"n": 1}, fields), [b"a", b"a"])
    assert load("--upsert")[0] == 0
    (row,) = rows_of(url, topic)
    assert {name: row[name] for name in fields} == fields


def test_a_system_columns_name_gets_a_prefix(servers, topic, postgres, run):
    fill(servers, topic, as_json({"xmin": 1, "ymin": 2}))
    assert run(f"topic:{topic}", f"sql:{postgres.url}", "--table", topic, "--group", topic, "--until-end")[0] == 0
    assert query(postgres.url, f'select "value.xmin", ymin from {topic}') == [(1, 2)]


def raising(errcode):
    body = f"begin if new.n < 0 then raise 'below zero' using errcode = '{errcode}'; end if; return new; end"
    return [
        "create table T (n integer)",
        f"create function T() returns trigger language plpgsql as $$ {body} $$",
        "create trigger T before insert on T for each row execute function T()",
    ]


def deferred():
    return [
        "create table T_known (n integer primary key)",
        "insert into T_known values (1), (2)",
        "create table T (n integer references T_known deferrable initially deferred)",
    ]


def view():
    return [f"create table T_all ({OWN}, n integer)", "create view T as select *, 2 * n as twice from T_all"]


def sqlite_trigger(action):
    return ["create table T (n integer)", f"create trigger T_ before insert on T when new.n < 0 begin {action}; end"]


@pytest.mark.parametrize(
    ("url", "statements", "bad", "reason"),
    [
        ("sqlite", sqlite_trigger("select raise(abort, 'below zero')"), {"n": -1}, "below zero"),
        ("sqlite", sqlite_trigger("select raise(rollback, 'below zero')"), {"n": -1}, "below zero"),
        ("sqlite", sqlite_trigger("select json('{' || new.n)"), {"n": -1}, "malformed JSON"),
        ("sqlite", ["create table T (n integer, twice integer as (2 * n))"], {"twice": 1}, "generated"),
        *(
            pytest.param("postgres", *case, marks=pytest.mark.tools)
            for case in [
                (raising("P0001"), {"n": -1}, "below zero"),
                (raising("42501"), {"n": -1}, "below zero"),
                (deferred(), {"n": -1}, "foreign key"),
                (view(), {"twice": 1}, "may not write"),
                (["create table T (n integer, id integer generated always as identity)"], {"id": 1}, "column"),
                (["create table T (n integer)"], {f"f{at}": 0.5 for at in range(1030)}, "row is too big"),
            ]
        ),
    ],
    indirect=["url"],
)
def test_a_refused_record_is_named_and_leaves_no_columns(statements, bad, reason, servers, topic, errors, url, load):
    for statement in statements:
        query(url, statement.replace("T", topic))
    fill(servers, topic, as_json({"n": 1}, bad | {"extra": 1}, bad, {"n": 2}))
    status, said = load()
    assert status == 1
    assert f"offset 1 of {topic}/0 does not fit" in said
    assert load("--errors-to", errors)[0] == 0
    assert query(url, f"select n from {topic} order by n") == [(1,), (2,)]
    aside = reasons(servers, errors)
    assert list(aside) == [1, 2]
    assert reason in aside[2]
    assert not {"extra", "f0"} & set(columns_of(url, topic))


def test_a_user_with_few_rights_loses_only_the_records_that_need_more(servers, topic, errors, postgres, run):
    for statement in [
        f"create user {topic} password 's3cret'",
        f"create schema {topic} authorization {topic}",
        f"create table {topic}.t ({OWN}, n integer)",
        f"alter table {topic}.t enable row level security",
        f"create policy positive on {topic}.t using (n > 0)",
    ]:
        query(postgres.url, statement)
    fill(servers, topic, as_json({"n": 1}, {"n": -1}, {"n": 2, "battery": 90}, {"n": 3}))
    url = postgres.url.replace("ada", topic) + f"?options=-csearch_path%3D{topic}"
    command = (f"topic:{topic}", f"sql:{url}", "--table", "t", "--group", topic, "--until-end", "--errors-to", errors)

    status, said = run(*command)
    assert status == 1
    assert "permission denied" in said
    assert reasons(servers, errors) == {}

    query(postgres.url, f"grant insert on {topic}.t to {topic}")
    assert run(*command)[0] == 0
    assert query(postgres.url, f"select n from {topic}.t order by n") == [(1,), (3,)]
    aside = reasons(servers, errors)
    assert "row-level security" in aside[1]
    assert "cannot get the column 'battery': must be owner" in aside[2]


def test_a_change_that_the_user_may_not_make_is_set_aside(servers, topic, errors, postgres, run):
    for statement in [
        f"create user {topic} password 's3cret'",
        f"create schema {topic} authorization {topic}",
        f"create table {topic}.t ({OWN}, n integer, note text)",
        f"insert into {topic}.t (_key, n, note) values ('open', 0, 'mine'), ('locked', 0, 'mine')",
        f"grant select, insert, delete, update (_timestamp, _partition, _offset, n) on {topic}.t to {topic}",
        f"alter table {topic}.t enable row level security",
        f"create policy reads on {topic}.t for select using (true)",
        f"create policy changes on {topic}.t using (_key = 'open')",
    ]:
        query(postgres.url, statement)
    fill(servers, topic, [b'{"note": "x"}', b'{"n": 1}', None, b'{"n": 2}'], [b"open", b"open", b"locked", b"locked"])
    url = postgres.url.replace("ada", topic) + f"?options=-csearch_path%3D{topic}"
    options = ("--table", "t", "--group", topic, "--until-end", "--errors-to", errors, "--upsert")
    assert run(f"topic:{topic}", f"sql:{url}", *options)[0] == 0
    assert query(url, "select _key, n, note from t order by n") == [("locked", 0, "mine"), ("open", 1, "mine")]
    aside = reasons(servers, errors)
    assert list(aside) == [0, 2, 3]
    assert "may not write" in aside[0]
    assert "deleting" in aside[2]
    assert "updating" in aside[3]


USED_UP = ["create sequence T_ids maxvalue 2 start 2", "select nextval('T_ids')"]


@pytest.mark.parametrize(
    ("url", "statements", "reason"),
    [
        ("sqlite", ["create table T (n integer) strict"], "own columns yourself: _key, _timestamp"),
        *(
            pytest.param("postgres", *case, marks=pytest.mark.tools)
            for case in [
                (["create view T as select 1 as n"], "own columns yourself: _key, _timestamp"),
                ([*USED_UP, "create table T (n integer, id integer default nextval('T_ids'))"], "maximum value"),
                (["create table T (n json)"], "operator does not exist"),
            ]
        ),
    ],
    indirect=["url"],
)
def test_a_table_that_takes_no_record_sets_none_aside(statements, reason, servers, topic, errors, url, load):
    for statement in statements:
        query(url, statement.replace("T", topic))
    fill(servers, topic, as_json({"n": 1}))
    status, said = load("--errors-to", errors, "--upsert", "n")
    assert status == 1
    assert reason in said
    assert reasons(servers, errors) == {}


@pytest.mark.parametrize(("encoding", "rows"), [("SQL_ASCII", [0, 1, 2, 3]), ("LATIN1", [0, 3])])
def test_a_database_in_another_encoding_takes_what_it_can_hold(encoding, rows, servers, topic, errors, postgres, run):
    with sa.create_engine(postgres.url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        connection.exec_driver_sql(f"create database {topic} encoding '{encoding}' template template0")
    url = f"{postgres.url.removesuffix('postgres')}{topic}"
    fill(servers, topic, as_json({"s": "°C"}, {"s": "Ω"}, {"Ω": 1}, {"s": "ä"}))
    options = ("--table", "t", "--group", topic, "--until-end", "--errors-to", errors)
    assert run(f"topic:{topic}", f"sql:{url}", *options)[0] == 0
    found = dict(query(f"{url}?client_encoding=utf8", "select _offset, s from t"))
    assert sorted(found) == rows
    assert found[0] == "°C"
    assert sorted([*found, *reasons(servers, errors)]) == [0, 1, 2, 3]


@pytest.mark.parametrize("gap", [1, 2, 25])
def test_a_refusal_costs_a_few_attempts_however_long_the_backlog_is(gap, servers, topic, errors, sqlite_url):
    query(sqlite_url, f"create table {topic} (n integer check (n >= 0))")
    fill(servers, topic, as_json(*({"n": -1 if at % gap == 0 else at} for at in range(1, 201))))
    sent = []

    def count(_connection, _cursor, statement, parameters, _context, is_many):
        if statement.startswith(f'INSERT INTO "{topic}"'):
            sent.append(len(parameters) if is_many else 1)

    sa.event.listen(sa.Engine, "before_cursor_execute", count)
    try:
        with open_sink(servers, topic, sqlite_url, errors_to=errors) as sink:
            write_all(sink, stored(servers, topic))
    finally:
        sa.event.remove(sa.Engine, "before_cursor_execute", count)
    assert list(reasons(servers, errors)) == list(range(gap - 1, 200, gap))
    assert 200 <= sum(sent) <= 6 * 200


def test_a_column_that_the_owner_has_widened_takes_the_next_record(servers, topic, errors, postgres, bridge):
    query(postgres.url, f"create table {topic} (n integer)")
    fill(servers, topic, as_json({"n": 1}, {"n": 2}))
    bridge(f"topic:{topic}", f"sql:{postgres.url}", "--table", topic, "--group", topic, "--errors-to", errors)
    wait_for(lambda: row_count(postgres.url, topic) == 2, PATIENCE)
    query(postgres.url, f"alter table {topic} alter n type numeric")

    def takes_fractions():
        fill(servers, topic, as_json({"n": 1.5}))
        return row_count(postgres.url, topic) > 2

    wait_for(takes_fractions, PATIENCE)


def test_a_slow_error_topic_gets_each_record_once_and_holds_no_lock(servers, topic, errors, url, monkeypatch):
    fill(servers, topic, [b'{"n":0}', b'{"n":1}', b"online", b'{"n":3}'])
    query(url, f"create table {topic} (n integer)")
    records = stored(servers, topic)

    def time_out(*_):
        raise WaitTimedOut("not yet")

    with open_sink(servers, topic, url, errors_to=errors) as sink:
        write_all(sink, records[:1])
        with monkeypatch.context() as patch:
            patch.setattr(Delivery, "result", time_out)
            assert [sink.write(records[1:]) for _ in range(3)] == [0, 0, 0]
            query(url, f"alter table {topic} add note text")
            assert row_count(url, topic) == 1
        write_all(sink, records[1:])
    assert row_count(url, topic) == 3
    assert list(reasons(servers, errors)) == [2]


def test_a_record_that_the_error_topic_refuses_is_named(servers, admin, topic, sqlite_url, run):
    errors = admin.create_topic(f"{topic}.errors", max_batch="64KiB").name
    fill(servers, topic, [b"x" * 100_000])
    query(sqlite_url, f"create table {topic} (n integer)")
    options = ("--table", topic, "--group", topic, "--until-end", "--errors-to", errors)
    status, said = run(f"topic:{topic}", f"sql:{sqlite_url}", *options)
    assert status == 1
    assert f"offset 0 of {topic}/0 makes no row" in said
    assert "--set max_batch=SIZE" in said

"""PostgreSQL's idioms at the port, beside a real PostgreSQL. Each gives its answer, or an error with a cure."""

from __future__ import annotations

import json
import math
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path

import psycopg
import pytest
from gateways.sql.ovens import write_topic
from support.bridges import Postgres

CHANGES = [datetime(2026, 3, 29, 1, tzinfo=UTC), datetime(2026, 10, 25, 1, tzinfo=UTC)]
"""When Berlin's clocks change."""
STEP = timedelta(minutes=47, seconds=11, milliseconds=137)
TIMES = [
    datetime(2026, 1, 1, 11, tzinfo=UTC),
    *(change + number * STEP for change in CHANGES for number in range(-6, 6)),
    datetime(2027, 1, 3, 23, 30, tzinfo=UTC),
]
NAMES = ["a_1", "ab1", "Oven 12", "50% off", " hall-2 ", "é\\x", None]
LINES = Path(__file__).with_name("idioms.sql").read_text(encoding="utf-8").splitlines()
IDIOMS = [line for line in LINES if line and not line.startswith("--")]


def fields_of(number, time):
    return {
        "watts": None if number == 7 else number * 12.25 - 30,
        "n": number * 7 - 20,
        "s": int(time.timestamp()),
        "name": NAMES[number % len(NAMES)],
        "ok": number % 3 == 0,
        "iso": time.astimezone(timezone(timedelta(hours=2))).isoformat(),
        "doc": {"a": {"b": number}, "tags": ["x", "y"]},
    }


@pytest.fixture(scope="module")
def postgres(servers):
    """Has the table `m`, as the port has."""
    records = [(f"m-{number % 3}", time, fields_of(number, time)) for number, time in enumerate(TIMES)]
    write_topic(servers, "m", records)
    with Postgres() as server, psycopg.connect(server.url, autocommit=True) as db:
        fields = "watts float8, n int8, s int8, name text, ok bool, iso text, doc jsonb"
        db.execute(f"create table m (_key text, _timestamp timestamptz, {fields})")
        rows = [(key, time, *(one | {"doc": json.dumps(one["doc"])}).values()) for key, time, one in records]
        db.cursor().executemany(f"insert into m values ({', '.join(['%s'] * 9)})", rows)
        yield db


def drawn(cell):
    """Returns a cell as a chart takes it. Which type a number has is a matter of the rule for types."""
    if isinstance(cell, list):
        return list(map(drawn, cell))
    if isinstance(cell, datetime) and cell.tzinfo:
        return cell.astimezone(UTC)  # Python takes the two hours that autumn repeats for equal
    return float(f"{cell:.13g}") if type(cell) in (int, float, Decimal) else cell


def answer(db, idiom, parameters=None):
    """Returns the names of the columns, and the rows."""
    db.execute("set time zone 'Europe/Berlin'")
    is_query = idiom.startswith(("select ", "with "))
    found = db.execute(idiom if is_query else f"select {idiom} from m order by m._timestamp", parameters)
    return [column.name for column in found.description], [drawn(list(row)) for row in found]


def rows(db, idiom):
    return answer(db, idiom)[1]


@pytest.mark.parametrize("idiom", IDIOMS, ids=lambda idiom: idiom[:50])
def test_an_idiom_gives_postgresqls_names_and_rows(db, postgres, idiom):
    expected = answer(postgres, idiom)
    assert expected[1]
    assert answer(db, idiom) == expected


@pytest.mark.parametrize("mark", ["%s", "%b"], ids=["text", "binary"])
@pytest.mark.parametrize(
    ("idiom", "parameters"),
    [
        ("to_char(_timestamp, ?), to_char(watts, ?)", ["Dy HH24:MI", "990.00"]),
        ("select count(*) from m where _timestamp > to_timestamp(?, ?)", ["29.03.2026", "DD.MM.YYYY"]),
        ("date_trunc(?, _timestamp, ?), date_bin(?, _timestamp, ?)", ["hour", "Asia/Kolkata", STEP, TIMES[0]]),
        ("name like ?, name = any(?)", [r"a\_%", ["ab1", "a_1"]]),
    ],
)
def test_an_idiom_takes_parameters(db, postgres, idiom, parameters, mark):
    sql = idiom.replace("?", mark)
    assert answer(db, sql, parameters) == answer(postgres, sql, parameters)


@pytest.mark.parametrize(
    ("idiom", "advice", "cure"),
    [
        ("s / 300 * 300", "floor(x / n) * n", "floor(s / 300) * 300"),
        ("300 * (s / 300)", "x // n * n", "s // 300 * 300"),
        ("s / (5 * 60) * (5 * 60)", "floor(x / n) * n", "floor(s / (5 * 60)) * (5 * 60)"),
        ("(s::int / 300)::int * 300", "floor(x / n) * n", "floor(s / 300) * 300"),
        ("abs(n) / 5 * interval '5 min'", "floor(x / n)", "floor(abs(n) / 5) * interval '5 min'"),
        ("name similar to '(a|O)_%1%'", "x ~ '^((a|O)..*1.*)$'", "name ~ '^((a|O)..*1.*)$'"),
        ("name not similar to 'a%'", "x ~ '^(a.*)$'", "name !~ '^(a.*)$'"),
        ("_timestamp at time zone 'UTC-2'", "'Etc/GMT-2'", "_timestamp at time zone 'Etc/GMT-2'"),
        ("_timestamp at time zone 'CET'", "'Etc/GMT-2'", "_timestamp at time zone 'Etc/GMT-1'"),
        ("timezone('PST', _timestamp)", "'Etc/GMT-2'", "timezone('Etc/GMT+8', _timestamp)"),
        ("date_trunc('day', _timestamp, 'CET')", "'Etc/GMT-2'", "date_trunc('day', _timestamp, 'Etc/GMT-1')"),
        ("_timestamp > '2026-10-25 01:00 CET'", "'Etc/GMT-2'", "_timestamp > '2026-10-25 01:00 Etc/GMT-1'"),
        ("timezone(interval '2 hours', _timestamp)", "'Etc/GMT-2'", "timezone('Etc/GMT-2', _timestamp)"),
        ("_timestamp::date at time zone 'UTC'", "day::timestamp at time zone", None),
        ("_timestamp > 'yesterday'", "current_date - 1", "_timestamp > current_date - 1"),
        ("to_char(_timestamp, 'HH24h')", 'as in "T"', """to_char(_timestamp, 'HH24"h"')"""),
        ("to_char(_timestamp, 'DDth')", "unknown pattern th", None),
        ("to_char(_timestamp, 'SSSS')", "unknown pattern SSSS", None),
        ("to_char(_timestamp, name)", "needs a constant text", None),
        ("to_char(watts, 'S990.00')", "printf", None),
        ("to_date(iso, 'YYYY-MM-DD')", "x::timestamptz", "iso::date"),
        ("to_timestamp('08:30', 'HH24:MI')::time", "x::time", "'08:30'::time"),
        ("format('%5s', n)", "printf", "printf('%5d', n)"),
        ("make_interval(secs => n)", "n * interval 1 second", "n * interval 1 second"),
        ("interval 'P1DT2H'", "'1 day 2 hours'", "interval '1 day 2 hours'"),
        ("_timestamp::timestamptz(0)", "date_trunc('second', t)", None),
        ("date_trunc('century', _timestamp)", "year(t) // 100", None),
        ("div(n, 3)", "a // b", "n // 3"),
        ("(regexp_match(_key, '-(.)'))[1]", "regexp_extract", "regexp_extract(_key, '-(.)', 1)"),
        ("(regexp_matches(_key, '-(.)'))[1]", "regexp_extract", "regexp_extract(_key, '-(.)', 1)"),
        ("regexp_matches(_key, '[0-9]')", "regexp_extract", "[regexp_extract(_key, '[0-9]')]"),
        ("substr(name, -2)", "right(x, n)", None),
        ("substring(name from -1 for 4)", "left(x, n)", "left(name, 2)"),
        ("_key::char", "left(x, 1)", "left(_key, 1)"),
        ("cast(_key as character)", "left(x, 1)", "left(_key, 1)"),
        (r"name ~ '\mOven\M'", r"\b", r"name ~ '\bOven\b'"),
        (r"regexp_replace(name, 'a', '<\&>')", r"\0", r"regexp_replace(name, 'a', '<\0>')"),
        ("(doc #>> '{a,b}')::int", "x.a.b", "doc.a.b"),
        ("doc ? 'a'", "json_exists(x, 'a')", "json_exists(doc, 'a')"),
        ("""doc @> '{"a": {"b": 3}}'""", "compare the member", "doc.a.b = 3"),
        ("name like any(array['a%', 'O%'])", "x like 'a%' or", "name like 'a%' or name like 'O%'"),
        ("n between symmetric 9 and 1", "least(a, b)", "n between least(9, 1) and greatest(9, 1)"),
        ("select every(ok) from m", "bool_and(x)", "select bool_and(ok) from m"),
        ("select json_agg(n order by n) from m", "to_json(list(x))", "select to_json(list(n order by n)) from m"),
        ("select jsonb_array_elements_text(doc->'tags') from m", "unnest(x)", "select unnest(doc.tags) from m"),
    ],
)
def test_a_refused_idiom_says_what_to_write(db, postgres, idiom, advice, cure):
    expected = rows(postgres, idiom)
    with pytest.raises(psycopg.Error) as refusal:
        rows(db, idiom)
    assert advice in str(refusal.value)
    if cure:
        assert rows(db, cure) == expected


NULL_AND_1 = "x from (values (null), (1)) t(x) order by x desc"


@pytest.mark.parametrize(
    ("idiom", "in_postgresql", "at_the_port", "instead"),
    [
        ("3 / 2", [1], [1.5], "3 // 2"),
        (NULL_AND_1, [None, 1], [1, None], f"{NULL_AND_1} nulls first"),
        ("round(2.5::float8)", [2], [3], "round_even(2.5::float8, 0)"),
        ("array[1, 2]::text", ["{1,2}"], ["[1, 2]"], None),
    ],
)
def test_the_differences_are_those_of_the_manual(db, postgres, idiom, in_postgresql, at_the_port, instead):
    def cells(connection, expression):
        return [cell for (cell,) in rows(connection, f"select {expression}")]

    assert (cells(postgres, idiom), cells(db, idiom)) == (in_postgresql, at_the_port)
    if instead:
        assert cells(db, instead) == in_postgresql


def test_a_division_by_zero_does_not_fail(db, postgres):
    assert rows(db, "select 1.5::float8 / 0") == [[math.inf]]
    with pytest.raises(psycopg.errors.DivisionByZero):
        rows(postgres, "select 1.5::float8 / 0")


def test_a_time_filter_on_text_compares_times_where_postgresql_compares_letters(db, postgres):
    sql = "select n from m where {} between '2026-03-29T00:00:00Z' and '2026-03-29T02:00:00Z' order by n"
    assert rows(db, sql.format("iso")) == rows(postgres, sql.format("iso::timestamptz"))


def test_timescales_first_and_last_keep_a_null(db, postgres):
    sql = "select _key, {}, {} from m where n < 30 group by 1 order by 1"
    by_order = (f"(array_agg(watts order by _timestamp {way}))[1]" for way in ("asc", "desc"))
    expected = rows(postgres, sql.format(*by_order))
    assert None in expected[1]
    found = answer(db, sql.format("first(watts, _timestamp)", "last(watts, _timestamp)"))
    assert found == (["_key", "first", "last"], expected)


def test_a_field_keeps_its_spelling_and_an_alias_does_not(db, servers):
    write_topic(servers, "plugs", [("a", TIMES[0], {"Power": 1, "ENERGY": {"Today": 2}})])
    assert answer(db, "select power, ENERGY.Today, Power + 1 as Next from plugs")[0] == ["Power", "Today", "next"]
    assert answer(db, 'select "Power" as Power, 1 as Größe from plugs')[0] == ["power", "größe"]
    assert answer(db, 'select "Time" as Time from (select 1 as "Time") t')[0] == ["time"]

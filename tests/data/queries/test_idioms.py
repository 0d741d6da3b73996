"""PostgreSQL's idioms over untidy fields, and the periods that they set. The SQL port's tests ask a real PostgreSQL."""

from __future__ import annotations

import functools
from datetime import UTC, date, datetime

import duckdb
import pytest
from data.queries.sent_json import Topics

from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.scope import Scope
from zbroker.data.queries.statement import syntax_nodes
from zbroker.errors import InvalidRequest

MIXED = [{"v": 1.5, "t": "2026-03-02T10:20:00Z"}, {"v": "7", "t": 5}, {"v": "n/a", "t": "never"}, {"v": None}]


@pytest.fixture
def connection():
    with duckdb.connect() as found:
        found.execute("set TimeZone = 'Europe/Berlin'")
        yield found


@pytest.fixture
def topics(connection):
    return functools.partial(Topics, connection)


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("to_char(v, 'FM0.00')", ["1.50", "7.00", None, None]),
        ("round(v::numeric, 2) || ' V'", ["1.50 V", "7.00 V", None, None]),
        ("width_bucket(v, 0, 10, 5)", [1, 4, None, None]),
        ("width_bucket(v, [1, 2])", [1, 2, None, None]),
        ("format('%s!', v)", ["1.5!", "7!", "n/a!", "!"]),
        (r"v like 'n\/a'", [False, False, True, None]),
        ("v = any('{7,n/a}')", [False, True, True, None]),
        ("to_char(t, 'HH24:MI')", ["11:20", None, None, None]),
        ("to_char(t, 'DD.MM. HH24:00')", ["02.03. 11:00", None, None, None]),
        ("date_bin('1 hour', t, '2026-01-01')::date", [date(2026, 3, 2), None, None, None]),
        ("date_trunc('year', t, 'UTC')::date", [date(2026, 1, 1), None, None, None]),
    ],
)
def test_an_idiom_takes_the_values_of_its_kind(topics, expression, expected):
    assert [cell for (cell,) in topics(m=MIXED)(f"select {expression} from m order by _offset")] == expected


def test_first_and_last_give_the_values_that_were_sent(topics):
    ask = topics(m=MIXED[:3])
    assert ask("select first(v, _timestamp), last(v, _timestamp), first(v order by _offset desc) from m") == [
        (1.5, "n/a", "n/a")
    ]
    assert ask("select first(v, _offset) over (), last(v, _offset) over () from m") == [(1.5, "n/a")] * 3


def test_duckdbs_own_forms_keep_their_meaning(topics):
    ask = topics(m=MIXED[:1])
    assert ask("select format('{}%s', v), len(generate_series(1, 3)), 'ab' similar to '[ab]+' from m") == [
        ("1.5%s", 3, True)
    ]
    assert ask("select unnest(generate_series(1, 2)), v / 2 * 100, regexp_full_match('a%', 'a.') from m") == [
        (1, 75, True),
        (2, 75, True),
    ]


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("sum(v) / count(distinct v) * count(v)", 6),
        ("avg(v) / 100 * 100", 1.5),
        ("max(v)::float / 100 * 100", 1.5),
        ("max(v) * 1.0 / 100 * 100", 1.5),
        ("max(v) / 0.5 * 0.5", 1.5),
        ("max(v) / 4::numeric * 4", 1.5),
        ("max(v) / if(max(v) > 1, 2, 4) * if(max(v) < 1, 2, 4)", 3),
    ],
)
def test_a_product_that_makes_no_buckets_in_postgresql_is_not_refused(topics, expression, expected):
    assert topics(m=[{"v": 1.5}] * 2)(f"select {expression} from m") == [(expected,)]


def test_a_false_bucket_has_a_cure_that_keeps_the_fraction(topics):
    with pytest.raises(InvalidRequest, match=r"to keep the fraction, x::float8 / n \* n"):
        topics(m=MIXED)("select v / 100::int * 100 from m")


def test_regexp_matches_is_a_condition_and_a_column_has_a_cure(topics):
    ask = topics(m=[{"s": "oven-2"}, {"s": "hall"}])
    assert ask("select s from m where regexp_matches(s, '[0-9]')") == [("oven-2",)]
    with pytest.raises(InvalidRequest, match="x ~ pattern"):
        ask("select regexp_matches(s, '[0-9]') as has_digit from m")
    assert ask("select s ~ '[0-9]' from m order by _offset") == [(True,), (False,)]


def test_a_query_keeps_duckdbs_names(topics):
    result = topics(m=MIXED).result("select count(*), to_char(1, '0'), max(v) as Top from m order by count")
    assert result.columns == ["count_star()", "to_char(1, '0')", "Top"]


def test_a_misspelt_field_in_an_idiom_is_named(topics):
    with pytest.raises(duckdb.BinderException, match='column "w" not found'):
        topics(m=MIXED)("select to_char(w, 'YYYY') from m")


def test_a_text_without_the_format_has_a_cure_that_leaves_it_out(topics):
    ask = topics(m=[{"t": "02.03.2026"}, {"t": "n/a"}])
    with pytest.raises(duckdb.InvalidInputException, match=r"try_strptime\(x, '%d.%m.%Y'\)"):
        ask("select to_date(t, 'DD.MM.YYYY') from m")
    assert ask("select try_strptime(t, '%d.%m.%Y')::date from m order by _offset") == [(date(2026, 3, 2),), (None,)]


@pytest.mark.parametrize("others", [[], [{"n": "n/a"}], [{"n": 0.5}]], ids=str)
def test_a_computed_start_of_substr_never_counts_from_the_end(topics, others):
    ask = topics(m=[*({"n": n, "o": {"n": n}} for n in (-5, -1, 0, 2, None)), *others])
    sql = "select substr('abcde', n), substring('abcde' from o.n for 4), substr('abcde', n - 1, 4) from m"
    assert ask(f"{sql} where _offset < 5 order by _offset") == [
        ("abcde", "", ""),
        ("abcde", "ab", "a"),
        ("abcde", "abc", "ab"),
        ("bcde", "bcde", "abcd"),
        (None, None, None),
    ]


@pytest.mark.parametrize("others", [[], [{"b": "n/a"}], [{"b": "n/a"}] * 9], ids=len)
def test_concat_spells_a_boolean_with_one_letter(topics, others):
    ask = topics(m=[*({"b": b, "o": {"b": b}, "s": "true"} for b in (True, False, None)), *others])
    sql = "select concat(b, s), concat_ws('-', o.b, _offset > 0), format('%s', b), b || '', concat(b::text) from m"
    assert ask(f"{sql} where _offset < 3 order by _offset") == [
        ("ttrue", "t-f", "t", "true", "true"),
        ("ftrue", "f-t", "f", "false", "false"),
        ("true", "t", "", None, ""),
    ]


def test_two_digits_are_a_year_from_1970_to_2069(topics):
    ask = topics(m=[{"t": one} for one in ("31.12.68", "01.01.69", "31.12.69", "01.01.70")])
    sql = "select year(to_date(t, 'DD.MM.YY')), year(to_timestamp('69', 'YY')) from m order by _offset"
    assert ask(sql) == [(2068, 2069), (2069, 2069), (2069, 2069), (1970, 2069)]
    with pytest.raises(InvalidRequest, match=r"write try_strptime\(x, '%d.%m.%y %z'\)"):
        ask("select to_timestamp(t, 'DD.MM.YY OF') from m")


def test_date_bin_takes_no_months(topics):
    with pytest.raises(InvalidRequest, match="write date_trunc"):
        topics(m=MIXED)("select date_bin(interval 1 month, _timestamp, '2026-01-01') from m")


def scope_of(connection, condition):
    nodes = syntax_nodes(connection, f"select count(*) from m where {condition}")
    return Scope(nodes, "m", Expressions(connection), is_fetched_now=True)


@pytest.mark.parametrize(
    "limit",
    [
        "to_timestamp('2026-06-01 00:00:00.000000', 'YYYY-MM-DD HH24:MI:SS.US')",
        "to_date('01.06.2026', 'DD.MM.YYYY')",
        "date_trunc('day', timestamptz '2026-06-01 12:00', 'Africa/Maputo')",
        "date_bin('1 hour', timestamptz '2026-06-01 00:20', '2026-01-01')",
    ],
)
def test_an_idiom_limits_the_records_that_are_read(connection, limit):
    midnight = datetime(2026, 5, 31, 22, tzinfo=UTC).timestamp() * 1000
    assert scope_of(connection, f"_timestamp >= {limit}").find_log_period().since == midnight - 1


@pytest.mark.parametrize("condition", [r"_key like 'a\_%'", "_key = any('{a_1}')", "_timestamp::time < '08:00'"])
def test_notes_count_the_records_that_an_idiom_selects(connection, condition):
    rows = "from (values ('a_1', timestamptz '2026-06-01 07:00'), ('ab1', '2026-06-01 09:00')) t(_key, _timestamp)"
    narrowed = scope_of(connection, condition).narrowed(rows)
    assert connection.execute(f"select _key from ({narrowed.sql})").fetchall() == [("a_1",)]


def test_a_limit_that_cuts_a_text_loses_no_records(connection):
    midnight = datetime(2026, 5, 31, 22, tzinfo=UTC).timestamp() * 1000
    scope = scope_of(connection, "_timestamp >= '2026-06-01 12:00'::varchar(10)::timestamptz")
    assert scope.find_log_period().since <= midnight

"""A record's cast does not depend on what other records have in the field, and a decimal has the digits as sent."""

from __future__ import annotations

import functools
import random
from decimal import ROUND_HALF_UP, Context, Decimal

import duckdb
import pytest
from data.queries.sent_json import Topics

from zbroker.data.queries.sql_errors import message_of

TIDY = [
    [0, 1, -3, 300, 20260615, 5000000001, 2**53 + 1],
    [1.005, 0.285, 2.5, -0.5, 4.0, 0.1, 1e-7, 1e22, 1234567.005],
    [True, False],
    [
        *("1.005", "0.285", "2.5", "2.50", "-0.5", "0", "4", "4.0", "007", "1e3", "20260615", "9007199254740993"),
        *("1000000000000000128", "true", "t", "n/a", "nan", "", " 5", "12:30", "2026-06-15", "2026-06-15T09:30:00Z"),
    ],
]
"""Each list alone is stored in a column of its own type."""


@pytest.fixture(scope="module")
def topics():
    with duckdb.connect(config={"threads": 1}) as connection:
        yield functools.partial(Topics, connection)


@pytest.fixture(scope="module")
def fields(topics):
    """Makes the tidy topics, and `mixed` with all their values. Each of its fields begins with another kind."""
    tidy = {f"tidy{number}": [{"v": one} for one in values] for number, values in enumerate(TIDY)}
    first = {f"v{number}": values[0] for number, values in enumerate(TIDY)}
    records = [dict.fromkeys(first, one) | {"o": {"v": one}} for values in TIDY for one in values]
    ask = topics(**tidy, mixed=[*[first] * len(records), *records], piece=len(records))
    return ask, list(tidy), [*first, "o.v"]


def cast_to(targets):
    return [f"try_cast(V as {target})" for target in targets.split()]


@pytest.mark.slow
@pytest.mark.parametrize(
    "expressions",
    [
        [*cast_to("decimal(18,2) decimal(38,18) numeric double real"), "V::decimal(38,2)", "V * 1.5::decimal(4,2)"],
        [*cast_to("tinyint bigint ubigint"), "V::hugeint", "V::boolean", "V::varchar"],
        cast_to("date time timestamp timestamptz interval"),
        ["round(V)", "round(V, 2)", "round(V, -1)", "round(V::numeric, 2)", "(V + 0)::decimal(38,2)"],
        ["([V]::decimal(38,2)[])[1]"],
    ],
    ids=["fractions", "others", "times", "round", "lists"],
)
def test_a_cast_does_not_depend_on_the_kinds_of_other_records(expressions, fields):
    ask, tidy, names = fields

    def answers(topic, name):
        cells = ", ".join(f"({one.replace('V', name)})::varchar" for one in expressions)
        rows = ask(f"select {cells} from {topic} order by _offset")
        return [[cell.rstrip("0") if cell and "." in cell else cell for cell in row] for row in rows]

    alone = [row for topic in tidy for row in answers(topic, "v")]
    for name in names:
        assert answers("mixed", name)[len(alone) :] == alone, name


def test_a_text_is_the_same_json_beside_a_number(topics):
    texts = [{"v": one} for one in ("4", "n/a", '{"a":1}', "\n [1]")]
    for others in ([], [{"v": 5}]):
        ask = topics(t=[*texts, *others])
        assert ask("select v::json from t order by _offset limit 4") == [('"4"',), ('"n/a"',), ('{"a":1}',), ("[1]",)]


@pytest.mark.parametrize("strays", [[], ["n/a"]], ids=str)
def test_a_decimal_is_rounded_from_the_digits_that_were_sent(strays, topics):
    chance = random.Random(1)
    texts = [
        f"{chance.choice('+-')}{chance.randrange(10 ** chance.randrange(14))}{chance.choice('45')}e-{places}"
        for places in range(12)
        for _ in range(60)
    ]
    ask = topics(t=[{"v": one} for one in [*map(float, texts), *strays]])
    scales = (0, 2, 6, 18)
    found = ask(f"select {', '.join(f'v::decimal(38, {one})' for one in scales)} from t order by _offset")
    context = Context(prec=38, rounding=ROUND_HALF_UP)
    rounded = [tuple(context.quantize(Decimal(text), Decimal(f"1e-{one}")) for one in scales) for text in texts]
    assert found[: len(texts)] == rounded


def test_a_cast_takes_a_boolean_that_a_calculation_leaves_out(topics):
    ask = topics(t=[{"v": True}, {"v": 5}])
    assert ask("select sum(v)::int, sum(v::int), sum(v::decimal(18, 2)) from t") == [(5, 6, 6)]


def test_a_decimal_without_whole_digits_takes_tiny_numbers(topics):
    ask = topics(t=[{"v": 5e-05}, {"v": -4.99e-05}])
    found = ask("select v::decimal(4, 4), round(v::decimal(38, 38), 7) from t order by _offset")
    assert found == [(Decimal("0.0001"), Decimal("0.00005")), (0, Decimal("-0.0000499"))]


def test_an_overflow_names_nothing_of_the_rewritten_query(topics):
    with pytest.raises(duckdb.ConversionException) as raised:
        topics(t=[{"v": 250.5}])("select (v * 2)::decimal(4, 2) from t")
    assert message_of(raised.value).endswith("501.000000 to DECIMAL(4,2)")


@pytest.mark.parametrize("strays", [[], ["n/a"]], ids=str)
def test_a_huge_factor_of_a_decimal_is_left_out_with_a_note(strays, topics):
    ask = topics(t=[{"v": one} for one in [0.5, 1e18, 2.0**64, *[1e26] * 20, -3.4e38, *strays]])
    found = ask("select v * 1.5::decimal(4, 2), decimal '0.5' * v from t where v < 1e30 order by _offset")
    assert found == [(0.75, 0.25), (Decimal("1.5e18"), Decimal("5e17")), *[(None, None)] * 22]
    assert "22 values of the field 'v' of t: a decimal is multiplied only by" in ask.notes
    assert ask.notes.count("leaves out") == 1 + len(strays)
    sql = "select sum(p), max(p * 1.19), max(p::decimal(20, 1)) from (select v * 1.5::decimal(4, 2) p from t)"
    assert ask(sql) == [(Decimal("1500000000000000000.75"), Decimal("1.785e18"), Decimal("1.5e18"))]


@pytest.mark.parametrize(
    "price", ["1e10::decimal(18, 2)", "(select 1e10::decimal(18, 2))", "max(1e10::decimal(18, 2))"]
)
def test_a_product_of_too_many_digits_is_null(price, topics):
    ask = topics(t=[{"v": 0.5}, {"v": 1e18}])
    assert ask(f"select v * {price} from t group by v order by v") == [(5 * 10**9,), (None,)]
    assert not ask.notes


def test_a_tie_that_rounds_beyond_the_decimal_does_not_fit(topics):
    ask = topics(t=[{"v": one} for one in (9.995, -9.995, 9.985)])
    assert ask("select try_cast(v as decimal(3, 2)) from t order by _offset") == [(None,), (None,), (Decimal("9.99"),)]

"""The rule for untidy JSON in plain Python, and questions with the answers that follow from it.

Nothing here uses zbroker or DuckDB. In each question's SQL, V is a field, and the first column identifies a row.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter, defaultdict
from decimal import Decimal
from typing import NamedTuple

_NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?")
_DIGITS = re.compile(r"-?\d+(\.\d+)?")
_STEP = re.compile(r"(\w+)(?:\[(\d+)])?")


class OneOf(tuple):
    """A cell for which the rule allows several values."""

    __slots__ = ()


class Undecided(Exception):
    """The rule gives no answer, as for the order of an object and a boolean."""


def value_at(value, path):
    """Returns what a record has at a place such as `items[1].qty`."""
    for name, position in _STEP.findall(path):
        if not isinstance(value, dict):
            return None
        value = value.get(name, next((value[key] for key in value if key.lower() == name.lower()), None))
        if position:
            value = value[int(position) - 1] if isinstance(value, list) and len(value) >= int(position) else None
    return value


def number(value, form=_NUMBER):
    """Returns a value as a calculation takes it."""
    if isinstance(value, str):
        return (float(value) if "." in value else int(value)) if form.fullmatch(value) else None
    return value if type(value) in (int, float) else None


def _cast(value):
    """Returns a value as a cast to a double takes it, which also reads "01067" and booleans."""
    found = value if isinstance(value, bool) else number(value, _DIGITS)
    return None if found is None else float(found)


def spelling(value):
    """Returns a value as a text function takes it. Values with the same spelling are one value."""
    if value is None or isinstance(value, str):
        return value
    return json.dumps(int(value) if isinstance(value, float) and value.is_integer() else value, separators=(",", ":"))


def in_order(pairs, *, descending=False):
    """Sorts pairs of a value and something else: numbers, then texts, then nulls. Equal values keep their order."""
    if any(isinstance(value, bool | dict | list) for value, _ in pairs):
        raise Undecided
    numbers = [pair for pair in pairs if number(pair[0], _DIGITS) is not None]
    if len({number(value, _DIGITS) for value, _ in numbers}) < len({spelling(value) for value, _ in numbers}):
        raise Undecided  # "4.00" and 4 are two values at one place
    texts = [pair for pair in pairs if isinstance(pair[0], str) and number(pair[0], _DIGITS) is None]
    return [
        *sorted(numbers, key=lambda pair: number(pair[0], _DIGITS), reverse=descending),
        *sorted(texts, key=lambda pair: pair[0], reverse=descending),
        *(pair for pair in pairs if pair[0] is None),
    ]


class Row(NamedTuple):
    n: int
    key: str
    value: object


def _each(answer):
    return lambda rows: {row.n: answer(row.value) for row in rows}


def _by_key(answer):
    def grouped(rows):
        values = defaultdict(list)
        for row in rows:
            values[row.key].append(row.value)
        return {key: answer(found) for key, found in values.items()}

    return grouped


def _where(condition):
    return lambda rows: {row.n: () for row in rows if condition(row.value)}


def _numbers(values):
    found = [one for one in map(number, values) if one is not None]
    if not found and any(isinstance(value, bool) for value in values):
        raise Undecided
    return found


def _calculated(calculate):
    return lambda value: (calculate(*found) if (found := _numbers([value])) else None,)


def _sum_and_mean(values):
    found = _numbers(values)
    return (sum(found), sum(found) / len(found)) if found else (None, None)


def _first(values, *, descending):
    if any(number(value) is not None for value in values):  # whatever the order of the other kinds is
        values = [value for value in values if number(value, _DIGITS) is not None]
    [(first, _), *_] = in_order([(value, None) for value in values], descending=descending)
    return first if number(first) is None else OneOf((first, number(first), spelling(first)))


def _span(values):
    if any(number(value) is None and number(value, _DIGITS) is not None for value in values):
        raise Undecided  # the greatest value may be "007", which is no number
    found = _numbers(values)
    return (max(found) - min(found) if found else None,)


def _ranks(rows, *, descending):
    ordered = in_order([(row.value, row.n) for row in rows], descending=descending)
    return {n: (rank,) for rank, (_, n) in enumerate(ordered, 1)}


def _top(rows, *, descending):
    return {n: () for n, (rank,) in _ranks(rows, descending=descending).items() if rank <= 3}


def _groups(rows):
    groups = defaultdict(list)
    for row in rows:
        groups[spelling(row.value)].append(row.n)
    return {min(found): (len(found),) for found in groups.values()}


def _partners(rows):
    sizes = Counter(spelling(row.value) for row in rows)
    return {row.n: (sizes[spelling(row.value)],) for row in rows if row.value is not None}


def _steps(rows):
    last, steps = {}, {}
    for row in rows:
        pair = _numbers([row.value]) + _numbers([last.get(row.key)])
        steps[row.n] = (pair[0] - pair[1] if len(pair) == 2 else None,)
        last[row.key] = row.value
    return steps


def _text(value):
    if isinstance(value, dict | list):
        raise Undecided  # JSON may have spaces
    return spelling(value)


def _is_above(limit):
    return lambda value: any(found > limit for found in _numbers([value]))


QUESTIONS = {
    "select n as id, V as v from t": _each(lambda value: (value,)),
    "select n as id, x from (select *, V as x from t)": _each(lambda value: (value,)),
    "select n as id, V + 1 as v from t": _each(_calculated(lambda found: found + 1)),
    "select n as id, V::double as v from t": _each(lambda value: (_cast(value),)),
    "with a as (select n, V as x from t) select n as id, -x as v from a": _each(_calculated(lambda found: -found)),
    "select n as id, 'is ' || V as v from t": _each(lambda value: (None if value is None else f"is {_text(value)}",)),
    "select n as id, V is null as v from t": _each(lambda value: (value is None,)),
    "select n as id from t where V > 10": _where(_is_above(10)),
    "select n as id from t where V = 'n/a' or V in ('ON', 'A-17')": _where(lambda one: one in ("n/a", "ON", "A-17")),
    "select n as id from t where V <> 'n/a'": _where(lambda value: value not in ("n/a", None)),
    "select n as id from t where V = 9 or V = 1001": _where(lambda value: number(value) in (9, 1001)),
    "select _key as id, count(V) as c, count(distinct V) as d from t group by all": _by_key(
        lambda values: (len(values) - values.count(None), len(set(map(spelling, values)) - {None}))
    ),
    "select _key as id, sum(V) as s, avg(V) as a from t group by _key": _by_key(_sum_and_mean),
    "select _key as id, min(V) as low, max(V) as high from t group by 1": _by_key(
        lambda values: (_first(values, descending=False), _first(values, descending=True))
    ),
    "select _key as id, max(V) - min(V) as span from t group by all": _by_key(_span),
    "select _key as id, last(V order by n) as v, sum(V) as s from t group by all": _by_key(
        lambda values: (values[-1], _sum_and_mean(values)[0])
    ),
    "select _key as id, arg_max(V, n) as v from t group by all": _by_key(
        lambda values: (next((value for value in reversed(values) if value is not None), None),)
    ),
    "select min(n) as id, count(*) as c from t group by V": _groups,
    "with a as (select n, V as x from t) select a.n as id, count(*) as c from a join a b on a.x = b.x group by 1": (
        _partners
    ),
    "select n as id, V - lag(V) over (partition by _key order by n) as step from t": _steps,
    "select n as id, row_number() over (order by V, n) as place from t": lambda rows: _ranks(rows, descending=False),
    "select n as id from t order by V, n limit 3": lambda rows: _top(rows, descending=False),
    "select n as id from t order by V desc, n limit 3": lambda rows: _top(rows, descending=True),
}


def expected_rows(question, path, records):
    """Returns a question's other cells by its first. Raises `Undecided`."""
    rows = sorted(Row(record["n"], record["device"], value_at(record, path)) for record in records)
    return QUESTIONS[question](rows)


def draw_question(chance, paths, *histories):
    """Returns a question and a path for which the rule decides the answer in each of some lists of records."""
    while True:
        question, path = chance.choice(list(QUESTIONS)), chance.choice(paths)
        try:
            for records in histories:
                expected_rows(question, path, records)
        except Undecided:
            continue
        return question, path


def is_same(found, expected):
    """Returns whether a cell is right. Objects and lists may be JSON text, and whole numbers have to be exact."""
    if isinstance(expected, OneOf):
        return any(is_same(found, one) for one in expected)
    if isinstance(expected, dict | list | tuple) and isinstance(found, str) and found[:1] in ("{", "["):
        found = json.loads(found)
    if isinstance(expected, dict):
        return isinstance(found, dict) and all(is_same(found.get(key), expected.get(key)) for key in found | expected)
    if isinstance(expected, list | tuple):
        return isinstance(found, list | tuple) and len(found) == len(expected) and all(map(is_same, found, expected))
    if type(found) in (int, float, Decimal) and type(expected) in (int, float, Decimal):
        if isinstance(expected, int):
            return found == expected
        return math.isclose(found, expected, rel_tol=1e-12) or (math.isnan(found) and math.isnan(expected))
    return type(found) is type(expected) and found == expected


def wrong_rows(found, expected, is_right=is_same):
    """Returns the found and the expected cells of each row that differs."""
    by_id = {first: tuple(cells) for first, *cells in found}
    assert len(by_id) == len(found), found
    return {
        first: (by_id.get(first), expected.get(first))
        for first in by_id | expected
        if first not in by_id or first not in expected or not all(map(is_right, by_id[first], expected[first]))
    }

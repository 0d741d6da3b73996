"""The one check of `--each`: the rows of separate periods have to equal those of the plain query over all of them."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence

from zbroker.client.periods import Period
from zbroker.data.views.live_query import LiveQuery
from zbroker.data.views.result import Rows, shortened, store, within
from zbroker.data.views.schedule import widened

PERIODS = 3
TOLERANCE = 1e-9
"""Sums of floats depend on the order of their addition."""


def find_difference(query: LiveQuery, rows: Rows, periods: Sequence[Period], margin: int) -> str | None:
    """Returns a sentence about a row that splitting changes, or None if there is no such row."""
    if len(periods) < 2:
        return None
    connection = query.connection
    span = Period(periods[0].since, periods[-1].until)
    connection.begin()  # `now()` stays the same
    try:
        query.limit(widened(span, margin))
        store(connection, rows, "plain", len(periods))
        connection.execute("create temp table split as from plain limit 0")
        for period in periods:
            query.limit(widened(period, margin))
            store(connection, rows, "part")
            connection.execute(f"insert into split from part where {within(period)}")
        connection.execute(f"""
            with wanted as (select key, value from plain where {within(span)}), found as (select key, value from split)
            select one.value, other.value
            from (from wanted except all from found) one full join (from found except all from wanted) other using (key)
        """)
        while pairs := connection.fetchmany(1000):
            for plain, split in pairs:
                if plain is None or split is None or not is_close(json.loads(plain), json.loads(split)):
                    return _describe(plain, split)
    finally:
        connection.rollback()
    return None


def is_close(one: object, other: object) -> bool:
    """Returns whether two JSON values are equal, apart from the rounding of floats."""
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(is_close(one[name], other[name]) for name in one)
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(is_close, one, other))
    if isinstance(one, int | float) and isinstance(other, int | float) and float in (type(one), type(other)):
        is_nan = math.isnan(one) and math.isnan(other)
        return is_nan or math.isclose(one, other, rel_tol=TOLERANCE, abs_tol=TOLERANCE)
    return one == other


def _describe(plain: str | None, split: str | None) -> str:
    wanted, found = ("no row" if row is None else shortened(row) for row in (plain, split))
    return (
        "a row depends on records outside its period; add a longer --margin, or --whole for a list, or compute it in "
        f"a second view over this view's rows. The plain query gives {wanted}, and --each gives {found}"
    )

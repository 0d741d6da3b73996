"""Runs a view's SQL for the present period from subtotals where that is possible, and else over all records.

The present period is computed again for every new record, so reading all its records each time would get ever slower.
Subtotals avoid that, but only for SQL that aggregates one topic which is not compacted. They must never change the
answer or an error message. So if they fail or become too many, the original SQL runs instead. If that succeeds,
subtotals are given up until the query is bound again.
"""

from __future__ import annotations

from collections.abc import Callable

import duckdb

from zbroker.client.periods import Period
from zbroker.data.columns.parts import is_damage
from zbroker.data.views import result
from zbroker.data.views.live_query import LiveQuery
from zbroker.data.views.result import FRESH, KeyedResult
from zbroker.data.views.subtotals import Subtotals, TooMany, drop_subtotals, subtotals_for

Relation = duckdb.DuckDBPyRelation


class SummedRuns:
    """One view's runs for the present period.

    Args:
        is_moving: whether that period's start moves on from run to run.
    """

    def __init__(self, query: LiveQuery, *, is_moving: bool) -> None:
        self._query = query
        self._is_moving = is_moving
        self._untried: tuple[Relation, Callable[[Relation], KeyedResult]] | None = None
        """The arguments of `begin`, until the first run has tried to make subtotals for them."""
        self._summed: tuple[Subtotals, KeyedResult] | None = None
        """The subtotals, and the query for the rows that they give; None while there are no subtotals."""

    def begin(self, bound: Relation, rows_of: Callable[[Relation], KeyedResult]) -> None:
        """Takes a newly bound result, and what turns such a result into the view's rows."""
        self._give_up()
        self._untried = bound, rows_of

    def store(self, rows: KeyedResult, period: Period) -> None:
        """Fills the table `FRESH` with the rows that the SQL gives for the records of a period."""
        query = self._query
        try:
            if summed := self._updated(period):
                result.store(query.connection, summed, FRESH)
                return
        except (duckdb.Error, TooMany) as error:
            if isinstance(error, duckdb.InterruptException) or is_damage(error):
                raise
        # If the records are to blame for an error, the user's own SQL explains it.
        query.limit(period)
        result.store(query.connection, rows, FRESH)
        self._give_up()

    def _updated(self, period: Period) -> KeyedResult | None:
        query = self._query
        if len(query.inputs) != 1 or not query.bound_sql:
            return None
        [(name, (feed, reader))] = query.inputs.items()
        if feed.copy is None or feed.copy.table.is_newest_only:  # any record may replace a row
            return None
        if self._untried is not None:
            bound, rows_of = self._untried
            subtotals = subtotals_for(query.connection, query.bound_sql, bound, is_moving=self._is_moving)
            self._summed = (subtotals, rows_of(subtotals.result)) if subtotals else None
            self._untried = None
        if self._summed is None:
            return None
        subtotals, rows = self._summed
        rewritten, reader.rewritten = reader.rewritten, []
        subtotals.update(
            period, feed.positions, rewritten, feed.copy.newest, lambda one, offsets: query.limit(one, {name: offsets})
        )
        return rows

    def _give_up(self) -> None:
        if self._summed is not None:
            drop_subtotals(self._query.connection)
        self._summed = self._untried = None

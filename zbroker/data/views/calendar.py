"""The hours, days, weeks or months of a time zone. DuckDB decides, so that they agree with the user's SQL."""

from __future__ import annotations

import duckdb

from zbroker.client.periods import Period
from zbroker.data.views.definition import Each
from zbroker.data.views.rules import LONGEST_MS
from zbroker.shared.topics import HOUR

STEP_MS = HOUR // 4
"""Each zone's periods begin at a multiple of this."""


class Calendar:
    """Finds periods in a connection's time zone."""

    def __init__(self, connection: duckdb.DuckDBPyConnection, each: Each) -> None:
        self._connection = connection
        self._each = each
        self._recent: list[Period] = []

    def period_at(self, timestamp: int) -> Period:
        """Returns the period with a timestamp.

        A period is all the time that `date_trunc` gives one value. So the hour that is repeated in autumn forms one
        period with its first occurrence.
        """
        for period in self._recent:
            if timestamp in period:
                return period
        step = timestamp - timestamp % STEP_MS
        reach = LONGEST_MS[self._each] + 2 * HOUR
        cut = f"date_trunc('{self._each}', make_timestamptz({{}}::bigint * 1000))"
        steps = f"range({step - reach}, {step + reach}, {STEP_MS}) steps(step)"
        sql = f"select min(step), max(step) from {steps} where {cut.format('step')} = {cut.format(f'({step})')}"
        [(first, last)] = self._connection.execute(sql).fetchall()
        self._recent = [Period(first, last + STEP_MS), *self._recent[:7]]
        return self._recent[0]

    def describe(self, timestamp: int) -> str:
        """Returns a time as the SQL shows it."""
        sql = "select strftime(make_timestamptz(?::bigint * 1000), '%Y-%m-%d %H:%M')"
        return str(self._connection.execute(sql, [timestamp]).fetchall()[0][0])

"""Finds the hour, day, week or month that a timestamp belongs to, in a view's time zone.

These are the periods of `--each`. They have to agree exactly with `date_trunc` in the user's SQL, also around changes
of summer time, or rows would fall outside their periods. So DuckDB computes them, and not Python's own time zone data.
A query is slow, so the answers are cached for each quarter of an hour.
"""

from __future__ import annotations

import duckdb

from zbroker.client.periods import Period
from zbroker.data.views.definition import Each
from zbroker.data.views.rules import LONGEST_MS
from zbroker.shared.topics import HOUR

STEP_MS = HOUR // 4
"""Each zone's periods begin at a multiple of this."""
AROUND_MS = 100 * HOUR
"""The periods around a timestamp are looked up with it, since a query costs more than a hundred periods do."""
STEPS_MAX = 10_000
"""The cache is emptied above so many entries, which bounds its memory."""


class Calendar:
    """Finds periods in a connection's time zone."""

    def __init__(self, connection: duckdb.DuckDBPyConnection, each: Each) -> None:
        self._connection = connection
        self._each = each
        self._by_step: dict[int, Period] = {}

    def period_at(self, timestamp: int) -> Period:
        """Returns the period with a timestamp.

        A period is all the time that `date_trunc` gives one value. So the hour that is repeated in autumn forms one
        period with its first occurrence.
        """
        step = timestamp - timestamp % STEP_MS
        if step not in self._by_step:
            if len(self._by_step) > STEPS_MAX:
                self._by_step.clear()
            # The range has to contain the whole periods of the near steps, with room for a change of the clocks.
            reach = AROUND_MS + LONGEST_MS[self._each] + 2 * HOUR
            sql = f"""
                select min(step), max(step), list(step) filter (abs(step - ({step})) <= {AROUND_MS}) as near
                from range({step - reach}, {step + reach}, {STEP_MS}) steps(step)
                group by {self.start_of("make_timestamptz(step * 1000)")} having near is not null
            """
            for first, last, near in self._connection.execute(sql).fetchall():
                self._by_step |= dict.fromkeys(near, Period(first, last + STEP_MS))
        return self._by_step[step]

    def start_of(self, time: str) -> str:
        """Returns an expression that is equal for all times of a period."""
        return f"date_trunc('{self._each}', {time})"

    def describe(self, timestamp: int) -> str:
        """Returns a time as the SQL shows it."""
        sql = "select strftime(make_timestamptz(?::bigint * 1000), '%Y-%m-%d %H:%M')"
        return str(self._connection.execute(sql, [timestamp]).fetchall()[0][0])

"""Summarizes records that a result leaves out, by their number, times and first keys, for a note or a warning.

Nothing is to be left out silently, and the keys tell the user which device to check. Views use such a summary for late
records. Queries use it for records that are stamped far in the future: `--from -15m` is meant to select recent records,
and a reading from a clock that has jumped years ahead would otherwise count as recent until then.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import duckdb

from zbroker.base.text import format_count
from zbroker.data.queries.scope import SqlWithParameters
from zbroker.data.queries.views import time_literal
from zbroker.shared.topics import DAY

AHEAD_MAX_MS = 366 * DAY
"""With a duration as `--from`, a query ends so far ahead. That keeps forecasts, but not a clock that says 2036."""
KEYS_SHOWN = 5
KEY_LENGTH_SHOWN = 40


class LeftOut(NamedTuple):
    """The summary of some records of one topic.

    Attributes:
        oldest, newest: their timestamps.
        keys: the first of their keys in alphabetical order, one more than are shown.
    """

    number: int
    oldest: int
    newest: int
    keys: list[str]

    def plus(self, other: LeftOut) -> LeftOut:
        """Returns the records of both."""
        return LeftOut(
            self.number + other.number,
            min(self.oldest, other.oldest),
            max(self.newest, other.newest),
            sorted({*self.keys, *other.keys})[: KEYS_SHOWN + 1],
        )

    def describe(self, noun: str, topic: str, describe_time: Callable[[int], str] | None = None) -> str:
        """Returns the records' number, times and keys.

        >>> LeftOut(2, 5, 7, ["m08"]).describe("late record", "meters", str)
        '2 late records of meters (5 to 7; m08)'
        """
        times = " to ".join(dict.fromkeys(map(describe_time, (self.oldest, self.newest)))) if describe_time else ""
        keys = ", ".join(self.keys[:KEYS_SHOWN]) + (" and other keys" if len(self.keys) > KEYS_SHOWN else "")
        details = "; ".join(filter(None, (times, keys)))
        return f"{format_count(self.number, noun)} of {topic}" + (f" ({details})" if details else "")


def sum_up(connection: duckdb.DuckDBPyConnection, rows: SqlWithParameters) -> LeftOut | None:
    """Returns the summary of a topic's rows; None without any."""
    sql = f"""
        select count(*), epoch_ms(min(_timestamp)), epoch_ms(max(_timestamp)),
            min(distinct left(_key, {KEY_LENGTH_SHOWN}), {KEYS_SHOWN + 1})
        from ({rows.sql})
    """
    [(number, oldest, newest, keys)] = connection.execute(sql, rows.parameters).fetchall()
    return LeftOut(number, oldest, newest, keys or []) if number else None


def describe_far_ahead(
    connection: duckdb.DuckDBPyConnection, topic: str, rows: SqlWithParameters, until: int
) -> str | None:
    """Returns the note about a topic's rows behind the end of a duration as `--from`; None without such rows."""
    ahead = SqlWithParameters(f"from ({rows.sql}) where _timestamp >= {time_literal(until)}", rows.parameters)
    if (found := sum_up(connection, ahead)) is None:
        return None
    return (
        f"left out {found.describe('record', topic)} with a time more than a year ahead, where a duration as --from "
        "ends; check the sender's clock"
    )

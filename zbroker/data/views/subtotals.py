"""Keeps the intermediate states of a view's aggregates, so that a refresh reads only the new records.

For `select _key, avg(t) from ovens group by all`, a temporary table has one subtotal for each oven, with the state of
its average. `update` aggregates the records behind the offsets of its last call, and merges them into the table. The
subtotals are only a cache: if counted records are deleted or replaced, or after an error, they are computed anew from
all records.

With a moving `--from`, old records leave the result all the time, and a state such as a maximum cannot be subtracted
from. So each group has a subtotal for each *block* of time. Blocks are aligned to powers of two, and grow with their
distance from the start, so there are a few dozen at most. When the start moves into a block, the blocks before it are
dropped, and only that block is read again and split.

For example, with the start at time 8, the blocks are 8, 9, 10-11, 12-15, 16-31 and so on. When the start moves to 13,
the first four are dropped, and the records from 13 to 15 are read again. The subtotals from 16 on stay.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import duckdb

from zbroker.client.periods import Period
from zbroker.data.queries.sent_values import results
from zbroker.data.views.subtotal_sql import BLOCK, MERGED, TABLE, SubtotalSql, split

SUBTOTALS_MAX = 250_000
"""More would take the memory of all views, and be hardly fewer than the records."""

Offsets = Mapping[int, range]
Limit = Callable[[Period, Offsets], None]
"""Sets the records that the query's table has."""

_FIRST = -1
"""Lies before all offsets, and also selects the records of an archive's earlier generations."""
_START = "getvariable('zbroker start')"
_LOW_BITS = f"(length(bin(xor(epoch_ms({{0}}), {_START}))) - 1)"
_BLOCK_OF = f"(epoch_ms({{0}}) >> {_LOW_BITS} << {_LOW_BITS})"
"""The start of a timestamp's block: the timestamp without the bits below the highest bit in which it differs from the
period's start."""


class TooMany(Exception):
    """The query has more than `SUBTOTALS_MAX` subtotals."""


class Subtotals:
    """The subtotals of one bound query. A connection can have those of only one query at a time.

    The table counts each record exactly once that has a timestamp in `_period` and an offset below `_ends`. While an
    update runs, `_ends` is empty, which marks the table as invalid in case the update fails.

    Attributes:
        result: the query's result as of the last `update`.
    """

    def __init__(self, connection: duckdb.DuckDBPyConnection, sql: SubtotalSql, *, is_moving: bool) -> None:
        self._connection = connection
        self._sql = sql
        self._is_moving = is_moving
        self._period = Period(0, 0)
        self._ends: dict[int, int] = {}
        """By partition, the offset behind the last record that is counted."""
        self.clear()
        self.result = results.with_variants(results.bind(connection, sql.result))

    def clear(self) -> None:
        """Forgets all records."""
        self._ends = {}
        self._set_start(0)
        self._connection.execute(f"create or replace temp table {TABLE} as {self._sql.of_records} limit 0")

    def update(
        self, period: Period, ends: Mapping[int, int], rewritten: Iterable[Period], newest: int, limit: Limit
    ) -> None:
        """Brings the subtotals up to date. After any error, the next call begins again.

        Args:
            period: the timestamps that count.
            ends: by partition, the offset behind the last record.
            rewritten: the timestamps of the records that have changed otherwise than by being appended.
            newest: no record has a later timestamp.

        Raises:
            TooMany: see there.
        """
        if not self._goes_on(period, ends, rewritten):
            self.clear()
        old_ends, self._ends = self._ends, {}
        self._set_start(period.since)
        if old_ends:
            for missing in self._move(period, newest):
                limit(missing, {number: range(_FIRST, end) for number, end in old_ends.items()})
                self._connection.execute(f"insert into {TABLE} {self._sql.of_records}")
        limit(period, {number: range(old_ends.get(number, _FIRST), end) for number, end in ends.items()})
        # Among equal values, `arg_max` takes the first. So the older subtotals come first.
        [(count,)] = self._connection.execute(f"""
            create or replace temp table {TABLE} as
            with {MERGED} as (from {TABLE} union all ({self._sql.of_records}))
            from ({self._sql.merged} limit {SUBTOTALS_MAX + 1}) order by {BLOCK}
        """).fetchall()
        if count > SUBTOTALS_MAX:
            raise TooMany
        self._period = period
        self._ends = dict(ends)

    def _goes_on(self, period: Period, ends: Mapping[int, int], rewritten: Iterable[Period]) -> bool:
        """Returns whether the subtotals are still those of their records, as far as these are in a period."""
        before = self._period
        if ends.keys() != self._ends.keys() or any(ends[number] < end for number, end in self._ends.items()):
            return False
        is_ahead = before.since <= period.since < before.until <= period.until
        if period != before and not (self._is_moving and is_ahead):
            return False
        return all(one.until <= period.since or one.since >= before.until for one in rewritten)

    def _move(self, period: Period, newest: int) -> list[Period]:
        """Deletes the blocks that begin before a period, and returns the times whose older records are then missing."""
        before = self._period
        missing = []
        if low_bits := (max(before.since, 0) ^ max(period.since, 0)).bit_length():
            block_end = (period.since | (1 << low_bits - 1) - 1) + 1
            self._connection.execute(f"delete from {TABLE} where {BLOCK} < {block_end}")
            missing.append(Period(period.since, min(block_end, before.until)))
        if before.until <= min(newest, period.until - 1):  # a clock was more than a year ahead
            missing.append(Period(before.until, period.until))
        return missing

    def _set_start(self, since: int) -> None:
        if self._is_moving:
            self._connection.execute(f'set variable "zbroker start" = {max(since, 0)}::bigint')


def subtotals_for(
    connection: duckdb.DuckDBPyConnection, sql: str, result: duckdb.DuckDBPyRelation, *, is_moving: bool
) -> Subtotals | None:
    """Returns empty subtotals for a bound query over one table, or None if it has to read all records each time."""
    try:
        parts = split(connection, sql, _BLOCK_OF if is_moving else None)
        subtotals = parts and Subtotals(connection, parts, is_moving=is_moving)
    except (duckdb.ProgrammingError, duckdb.NotSupportedError):
        return None  # as for an aggregate that has no state for its type
    is_same = subtotals and (subtotals.result.columns, subtotals.result.types) == (result.columns, result.types)
    return subtotals if is_same else None


def drop_subtotals(connection: duckdb.DuckDBPyConnection) -> None:
    """Frees a connection's subtotals, if it has any."""
    connection.execute(f"drop table if exists {TABLE}")

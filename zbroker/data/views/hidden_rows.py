"""Keeps the list of the records in a topic's Parquet files that later records have replaced, so that queries skip them.

A stream app may write several versions of a result row, such as a window's total, and a query must see only the newest.
The files cannot be changed, so the replaced versions are listed in a DuckDB table. `zbroker query` looks them up anew
for each query. A long-lived copy looks a period up once, and again only when that period's records change.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.client.periods import ALWAYS, Period
from zbroker.data.archive.columns import Layout
from zbroker.data.queries.replaced_rows import find_replaced
from zbroker.data.views.cache import Cache
from zbroker.data.views.calendar import STEP_MS
from zbroker.data.views.readers import spanning

_PLACE = "(_offset::hugeint << 64) + (_partition::bigint << 32) + _generation"
"""One number that identifies a record."""
_FOUND = '"zbroker hidden rows"'


class HiddenRows:
    """The table of one copy's replaced records.

    The table covers one contiguous period, `_known`, which grows when a query asks for more. It is right for that
    period as long as the copy calls `update` or `update_all` after each change of its records.

    Args:
        records: returns the query for all records of a period, and their layout.
    """

    def __init__(self, cache: Cache, records: Callable[[Period], tuple[str, Layout]]) -> None:
        self._connection = cache.connection
        self._records = records
        self._name = cache.new_table_name()
        self._known: Period | None = None
        """The table has the replaced rows of this period."""
        self._connection.execute(f"create table {self._name} (place hugeint, time bigint)")

    def condition(self, period: Period) -> str:
        """Returns the condition that a record of a period is not replaced."""
        known = self._known or Period(period.since, period.since)
        wider = spanning([known, period])
        assert wider is not None
        for added in (Period(wider.since, known.since), Period(known.until, wider.until)):
            self._look_up(added)
        self._known = wider
        return f"{_PLACE} not in (select place from {self._name})"

    def update(self, period: Period) -> list[Period]:
        """Looks at a period whose records have changed. Returns the times of the rows that appear or disappear.

        The versions of a row have the same timestamp, so only what is known of that period can be outdated.
        """
        return [] if self._known is None else self._look_up(period & self._known)

    def update_all(self) -> list[Period]:
        """Looks at all times again, and returns the times of the rows that appear or disappear.

        A topic with removable rows, such as an app's table, needs this in place of `update`. There, a new record may
        remove a row with any other timestamp, so a change in one period can affect all others.
        """
        changed = self._look_up(ALWAYS)
        self._known = ALWAYS
        return changed

    def forget(self, before: int) -> None:
        """Forgets the rows that are older than a time."""
        if self._known is not None and self._known.since < before:
            self._known = Period(before, self._known.until) if before < self._known.until else None
            self._connection.execute(f"delete from {self._name} where time < {before}")

    def drop(self) -> None:
        """Frees the table."""
        self._connection.execute(f"drop table {self._name}")

    def _look_up(self, period: Period) -> list[Period]:
        """Brings the table up to date for a period, and returns the times of the records that entered or left it."""
        if period.since >= period.until:
            return []
        connection = self._connection
        records, layout = self._records(period)
        is_kept = find_replaced(connection, records, layout) or "true"
        known = f"from {self._name} where time >= ({period.since}) and time < ({period.until})"
        connection.execute(f"""
            create or replace temp table {_FOUND} as
            select place, time, old.place is null as is_new
            from (select {_PLACE} as place, epoch_ms(_timestamp) as time from ({records}) where not ({is_kept})) new
            full join ({known}) old using (place, time) where old.place is null or new.place is null
        """)
        spans = connection.execute(f"select min(time), max(time) + 1 from {_FOUND} group by time // {STEP_MS}")
        if changed := [Period(*span) for span in spans.fetchall()]:
            connection.execute(f"""
                delete from {self._name} where place in (select place from {_FOUND} where not is_new);
                insert into {self._name} select place, time from {_FOUND} where is_new
            """)
        return changed

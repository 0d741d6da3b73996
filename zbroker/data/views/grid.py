"""Converts between the timestamps of records and the times of the rows that count them. Pure.

A view with `--each` computes each period from the records of that period and of a margin on both sides. So a record may
count in the rows of several periods. Finality and erasures need two questions answered for a range of timestamps. For
example, take days with a margin of an hour, and the records from the start of 2 March to the end of 4 March:

- Which rows may count any of these records? `rows_seeing` gives 1 to 5 March.
- Which rows can count only these records? `rows_within` gives 3 March.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime, timedelta, tzinfo
from typing import NamedTuple

from zbroker.client.periods import ALWAYS, EARLIEST, LATEST, Period

ENDING_MS = 60_000
"""For so long after a period and its margin have ended, its last records may be on their way."""
FAR_MS = 220_000_000_000_000
"""In the year 8941. No calendar is asked about a later time."""


def widened(period: Period, margin: int) -> Period:
    """Returns the timestamps that a period's run sees."""
    return period if period == ALWAYS else Period(period.since - margin, period.until + margin)


def intersect(one: Period, other: Period) -> bool:
    """Returns whether two periods share a timestamp."""
    return max(one.since, other.since) < min(one.until, other.until)


def local_period_at(each: str | None, zone: tzinfo | None, timestamp: int) -> Period:
    """Returns what `Calendar.period_at` does, for a client without DuckDB."""
    at = datetime.fromtimestamp(timestamp // 1000, zone).replace(minute=0, second=0, fold=0)
    if each == "hour":
        since, until = at, at + timedelta(hours=1)
    elif each == "month":
        since = at.replace(day=1, hour=0)
        until = (since + timedelta(days=32)).replace(day=1)
    else:
        since = at.replace(hour=0) - timedelta(days=at.weekday() if each == "week" else 0)
        until = since + timedelta(days=7 if each == "week" else 1)
    return Period(int(since.timestamp()) * 1000, int(until.timestamp()) * 1000)


class Grid(NamedTuple):
    """A view's periods.

    Attributes:
        period_at: returns the period of a timestamp.
    """

    period_at: Callable[[int], Period]
    margin: int = 0

    def present(self, now: int) -> Period:
        """Returns the timestamps that the present period sees, with the periods whose last records may still come."""
        first = self.period_at(max(0, now - self.margin - ENDING_MS))
        return widened(Period(first.since, self.period_at(now).until), self.margin)

    def deadline(self, now: int, lifetimes: Iterable[int]) -> int:
        """Returns the next time that is shortly before a period may become final.

        A view that pauses between refreshes has to refresh by then, or the period's last records would never be
        counted. A period may become final as soon as it is over, and does so when its oldest record expires.

        Args:
            lifetimes: for how long the retentions and `--from` keep a record.
        """
        lead = ENDING_MS // 2
        delays = [self.margin + ENDING_MS - lead, *(lifetime - self.margin - lead for lifetime in lifetimes)]
        return min(self.period_at(max(0, now - delay)).until + delay for delay in delays)

    def rows_seeing(self, records: Period) -> Period:
        """Returns the times of the rows that may count records of some timestamps."""
        oldest, newest = records.since - self.margin, records.until - 1 + self.margin
        since = self.period_at(min(oldest, FAR_MS)).since if oldest > 0 else EARLIEST
        return Period(since, self.period_at(max(newest, 0)).until if newest < FAR_MS else LATEST)

    def rows_within(self, records: Period) -> Period:
        """Returns the times of the rows that can count only records of some timestamps."""
        first, end = records.since + self.margin, records.until - self.margin
        if first >= FAR_MS:
            return Period(LATEST, LATEST)
        since = self.period_at(first - 1).until if records.since > 0 else EARLIEST
        until = LATEST if records.until == LATEST else self.period_at(min(max(end, 0), FAR_MS)).since
        return Period(since, max(since, until))


WHOLE = Grid(lambda _timestamp: ALWAYS)
"""The one period of a view without `--each`."""

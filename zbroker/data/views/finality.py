"""Decides which periods of a view with `--each` are final, so that their rows are not computed again. Pure.

A view keeps a period's rows after retention has deleted the period's records. Another run would see only a part of
those records or none, and would overwrite the only copy of the right totals.

| a period | is | its rows |
|---|---|---|
| is over, and may have lost a record; or begins before `--from` | final | stay as they are |
| is final, and an erasure has reopened some of its rows | reopened | stay, but the reopened ones follow the topic |
| is any other | open | equal the query over the records that the topic has |

For example, a view has days without a margin, and it is 10 March. Its input has deleted records with timestamps up to
noon on 3 March. All days up to and including 3 March are then final, and `open_from` is the start of 4 March. If the
input had deleted records of 10 March too, that day would stay open because it is not over, and its totals would shrink.

The answer depends only on what the topic reports, on what the view has stored, and on the time. It never depends on
what a worker remembers, so a restart changes nothing. `Schedule` makes a period due only if this module lets its rows
change. `docs/internals/views.md` has the invariants.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from zbroker.client.periods import EARLIEST, Period
from zbroker.data.views.covered_rows import Cover, Reach, Row
from zbroker.data.views.early_records import Early, joined, without_lost
from zbroker.data.views.final_rows import FinalRows, Input
from zbroker.data.views.grid import Grid, intersect, widened
from zbroker.data.views.readers import join_periods

Fate = Literal["deleted", "computed", "kept"]


class Finality(NamedTuple):
    """The state of a view's periods at one time.

    Attributes:
        cutoff: a period that sees an earlier timestamp is final.
        final: the times of all final rows, in their order.
        shrunk: the timestamps at which records may have been deleted although their periods are not over. The rows of
            those periods are computed again from the remaining records.
        reopened: the erasures whose covered rows follow the topic although they are final.
        lost_until: the inputs have lost no record from this time on, apart from those in `early`.
        early: the times that have early records. A topic's report of its deletions does not cover those.
        ahead_from: no period that is over sees a timestamp from this time on.
    """

    grid: Grid
    cutoff: int = EARLIEST
    final: Sequence[Period] = ()
    shrunk: Sequence[Period] = ()
    reopened: Sequence[Cover] = ()
    lost_until: int = EARLIEST
    early: tuple[Early, ...] = ()
    ahead_from: int = EARLIEST

    @property
    def open_from(self) -> int:
        """Where the first period begins that is not final."""
        return self.final[0].until if self.final and self.final[0].since == EARLIEST else EARLIEST

    def is_final(self, row_time: int) -> bool:
        """Returns whether the period with a time is final."""
        return any(row_time in times for times in self.final)

    def is_reopened(self, rows: Period) -> bool:
        """Returns whether an erasure has reopened any row of some times."""
        return any(intersect(cover.times, rows) for cover in self.reopened)

    def takes_back(self, before: Finality) -> bool:
        """Returns whether a period that was final is open again, as after the machine's clock was corrected."""
        return not all(any(times & one == one for times in self.final) for one in before.final)

    def lost_ahead(self) -> list[Period]:
        """Returns the timestamps of `early` that have lost records before their periods were over."""
        lost = (one.lost(self.lost_until) & Period(self.ahead_from) for one in self.early)
        return join_periods(lost)

    def forget_lost_ahead(self, early: tuple[Early, ...]) -> tuple[tuple[Early, ...], list[Period]]:
        """Returns some entries without the timestamps of `lost_ahead`, and also those timestamps.

        Once the rows have been computed without the lost records, those records are no reason to make their periods
        final. The caller has to add entries again for the early records that these timestamps still have.
        """
        return tuple(without_lost(early, self.lost_until, self.ahead_from)), self._replace(early=early).lost_ahead()

    def fate_of(self, row: Row, covers: Sequence[Cover], reaches: Sequence[Reach]) -> Fate | None:
        """Returns what new erasures do to a row; None if the row counts none of their records.

        A row is "deleted" if an erasure covers it, "kept" if it is final and not reopened, and else "computed" again.
        """
        if any(cover.has(row) for cover in covers):
            return "deleted"
        if not any(reach.has(row) for reach in reaches):
            return None
        return "kept" if self.is_final(row.time) and not any(cover.has(row) for cover in self.reopened) else "computed"


def decide(
    grid: Grid, inputs: Sequence[Input], stored: FinalRows, now: int, since: int = EARLIEST,
    measured: Sequence[Early] = (), reopened: Sequence[Cover] = (),
) -> Finality:  # fmt: skip
    """Returns the state of a view's periods at a time.

    Args:
        inputs: the topics that `--each` splits.
        since: where `--from` begins.
        measured: the early records that the view has counted, and may not have stored yet.
        reopened: from `open_covers`.
    """
    present = grid.present(now)
    lost_until = stored.lost_until(inputs)
    early = joined((*stored.early, *measured), lost_until)
    lost = [one.lost(lost_until) for one in early] if lost_until > EARLIEST else []
    cutoff = max(since, min(lost_until, present.since))
    over = Period(until=present.since + grid.margin)
    final = [grid.rows_seeing(one) & over for one in lost if one.since < min(one.until, over.until + grid.margin)]
    if cutoff > EARLIEST:
        period = grid.period_at(cutoff + grid.margin)
        final.append(Period(until=period.until if widened(period, grid.margin).since < cutoff else period.since))
    if lost_until > present.until:  # the machine's clock is behind that of the nodes
        final.append(grid.rows_seeing(Period(until=lost_until)) & Period(present.until - grid.margin))
    shrunk = join_periods(one & Period(present.since) for one in (Period(until=lost_until), *lost))
    return Finality(grid, cutoff, join_periods(final), shrunk, reopened, lost_until, early, over.until + grid.margin)


def may_have_emptied(source: Input, stored: FinalRows, read: Mapping[int, int]) -> bool:
    """Returns whether an input's open periods may have lost all their records since the view's last commit.

    If so, the view has to delete the rows of periods without records. A restore or `--afresh` causes this. But a topic
    no longer shows an `--afresh` once further records have expired, so any records that were deleted before the view
    had read them count as a sign of one.

    That sign is ignored if version 0.28 wrote `stored`. It did not store which rows count early records that have
    expired, and such rows must stay.

    Args:
        read: by partition, the view's committed offset.
    """
    has_missed = any(read.get(number, start) < start for number, start in source.log_starts.items())
    return source.is_replaced or (has_missed and not source.archive and stored.erasure is not None)

"""Applies the erasures of a view's inputs to the rows in the view's topic.

An open row needs no special care, since its period is computed again without the erased records. A final row cannot be
computed again. If an erasure covers it, it is deleted. Otherwise it stays, and if it may count erased records, the user
gets a warning. `covered_rows` and `Finality` decide which case applies. This module reads the rows and the inputs' logs
for those decisions, and writes the outcome.

For example, a view sums by key and day, and 1 March is final. Key `a` is erased for 1 March with `reopens`, so that
corrected records can be loaded. `erase` deletes the row of `a` for that day. When the corrected records arrive,
`write_reopened` writes the new row of `a`. It leaves the row of `b` alone, whose records have expired.

Each erasure must delete rows only once, or it would also delete the corrected rows. So the view stores the id of the
last erasure that it has applied.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.periods import EARLIEST, LATEST, Period
from zbroker.client.records import Record
from zbroker.data.archive.log_reader import LogReader
from zbroker.data.views.covered_rows import (
    Cover,
    Reach,
    Row,
    cover_of,
    new_erasures,
    reach_of,
    read_row,
    reopened_changes,
)
from zbroker.data.views.feed import Feed
from zbroker.data.views.final_rows import FinalRows
from zbroker.data.views.live_query import LiveQuery
from zbroker.data.views.output import Output
from zbroker.data.views.periods import Periods
from zbroker.data.views.progress import Progress
from zbroker.data.views.readers import join_periods
from zbroker.data.views.result import KeyedResult
from zbroker.formats.row_versions import ERASED_HEADER
from zbroker.protocol.copies import is_views_compaction
from zbroker.protocol.erasures import Rule
from zbroker.protocol.messages import Erasure, Topic

_IS_ERASED = ERASED_HEADER, b""


class RowEraser:
    """Deletes and rewrites the rows of one view for erasures. It keeps no state of its own."""

    def __init__(self, client: BatchClient, query: LiveQuery, periods: Periods, progress: Progress) -> None:
        self._client = client
        self._query = query
        self._periods = periods
        self._progress = progress

    def erase(self, output: Output, feed: Feed, unfollowed: Sequence[Erasure], stored: FinalRows, column: str) -> bool:
        """Deletes the rows that an input's new erasures cover.

        Returns whether final rows stay that may count erased records.

        It is called during a takeover. The commit that ends the takeover stores that these erasures are applied, before
        any row is written. So a row that is written after an erasure is never deleted for it.

        Args:
            unfollowed: the input's erasures for which the view's topic has not been compacted yet.
            stored: what that commit will store.
            column: the result's column that has the `_key` of all of a row's records; empty if there is none.
        """
        periods = self._periods
        finality = periods.finality
        if not any(output.end_offsets()):
            return False
        covers = self._new_covers(output, feed, stored)
        # A compaction matters only if the input is a view that has followed an erasure. Any other compaction comes
        # together with a real erasure, which says which records are affected.
        unfollowed = [one for one in unfollowed if not one.is_compaction or is_views_compaction(one)]
        if not (covers or unfollowed):
            return False
        if feed in periods.split_feeds:
            reaches = [reach_of(one, finality.grid) for one in unfollowed]
        elif periods.calendar is None:
            reaches = [reach_of(one, None) for one in unfollowed]
            column, stored = self._query.key_column([feed.topic.name]), FinalRows(first_offset=0, keyed_from=0)
        else:
            reaches = [Reach()]
        # After an edit that adds an input, its old erasures have not caused the deletions.
        has_read = any(topic == feed.topic.name for topic, _, _ in self._progress.committed)
        if has_read and unfollowed and feed.topic.settings["cleanup"] != "delete":
            output.mark_deletions_since(self._find_beginning(feed.topic, unfollowed))
        deleted = []
        has_others = False
        times = [*(one.times for one in covers), *(one.times for one in reaches)]
        for row in _rows_in(output, times, stored, column):
            fate = finality.fate_of(row, covers, reaches)
            has_others |= fate == "kept"
            if fate == "deleted":
                deleted.append((row.name, row.time, None))
            elif fate == "computed" and finality.is_final(row.time):  # its period may have no record left
                periods.schedule.touch_row(row.time)
            if fate == "deleted" or (fate == "computed" and has_read):
                output.keys_to_mark.add(row.name)
        output.change(deleted)
        return has_others

    def write_reopened(self, output: Output, rows: KeyedResult, periods: Sequence[Period], column: str) -> None:
        """Makes the reopened rows of some final periods equal those of their last run."""
        fresh = [read_row(*row, column) for row in output.take_fresh(periods)]
        chosen = join_periods(periods)
        span = Period(chosen[0].since, chosen[-1].until)  # one read for all
        shown = _rows_in(output, [span], self._progress.final_rows, column)
        own = [row for row in shown if any(row.time in one for one in chosen)]
        covers = self._periods.finality.reopened
        output.change(reopened_changes(own, fresh, covers, is_numbered=rows.is_numbered), rows)

    def _new_covers(self, output: Output, feed: Feed, stored: FinalRows) -> list[Cover]:
        """Returns the covers of the erasures that the view has yet to apply. Only a sole split input has covers."""
        if self._periods.split_feeds != [feed]:
            return []
        erasures, are_rows_older = new_erasures(feed, output.topic, self._progress.final_rows)
        covers = list(filter(None, (cover_of(one, self._periods.finality.grid, stored) for one in erasures)))
        if are_rows_older:
            return covers
        return [
            one._replace(written_before=self._find_first_use_of_later_records(feed.topic, one.erasure))
            for one in covers
        ]

    def _find_first_use_of_later_records(self, topic: Topic, erasure: Erasure) -> int:
        """Returns the earliest time at which the view may have written a row from a record that followed an erasure.

        Such a row may be a correction, and must stay. This is needed only if it is not known which erasures the view
        has applied: an older version has run the view, or a restored input lacks the stored erasure.
        """
        progress = self._progress
        times = []
        for number in range(len(topic.partitions)):
            end = Rule(erasure, number).end
            is_unread = progress.committed.get((topic.name, topic.topic_id, number), LATEST) <= end
            committed_at = progress.note.refreshed_at + 1 if progress.note and is_unread else EARLIEST
            times.append(max(self._find_arrival(topic, number, end), committed_at))
        return min(times)

    def _find_arrival(self, topic: Topic, number: int, first: int) -> int:
        """Returns when the first record from an offset on arrived: `LATEST` without one, `EARLIEST` if it is gone."""
        history = PartitionHistory(self._client, topic, number)
        later = (history.record_at(offset) for offset in range(first, history.end))  # markers have offsets too
        found = next((one for one in later if isinstance(one, Record) or one in ("deleted", "unreadable")), None)
        return LATEST if found is None else (isinstance(found, Record) and found.arrival) or EARLIEST

    def _find_beginning(self, topic: Topic, erasures: Sequence[Erasure]) -> int:
        """Returns when a compacted input got the first tombstone for some erasures; `LATEST` if it has none.

        Tombstones come before their erasure, so the view may have deleted rows for them already.
        """
        times = [LATEST]
        earlier = topic.erasures[: topic.erasures.index(erasures[0])]
        for number in range(len(topic.partitions)):
            if first := next((one for one in erasures if one.ends and not one.is_compaction), None):
                arrival = self._find_arrival(topic, number, Rule(first, number).end)
                times.append(LATEST if arrival == EARLIEST else arrival)
            if erasures[-1].is_compaction:  # the input is a view, and has marked its tombstones
                start = PartitionHistory(self._client, topic, number).start
                start = max(start, Rule(earlier[-1], number).end if earlier else 0)
                reader = LogReader(self._client, topic, number, start, lambda _damaged: None)
                records = (one for piece in reader.pieces(Rule(erasures[-1], number).end) for one in piece)
                times.append(next((one.arrival or LATEST for one in records if _IS_ERASED in one.headers), LATEST))
        return min(times)


def _rows_in(output: Output, periods: Iterable[Period], stored: FinalRows, column: str) -> Iterator[Row]:
    for row_time, value, record in output.rows_in(periods):
        name = (record.key or b"").decode(errors="replace")
        keyed_by = column if record.offset >= stored.keyed_from else ""
        is_own = record.offset >= stored.first_offset
        yield read_row(name, row_time, value, keyed_by, is_own=is_own, written_at=record.arrival or LATEST - 1)

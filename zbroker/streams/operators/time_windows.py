"""Aggregation in tumbling, hopping and calendar windows.

Hopping windows share *panes*: a record is added once, and a window merges its panes when it closes. A window also has
accumulators of its own. They take all that cannot go into a pane: records that are late for an earlier window,
aggregates that do not split, and the state of versions without panes. Results of earlier windows that may be corrected
go into neither: they are `Members` until their last window has gone.

============================== ==================================================================================
key in the store               value
============================== ==================================================================================
`t` closing time, start, key   a window whose result is still to come: its own accumulators, or [] if it has none
`p` length of key, key, start  the accumulators of a pane
`x` closing time, start, key   the accumulators and panes of a closed window, for `allowed_lateness`; or []
`h`                            [`allowed_lateness`, the closing time up to which windows had gone before it]
============================== ==================================================================================
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator
from itertools import groupby
from typing import Any

from zbroker.streams.aggregates import Aggregate
from zbroker.streams.codec import Partial
from zbroker.streams.events import NO_TIME, Events
from zbroker.streams.operators.aggregation import Window, WindowAggregation
from zbroker.streams.operators.base import Context, require_keys
from zbroker.streams.operators.columns import NUMBERS, Accumulators, Column
from zbroker.streams.operators.corrections import append_withdrawal
from zbroker.streams.operators.members import Members
from zbroker.streams.state_store import LocalStore, Series, StateStore, TimeIndex, time_at, time_bytes
from zbroker.streams.windows import CalendarWindows, FixedWindows, Pane, interval_of


class TimeWindowAggregation(WindowAggregation):
    """A window takes records until `lateness` after it has closed, and then gives its result again.

    `gets_corrections`: an earlier window has such a lateness, which is at most this one's.
    """

    can_follow_keys = True
    _why_late: str | None = None
    """The cause of the last late record, if that is not the watermark."""

    def __init__(
        self,
        aggregates: dict[str, Aggregate],
        windows: FixedWindows | CalendarWindows,
        lateness: int,
        late: str | None,
        gets_corrections: bool,
        changes: bool,
        stamps_start: bool,
    ) -> None:
        super().__init__(aggregates, windows.grace, late, changes, stamps_start)
        self._windows = windows
        self.lateness = lateness
        self._gets_corrections = gets_corrections
        self._overlap = windows.overlap
        # For `changes`, each record would have all its windows merged from their panes.
        splits = not changes and all(one.splits for one in aggregates.values())
        self._fills_panes = self._overlap and splits and not gets_corrections

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        super().open(context, prefix, emit)
        self._open_panes()
        self._gone_until: int
        former, self._gone_until = self.store.get(prefix + b"h") or (0, NO_TIME)
        if former != self.lateness:  # a window that has gone must not come back with only its late records
            self._gone_until = max(self._gone_until, self.watermark - former)
            self.store.put(prefix + b"h", [self.lateness, self._gone_until])

    @property
    def interval(self) -> int:
        """The ms between the starts of two windows."""
        return interval_of(self._windows)

    def _open_panes(self) -> None:
        self._panes = Series(self.store, self.prefix + b"p")
        self._has_panes = self._fills_panes or bool(self.store.local.scan(self.prefix + b"p", self.prefix + b"q", 1))

    # Records ---

    def process(self, events: Events, _side: int) -> None:
        require_keys(events)
        if self.follows_window:
            events, named = self._split(events)
            self._take_members(named)
            if not events.values:
                return
        kinds = set(map(type, events.values))
        if Partial not in kinds or len(kinds) == 1:
            self._process(events, are_partial=Partial in kinds)
            return
        for are_partial, indexes in groupby(range(len(events)), lambda index: type(events.values[index]) is Partial):
            self._process(events.take(list(indexes)), are_partial=are_partial)

    def _take_members(self, events: Events) -> None:
        taken, expiries, late = [], [], []
        for index, (time, watermark) in enumerate(zip(events.times, self._watermarks(events), strict=True)):
            pane = self._windows.pane(time)
            scheduled = self._schedule(events, index, pane, watermark)
            if scheduled:
                taken.append(index)
                expiries.append(pane.ends[-1] + self.grace)
            if scheduled < len(pane.starts):
                late.append(index)
        self.context.report_late(events.take(late), self._late, self._why_late)
        if taken:
            self._members.add(events.take(taken), expiries)

    def withdraw(self, events: Events, _side: int) -> None:
        for index, (key, time, origin) in enumerate(zip(events.keys, events.times, events.origins, strict=True)):
            if self._members.remove(key, time, origin.result):
                self._schedule(events, index, self._windows.pane(time), self.watermark)

    def _schedule(self, events: Events, index: int, pane: Pane, watermark: int) -> int:
        """Makes a result due for each window of a pane that has not gone. Returns their number."""
        windows = self._remaining(events, index, pane, watermark)
        for closes, rest in windows:
            stored = self.index.key(closes, rest)
            self.store.put(stored, self.store.get(stored) or [])
            if self._changes:
                self._changed[stored] = None
        return len(windows)

    def _remaining(self, events: Events, index: int, pane: Pane, watermark: int) -> list[tuple[int, bytes]]:
        """Returns those windows of an event's pane that still take it, as `_closing_after` does."""
        return self._closing_after(max(self._gone_until, watermark - self.lateness), events.keys[index], pane)

    def _closing_after(self, gone_until: int, key: bytes, pane: Pane) -> list[tuple[int, bytes]]:
        """Returns the closing time, and the rest of the store's key, of a pane's windows that close after a time."""
        return [
            (end + self.grace, time_bytes(start) + key)
            for start, end in zip(pane.starts, pane.ends, strict=True)
            if end + self.grace > gone_until
        ]

    def _process(self, events: Events, *, are_partial: bool) -> None:
        keys, indexes, late, panes = self._route(events)
        if self._changes:
            at = len(self.prefix) + 1
            self._changed.update(dict.fromkeys([self.prefix + b"t" + key[at:] for key in keys]))
        if late:
            repeated = [index for index in late for _ in range(events.values[index].records if are_partial else 1)]
            self.context.report_late(events.take(repeated), self._late, self._why_late)
        if late or len(keys) > len(events):
            events = events.take(indexes)
        if not keys:
            return
        columns = (self._aggregates.partial_columns if are_partial else self._aggregates.columns)(events)
        self.store.load(keys)
        if panes:
            self._begin_panes({keys[at]: (at, pane) for at, pane in reversed(panes)}, events, columns)
        self._add(keys, columns, events.origins)

    @property
    def _closed_until(self) -> int:
        """No window that closes after this time has been closed."""
        return self.watermark

    @property
    def _may_have_closed_early(self) -> bool:
        """Whether the end of the input may have closed a window without moving `_closed_until`."""
        return self._gets_corrections

    def _route(self, events: Events) -> tuple[list[bytes], list[int], list[int], list[tuple[int, Pane]]]:
        """The store's keys to add to, their events (or none if in order), the late events, and the keys of panes."""
        times = sorted(events.times)
        pane = self._windows.pane(times[0])
        closes = pane.end + self.grace
        is_plain = not (self._overlap or self._may_have_closed_early)
        if is_plain and times[-1] < pane.end and max([self._closed_until, *(events.watermarks or ())]) < closes:
            window = self.index.key(closes, time_bytes(pane.start))  # the usual case: one window, and nothing late
            return [window + key for key in events.keys], [], [], []
        keys: list[bytes] = []
        indexes: list[int] = []
        late, panes = [], []
        window, on_time_until = b"", NO_TIME
        start = end = 0
        rows = zip(events.keys, events.times, self._watermarks(events), strict=True)
        for index, (key, time, watermark) in enumerate(rows):
            if not start <= time < end:
                start, end, _, ends = pane = self._windows.pane(time)
                on_time_until = ends[0] + self.grace
                window = self.index.key(on_time_until, time_bytes(start)) if is_plain else b""
            if watermark < on_time_until and window:
                keys.append(window + key)
                indexes.append(index)
            elif watermark < on_time_until and self._fills_panes:
                panes.append((len(keys), pane))
                keys.append(self._panes.key(key, start))
                indexes.append(index)
            else:
                found = self._windows_for(events, index, pane, watermark)
                keys += found
                indexes += [index] * len(found)
                if len(found) < len(pane.starts):
                    late.append(index)
        return keys, indexes, late, panes

    def _windows_for(self, events: Events, index: int, pane: Pane, watermark: int) -> list[bytes]:
        """The store's keys of the accumulators of those windows of a pane that still take a record."""
        found = []
        for closes, rest in self._remaining(events, index, pane, watermark):
            stored = self.index.key(closes, rest)
            may_be_closed = (closes <= watermark or self._gets_corrections) and self.expiry.earliest <= closes
            if may_be_closed and self.store.get(closed := self._closed_key(closes, rest)):
                self.store.put(stored, [])  # its result is due again
                stored = closed
            found.append(stored)
        return found

    def _closed_key(self, closes: int, rest: bytes) -> bytes:
        return self.prefix + b"x" + time_bytes(closes) + rest

    def _begin_panes(self, panes: dict[bytes, tuple[int, Pane]], events: Events, columns: list[Column]) -> None:
        """Makes the panes that are new, and schedules their windows. `panes` has the first event of each."""
        store = self.store
        new = sorted((pane.start, at, pane) for stored, (at, pane) in panes.items() if store.values[stored] is None)
        before = {start: self._windows.pane(start - 1) for start in {start for start, _, _ in new}}
        store.load(self._panes.key(events.keys[at], before[start].start) for start, at, _ in new)
        scheduled = []
        for start, at, pane in new:
            key = events.keys[at]
            known = 0  # so many of its windows were scheduled with the pane before it
            self._check_comparable(key, pane, at, events, columns)
            if store.values[self._panes.key(key, before[start].start)] is not None:
                known = bisect_right(pane.starts, before[start].starts[-1])
            windows = zip(pane.starts[known:], pane.ends[known:], strict=True)
            scheduled += [self.index.key(end + self.grace, time_bytes(begin) + key) for begin, end in windows]
            self._panes.put(key, start, self._aggregates.initial())
        store.load(scheduled)
        store.values.update({stored: [] for stored in scheduled if store.values[stored] is None})

    def _check_comparable(self, key: bytes, pane: Pane, at: int, events: Events, columns: list[Column]) -> None:
        """Fails text among numbers now, while it is one record. Later it would fail all windows of its pane."""
        if all(one.timed or column.kinds <= NUMBERS for one, column in zip(self._aggregates.all, columns, strict=True)):
            return
        for _, kept in self._panes.between(key, pane.starts[0], pane.ends[-1], 1):
            items = [column._replace(items=column.items[at : at + 1]) for column in columns]
            self._aggregates.add(
                [self._aggregates.merge(self._aggregates.initial(), kept)], items, [events.origins[at]]
            )

    # Results ---

    @property
    def _remembers_results(self) -> bool:
        """Whether a result depends on whether its window has given one before."""
        return self.lateness > 0

    def _results_of(self, windows: list[Window]) -> Events:
        """Withdraws the results that windows have given before, and returns the new results."""
        if not (self._remembers_results or self._members.exist):
            return super()._results_of(windows)
        closed = [self._closed_key(end + self.grace, time_bytes(start) + key) for key, start, end, _ in windows]
        self.store.load(closed)
        withdrawals = Events()
        shown: list[Window] = []
        for window, stored, name in zip(self._with_members(windows), closed, self._names(windows), strict=False):
            key, start, end, kept = window
            was_given = self.store.values[stored] is not None
            if was_given and name:
                append_withdrawal(withdrawals, key, end - self._lead, name, not self._lead)
            if kept:
                shown.append(window)
            elif self._changes or (was_given and self.is_shown):  # an empty result replaces the one in the topic
                shown.append((key, start, end, self._aggregates.initial()))
        self.emit(withdrawals)
        return super()._results_of(shown)

    def _with_members(self, windows: list[Window]) -> list[Window]:
        if not self._members.exist:
            return windows
        return [
            (key, start, end, kept if isinstance(kept, Exception) else self._members.on_top_of(kept, key, start, end))
            for key, start, end, kept in windows
        ]

    def _windows_at(self, scheduled: list[bytes]) -> list[Window]:
        at, values, grace = len(self.prefix) + 1, self.store.values, self.grace
        bounds = {
            times: (time_at(times, 8), time_at(times, 0) - grace) for times in {one[at : at + 16] for one in scheduled}
        }
        windows: list[Window] = [(one[at + 16 :], *bounds[one[at : at + 16]], values[one]) for one in scheduled]
        closed = {
            number: self.prefix + b"x" + scheduled[number][at:]
            for number, (_, _, end, kept) in enumerate(windows)
            if not kept and self.expiry.earliest <= end + grace
        }
        self.store.load(closed.values())
        closed = {number: stored for number, stored in closed.items() if values[stored]}
        for number, stored in closed.items():
            windows[number] = (*windows[number][:3], values[stored])
        if self._has_panes:
            by_key: dict[bytes, list[int]] = {}
            for number in sorted(set(range(len(windows))).difference(closed), key=scheduled.__getitem__):
                by_key.setdefault(windows[number][0], []).append(number)
            for numbers in by_key.values():
                for number, kept in zip(numbers, self._with_panes([windows[one] for one in numbers]), strict=True):
                    windows[number] = (*windows[number][:3], kept)
        return windows

    def _with_panes(self, windows: list[Window]) -> list[Accumulators | Exception]:
        """All accumulators of one key's windows, which are in order."""
        panes = self._panes.between(windows[0][0], windows[0][1], windows[-1][2])
        try:
            return list(self._slide(panes, windows))
        except Exception as error:
            return [error] if len(windows) == 1 else [self._with_panes([window])[0] for window in windows]

    def _slide(self, panes: list[tuple[int, Accumulators]], windows: list[Window]) -> Iterator[Accumulators]:
        """Merges each pane a few times, however many windows have it: a queue of two stacks."""
        merge, empty = self._aggregates.merge, self._aggregates.initial()
        leaving: list[tuple[int, Accumulators]] = []  # each is merged with all later ones; the oldest is last
        entered, first, following = empty, 0, 0
        for _, start, end, own in windows:
            while following < len(panes) and panes[following][0] < end:
                entered = merge(entered, panes[following][1])
                following += 1
            while leaving and leaving[-1][0] < start:
                leaving.pop()
            if first < following and panes[first][0] < start:
                for time, kept in reversed(panes[first:following]):
                    if time >= start:
                        leaving.append((time, merge(kept, leaving[-1][1] if leaving else empty)))
                entered, first = empty, following
            assert not isinstance(own, Exception)
            yield merge(merge(leaving[-1][1], entered) if leaving else entered, own or empty)

    def _close(self, windows: list[Window]) -> None:
        if not windows:
            return
        # A window that the end of the input has closed stays closed in the next run. Behind another window, that
        # window decides: the end of today must not use up the lateness of yesterday's last minutes.
        if not self._gets_corrections:
            self.watermark = max(self.watermark, windows[-1][2] + self.grace)
        self._delete_panes(windows)
        if self.lateness:
            closed = {
                self.expiry.key(end + self.grace, time_bytes(start) + key): kept
                for key, start, end, kept in self._to_keep(windows)
            }
            self.store.load(closed)
            self.store.values.update({key: kept for key, kept in closed.items() if not isinstance(kept, Exception)})
        elif self._set_slots:
            for *_, kept in windows:
                assert not isinstance(kept, Exception)  # sets have no panes
                self._forget(kept or self._aggregates.initial())

    def _to_keep(self, windows: list[Window]) -> list[Window]:
        """Returns those of the closing windows that take records for `lateness`."""
        return windows

    def _delete_panes(self, windows: list[Window]) -> None:
        """Deletes the panes that no window behind the closing windows has."""
        if self._has_panes:
            for key, start in {key: start for key, start, _, _ in windows}.items():
                for time, _ in self._panes.between(key, NO_TIME, self._windows.next_start(start)):
                    self._panes.put(key, time, None)

    def _clean_up(self, limit: int) -> int:
        due = self.expiry.take_due(self.watermark - self.lateness, limit)
        for stored in due:
            if kept := self.store.values[stored]:
                self._forget(kept)
            self.store.values[stored] = None
        return len(due) + len(self._members.expire(self.watermark - self.lateness, limit - len(due)))

    def entries(self, local: LocalStore, prefix: bytes, key: bytes | None) -> Iterator[tuple[bytes, Any]]:
        self.store, self.prefix = StateStore(local, 0), prefix
        self.expiry = TimeIndex(self.store, prefix + b"x")
        self._members = Members(self.store, prefix, self._aggregates)
        self._open_panes()
        low, high = prefix + b"t", prefix + b"u"
        if key is None:
            scheduled = self.store.committed_keys(low, high, -1)
        else:  # one look for each window, whatever the number of its keys
            scheduled = []
            while first := local.scan(low, high, 1):
                window = next(iter(first))[: len(prefix) + 17]
                if self.store.get(window + key) is not None:
                    scheduled.append(window + key)
                low = window[:-8] + time_bytes(time_at(window, len(window) - 8) + 1)
        found: dict[bytes, list[Any]] = {}
        for owner, start, end, kept in self._with_members(self._windows_at(scheduled)):
            if isinstance(kept, Exception):
                raise kept
            if kept:
                found.setdefault(owner, []).append(self._aggregates.result(kept) | {"start": start, "end": end})
        yield from found.items()

"""Lets overlapping windows share their work: a record is added to one pane, and a window merges its panes.

Windows of ten minutes that begin every minute contain each record ten times. Adding the record to each would cost ten
updates. So a record of 10:02:30 is added only to its key's pane from 10:02 to 10:03. When the window from 10:00 to
10:10 closes, it merges the accumulators of its ten panes. The pane of 10:00 is then deleted, since no later window
contains it.

When a pane is created, each of its windows gets a key in the operator's index, so that the window closes in time even
if it has only panes.

A window also has accumulators of its own, as the value of that key. They take all that cannot go into a pane: records
for which an earlier window has closed, results of other windows, aggregates whose accumulators cannot be merged from
parts, and the state of versions without panes. A window that has closed and opens again has the content of its panes in
those accumulators, and does not merge the panes again. So each record counts once for a window.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator

from zbroker.streams.events import NO_TIME, Events
from zbroker.streams.operators.aggregation import Window
from zbroker.streams.operators.columns import NUMBERS, Accumulators, Aggregates, Column
from zbroker.streams.state_store import Series, StateStore, TimeIndex, time_bytes
from zbroker.streams.windows import CalendarWindows, FixedWindows, Pane


class Panes(Series):
    """The accumulators of one operator's panes, by key and start.

    Attributes:
        exist: whether there may be any panes.
    """

    def __init__(
        self, store: StateStore, prefix: bytes, windows: FixedWindows | CalendarWindows, aggregates: Aggregates
    ) -> None:
        super().__init__(store, prefix + b"p")
        self.exist = bool(store.local.scan(prefix + b"p", prefix + b"q", 1))
        self._windows = windows
        self._aggregates = aggregates

    def begin(
        self, index: TimeIndex, grace: int, panes: dict[bytes, tuple[int, Pane]], events: Events, columns: list[Column]
    ) -> None:
        """Makes the panes that are new, and schedules their windows. `panes` has the first event of each.

        `grace` is that of the index, which an edit of the program does not change (`task.grace`).
        """
        self.exist = True
        store = self._store
        new = sorted((pane.start, at, pane) for stored, (at, pane) in panes.items() if store.values[stored] is None)
        before = {start: self._windows.pane(start - 1) for start in {start for start, _, _ in new}}
        store.load(self.key(events.keys[at], before[start].start) for start, at, _ in new)
        scheduled = []
        for start, at, pane in new:
            key = events.keys[at]
            known = 0  # so many of its windows were scheduled with the pane before it
            self._check_comparable(key, pane, at, events, columns)
            if store.values[self.key(key, before[start].start)] is not None:
                known = bisect_right(pane.starts, before[start].starts[-1])
            windows = zip(pane.starts[known:], pane.ends[known:], strict=True)
            scheduled += [index.key(end + grace, time_bytes(begin) + key) for begin, end in windows]
            self.put(key, start, self._aggregates.initial())
        store.load(scheduled)
        store.values.update({stored: [] for stored in scheduled if store.values[stored] is None})

    def _check_comparable(self, key: bytes, pane: Pane, at: int, events: Events, columns: list[Column]) -> None:
        """Fails the first record of a new pane if its items cannot be merged with a neighbouring pane of its key.

        Now the error can be blamed on one record. At the merge, it would fail all windows that contain the pane.
        """
        if all(one.timed or column.kinds <= NUMBERS for one, column in zip(self._aggregates.all, columns, strict=True)):
            return
        for _, kept in self.between(key, pane.starts[0], pane.ends[-1], 1):
            items = [column._replace(items=column.items[at : at + 1]) for column in columns]
            self._aggregates.add(
                [self._aggregates.merge(self._aggregates.initial(), kept)], items, [events.origins[at]]
            )

    def merge_into(self, windows: list[Window], numbers: Iterable[int]) -> None:
        """Gives the windows with some indexes, which are in the order of time, the records of their panes too."""
        by_key: dict[bytes, list[int]] = {}
        for number in numbers:
            by_key.setdefault(windows[number][0], []).append(number)
        for own in by_key.values():
            for number, kept in zip(own, self._merged([windows[one] for one in own]), strict=True):
                windows[number] = (*windows[number][:3], kept)

    def _merged(self, windows: list[Window]) -> list[Accumulators | Exception]:
        """Returns all accumulators of one key's windows, which are in order."""
        panes = self.between(windows[0][0], windows[0][1], windows[-1][2])
        try:
            return list(self._slide(panes, windows))
        except Exception as error:
            return [error] if len(windows) == 1 else [self._merged([window])[0] for window in windows]

    def _slide(self, panes: list[tuple[int, Accumulators]], windows: list[Window]) -> Iterator[Accumulators]:
        """Yields the accumulators of consecutive windows, merging each pane only a few times however many have it.

        This is the queue of two stacks for sliding aggregates. `entered` is the merge of the newest panes. `leaving`
        has the older panes, each merged with all later ones in that stack. So a window is the merge of `entered` and
        the top of `leaving`, and a pane that drops out is simply popped.
        """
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
            shared = merge(leaving[-1][1], entered) if leaving else entered
            if len(own) <= len(empty):
                yield merge(shared, own or empty)
            else:  # the panes are from before the window took members
                count, newest, base = own[-1]
                yield [*merge(shared, own[:-1]), [count, newest, merge(shared, base or empty)]]

    def delete_behind(self, windows: list[Window]) -> None:
        """Deletes the panes that no window after the closing windows has."""
        for key, start in {key: start for key, start, _, _ in windows}.items():
            for time, _ in self.between(key, NO_TIME, self._windows.next_start(start)):
                self.put(key, time, None)

"""Time windows that follow the clocks of their keys (`key_clocks`), and the aggregates that take their results.

The watermark closes a window, as with the shared clock. The key's clock decides on the rest:

- A closed window stays in the store, and takes records, until it is *gone*. It is gone once its key has passed it, and
  the capped clock has passed it by `allowed_lateness`.
- Its result is *held* until the key passes it, in two cases. If only a fast clock has closed the window, the result
  waits at most for the capped clock. If the window is being uploaded, the result waits at most for a silence of `idle`.
- Behind a merge, another input may still have records for a window that would be gone. So the window *lingers* for
  `merge_wait`, and its key's settled time then passes it.
- A later step keeps a result as a member until the result's window is gone, and then adds it to its accumulators.
- When a key's upload has ended (`uploads`), its windows that are over by the broker's time close *early*, before the
  watermark. They take further records, as after the end of the input.
- A *jump* may be a wrong timestamp. It counts in its window, but moves the key's clock only if the key goes on from it.

A *visit* does what is due for one key. A slot has these items:

=========== ==========================================================================================================
`NEXT`      the key needs a visit when its `highest` reaches this time
`MEMBERS`   whether the key may have members
`GONE`      the key's windows that close by this time are gone, or may have been forgotten
`REOPENED`  the latest closing time of a window that has taken a record only because of the key's clock
`KEPT`      the closed windows that the key has not passed, in order: closing time, start, whether the result is held
`JUMP`      the key's clock at its last jump, and the time of that jump. Absent if there was none
=========== ==========================================================================================================

==================== ==================================================================================================
key in the store     value
==================== ==================================================================================================
`Cv` capped, key     True: the key needs a visit at this time of the capped clock
`Cw` listened, key   True: the same for `listened`. Each key with a held result has such an entry
`Cl` time, window    True: the window (closing time, start, key) lingers until this time of the broker
`Cf`                 `GONE` for new keys, the latest closing time of a window that has closed before the watermark, and
                     where the search for gone windows begins
`Co`                 `lag` in the last run. Absent before the first run with key clocks
==================== ==================================================================================================
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable
from itertools import repeat
from operator import itemgetter
from typing import Any

from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, EventsFailed, Origin
from zbroker.streams.operators.aggregation import Aggregation, RunningAggregation, Window
from zbroker.streams.operators.base import FLUSH, Context, require_keys
from zbroker.streams.operators.columns import Accumulators
from zbroker.streams.operators.key_clocks import FIRST_SLOT, HEARD, HIGHEST, Entry, KeyClocked, is_unset
from zbroker.streams.operators.time_windows import TimeWindowAggregation
from zbroker.streams.state_store import TimeIndex, time_at, time_bytes
from zbroker.streams.windows import Pane
from zbroker.topics import HOUR, SECOND

NEXT, MEMBERS, GONE, REOPENED, KEPT, JUMP = range(6)
STEP_MAX = HOUR
"""A record that is further ahead of its key's clock is a jump."""
STEP_MIN = 5 * 60 * SECOND
"""Between the two, a step of over half a window is a jump too. Few keys take such steps, so few pay for jumps."""
ON_TIME = 10 * SECOND
"""A timestamp so close to its record's arrival is right, and makes a jump only beyond `STEP_MAX`."""
_is_held = itemgetter(2)

PASSED = (
    "a later record of the same key came before it; check its producer's clock, raise grace=, or have windows "
    "corrected with allowed_lateness="
)
FORGOTTEN = (
    "the app no longer knows whether its window has had a result: the window closed under the shared clock, or the app "
    "has since forgotten keys, as it has too many; keep windows for longer with allowed_lateness="
)


def _awaits_visit(entry: Entry) -> bool:
    """Returns whether an operator waits for a key to reach a time."""
    return any(slot[NEXT] < END_OF_TIME for slot in entry[FIRST_SLOT:])


def _latest_time(entry: Entry) -> int:
    """Returns a key's clock, or the time of its jump if that is later."""
    latest: int = entry[HIGHEST]
    for slot in entry[FIRST_SLOT:]:
        if len(slot) > JUMP:
            latest = max(latest, slot[JUMP][1])
    return latest


def _is_jump(clock: int, time: int, arrival: int, plain_step: int) -> bool:
    """Returns whether a record is so far ahead of its key's clock that its timestamp may be wrong."""
    is_on_time = abs(time - arrival) <= ON_TIME
    return time - clock > (STEP_MAX if is_on_time else plain_step)


class KeyAggregation(KeyClocked, Aggregation):
    """What windows and the aggregates behind them share: visits, and members that become final."""

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        super().open(context, prefix, emit)
        self._open_wakes()
        self._visits = TimeIndex(self.store, prefix + b"Cv")
        self.to_visit: dict[bytes, None] = {}
        """The keys for which this transaction's records call for a visit."""
        self._ends_input = False
        self._had_members = self._members.exist  # those of the shared clock have no entries

    def is_behind(self, until: int) -> bool:
        if self.is_waiting:
            return True
        wakes_until = FLUSH if until == FLUSH else self.context.timing.listened
        has_visits = self._visits.earliest <= self.capped or self.wakes.earliest <= wakes_until
        return has_visits or super().is_behind(until)

    def _passed(self, entry: Entry) -> int:
        """Returns the time that a key has passed, at this operator's input."""
        return entry[HIGHEST] - self.lag if self.clocks.is_on else END_OF_TIME

    def _settled(self, entry: Entry) -> int:
        """Returns the time that a key has passed in all merged inputs, at this operator's input."""
        return self.clocks.settled(entry) - self.lag if self.clocks.is_on else END_OF_TIME

    def _capped_at(self, events: Events, index: int) -> int:
        """Returns the capped clock at the arrival of an event."""
        shared = max(self.watermark, events.watermarks[index]) if events.watermarks else self.watermark
        return max(self.capped, min(shared, events.origins[index].append_time)) if self.clocks.is_on else shared

    def _is_early(self, closes: int) -> bool:
        """Returns whether the end of the input or of an upload has closed a window, instead of the watermark."""
        return self._ends_input or closes > self.watermark

    def _split(self, events: Events) -> tuple[Events, Events]:
        """Takes a result for final if its window is gone already, unless earlier members are to be added first."""
        require_keys(events)
        gone_until = self.clocks.capped - self.lag - self.lateness
        final: list[int] = []
        named: list[int] = []
        rows = zip(events.times, events.origins, self.clocks.load(events.keys), strict=True)
        for index, (time, origin, entry) in enumerate(rows):
            slot = entry[self.slot]
            if origin.result and (slot[MEMBERS] or time >= gone_until or time >= self._settled(entry)):
                slot[MEMBERS] = True
                self.to_visit[events.keys[index]] = None
                named.append(index)
            else:
                final.append(index)
        return (events.take(final), events.take(named)) if named else (events, Events())

    def withdraw(self, events: Events, side: int) -> None:
        super().withdraw(events, side)
        for key, time, origin in zip(events.keys, events.times, events.origins, strict=True):
            self._members.discard(key, time, origin.result, self._expiry_of(time))

    def on_settled(self, key: bytes, entry: Entry) -> None:
        """Plans a visit if a key has members, which its settled time may have made final."""
        if entry[self.slot][MEMBERS]:
            self.store.put(self._visits.key(NO_TIME, key), True)

    def _visit_due(self, until: int, limit: int) -> int:
        """Visits the keys of this transaction, and up to `limit` others. Returns the number of the others."""
        self._ends_input = until == FLUSH
        keys, self.to_visit = self.to_visit, {}
        if self.is_waiting or not limit:
            visits = [self._visits.key(NO_TIME, key) for key in keys]
            self.store.load(visits)  # a visit that is planned already must not count as new state
            self.store.values.update(dict.fromkeys(visits, True))
            return 0
        done = 0
        for index, time in (
            (self._visits, self.capped),
            (self.wakes, FLUSH if self._ends_input else self.context.timing.listened),
        ):
            due = index.take_due(time, limit - done)
            self.store.values.update(dict.fromkeys(due))
            keys.update(dict.fromkeys([index.split(stored)[1] for stored in due]))
            done += len(due)
        if keys:
            self._visit(list(zip(keys, self.clocks.load(keys), strict=True)))
        return done

    def _visit(self, keys: list[tuple[bytes, Entry]]) -> None:
        for key, entry in keys:
            entry[self.slot][NEXT] = END_OF_TIME
            if entry[self.slot][MEMBERS]:
                self._add_final(key, entry)

    def _add_final(self, key: bytes, entry: Entry) -> None:
        """Adds the members of a key that are final to the accumulators, and plans the visit for the next member."""
        settled = self._settled(entry)
        following = self._add_members(key, min(settled, self.capped - self.lateness))
        entry[self.slot][MEMBERS] = following < END_OF_TIME
        if following >= self._passed(entry):
            entry[self.slot][NEXT] = min(END_OF_TIME, following + 1 + self.lag)
        elif following < settled:  # else the end of a lingering window calls for the visit
            self.store.put(self._visits.key(following + 1 + self.lateness, key), True)

    def _add_members(self, key: bytes, end: int) -> int:
        """Moves a key's members before a time into the accumulators. Returns the time of its next member."""
        rows, following = self._members.take_before(key, end, self._expiry_of)
        for time, members in rows:
            origin = Origin("aggregate", -1, -1, time, key, number=-1)
            targets = self._accumulators_for(key, time)
            if self.context.admit(origin, None):
                try:
                    for kept in targets:
                        self._members.add_to(kept, members)
                except Exception as error:
                    raise EventsFailed({origin: error}) from error
                self._touch(targets)
        return following

    def _expiry_of(self, time: int) -> int:
        """Returns the time with which a member was stored."""
        raise NotImplementedError

    def _accumulators_for(self, key: bytes, time: int) -> list[Accumulators]:
        """Returns the accumulators to which a member belongs."""
        raise NotImplementedError

    def forget(self, keys: list[tuple[bytes, Entry]]) -> None:
        for key, entry in keys:
            if entry[self.slot][MEMBERS]:
                self._add_members(key, END_OF_TIME)
        self._settle()


class KeyRunningAggregation(KeyAggregation, RunningAggregation):
    """An aggregate without a window, behind windows with key clocks."""

    @property
    def _takes_corrections(self) -> bool:
        return True

    @property
    def _has_expired_state(self) -> bool:
        return False  # the watermark alone makes no member final

    def new_slot(self) -> Any:
        return [END_OF_TIME, self._had_members]

    def busy_until(self, keys: list[tuple[bytes, Entry]]) -> list[int]:
        return [NO_TIME] * len(keys)

    def advance(self, until: int, limit: int) -> int:
        done = self._visit_due(until, limit)
        return done + super().advance(until, limit - done)

    def _add_final_members(self, _limit: int) -> int:
        return 0  # visits do that

    def _expiry_of(self, time: int) -> int:
        return time + 1

    def _accumulators_for(self, key: bytes, _time: int) -> list[Accumulators]:
        kept = self.store.get(self.prefix + b"k" + key)
        return [] if kept is None else [kept]


class KeyWindowAggregation(KeyAggregation, TimeWindowAggregation):
    """Tumbling, hopping and calendar windows with a clock for each key."""

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        if self.follows_window:
            self._gets_corrections = True
            self._fills_panes = False
            self._why_late = FORGOTTEN if self.clocks.is_on else None
        super().open(context, prefix, emit)
        self._lingering = TimeIndex(self.store, prefix + b"Cl")
        self._plain_step = min(STEP_MAX, max(STEP_MIN, self.interval // 2))
        """A record that is at most so far ahead of its key's clock is never a jump."""
        self._newest: dict[bytes, int] = {}
        """The highest time of each key in this transaction, which its entry does not have yet."""
        self._newest_time = NO_TIME
        self._noted = 0
        """How many of the events in `_route` are in `_newest`."""
        self._far_behind: dict[bytes, int] = {}
        """The clocks of the keys for which an event in `_route` may be a jump."""
        self._closing: list[tuple[Window, Entry]] = []
        """From `_to_emit` to `_close`: the closing windows that concern the entries of their keys."""
        first = NO_TIME, NO_TIME, prefix + b"x"
        self._forgotten: int
        self._flushed: int
        self._sweep_from: bytes | None
        self._forgotten, self._flushed, self._sweep_from = self.store.get(prefix + b"Cf") or first
        # `_gone_until` has the windows that went under other settings. It counts only as far as a key has passed them.
        former_lag = self.store.get(prefix + b"Co")
        if former_lag != self.lag and self.watermark > NO_TIME:
            self._gone_until = max(self._gone_until, self.watermark - self.lateness)
            self.store.put(prefix + b"h", [self.lateness, self._gone_until])
        if former_lag is None:  # the shared clock has deleted the windows of all keys
            self._forgotten = self._gone_until
        self.store.put(prefix + b"Co", self.lag)
        self._sweep_at = NO_TIME if self._sweep_from else END_OF_TIME
        """No window from `_sweep_from` on closes before this time."""

    def new_slot(self) -> Any:
        return [END_OF_TIME, self._had_members, self._forgotten, NO_TIME, []]

    # Records ---

    @property
    def _closed_until(self) -> int:
        return max(self.watermark, self._flushed)

    def _watermarks(self, events: Events) -> list[int]:
        marks = super()._watermarks(events)
        return marks if self._flushed <= self.watermark else [max(mark, self._flushed) for mark in marks]

    def _route(self, events: Events) -> tuple[list[bytes], list[int], list[int], list[tuple[int, Pane]]]:
        if self.follows_window:
            return super()._route(events)
        times = sorted(events.times)
        if self.clocks.is_on and not is_unset(times[-1], events.origins[-1].append_time):
            self.clocks.uploads.watch(events, times[0], times[-1], self.clocks.capped)
        self._noted = 0
        self._far_behind = self._clocks_before(events.keys, times[-1] - self._plain_step)
        routed = super()._route(events)
        may_jump = bool(self._far_behind) or times[-1] - times[0] > self._plain_step
        if events.watermarks is None and self._newest_time <= times[0] and times == events.times and not may_jump:
            self._newest.update(zip(events.keys, times, strict=True))
            self._newest_time = times[-1]
        else:
            self._note(events, len(events))
        return routed

    def _clocks_before(self, keys: list[bytes], time: int) -> dict[bytes, int]:
        """Returns the clocks of those keys that have a clock before a time."""
        newest, bulk = self._newest, self.clocks.bulk.times
        if min(map((bulk or newest).get, keys, repeat(NO_TIME))) >= time:
            return {}
        doubtful = [key for key in dict.fromkeys(keys) if newest.get(key, NO_TIME) < time > bulk.get(key, NO_TIME)]
        clocks = self.clocks.highest(doubtful)
        clocks.update({key: max(newest[key], clocks.get(key, NO_TIME)) for key in newest.keys() & doubtful})
        return {key: clock for key, clock in clocks.items() if clock < time}

    def _clock_after_jump(self, key: bytes, time: int, arrival: int) -> int:
        """Returns a key's clock after a record that may be a jump, and remembers a jump."""
        entry = self.clocks.entry(key)
        slot = entry[self.slot]
        clock: int = max(entry[HIGHEST], self._newest.get(key, NO_TIME))
        for origin, target in slot[JUMP:]:
            if origin == clock and target < time:
                clock = target
        is_jump = _is_jump(clock, time, arrival, self._plain_step)
        slot[JUMP:] = [[clock, time]] if is_jump else []
        return clock if is_jump else time

    def _note(self, events: Events, end: int) -> None:
        """Moves the clocks of keys by the events before an index."""
        newest = self._newest
        first, self._noted = self._noted, end
        times = events.times[first:end]
        marks = events.watermarks[first:end] if events.watermarks else repeat(NO_TIME)
        plain_step = self._plain_step
        rows = zip(events.keys[first:end], times, marks, events.origins[first:end], strict=False)
        for key, time, mark, origin in rows:
            clock = newest.get(key, NO_TIME)
            if time > clock and mark != END_OF_TIME:
                if clock == NO_TIME:
                    clock = self._far_behind.get(key, time)
                may_jump = time - clock > plain_step and _is_jump(clock, time, origin.append_time, plain_step)
                newest[key] = self._clock_after_jump(key, time, origin.append_time) if may_jump else time
        self._newest_time = max([self._newest_time, *times])

    def _remaining(self, events: Events, index: int, pane: Pane, watermark: int) -> list[tuple[int, bytes]]:
        if watermark == END_OF_TIME:
            return []
        key = events.keys[index]
        entry = self.clocks.entry(key)
        slot = entry[self.slot]
        capped = self._capped_at(events, index)
        gone = slot[GONE]
        # Behind another window, the clocks may be ahead of the results that are on their way here.
        if not (self.follows_window or self.clocks.is_on):
            gone = max(gone, self._gone_until, capped - self.lateness)
        elif not self.follows_window:
            if is_unset(events.times[index], capped):
                return []
            self._note(events, index + 1)
            highest = self.clocks.settled(entry) if self.clocks.merge_wait else max(entry[HIGHEST], self._newest[key])
            by_clocks = max(min(capped - self.lateness, highest - self.lag), min(self._gone_until, highest))
            if pane.ends[0] + self.grace <= max(gone, by_clocks):
                self._why_late = PASSED if pane.ends[0] + self.grace <= by_clocks else FORGOTTEN
            gone = max(gone, by_clocks)
        windows = self._closing_after(gone, key, pane)
        for closes, _ in windows:
            if slot[REOPENED] < closes <= capped - self.lateness:
                slot[REOPENED] = closes
        return windows

    # Time ---

    @property
    def passed_by_all(self) -> int:
        """The time that all keys of this transaction have reached."""
        return min(self._newest.values(), default=END_OF_TIME)

    def advance(self, until: int, limit: int) -> int:
        self._move_clocks()
        done = self._end_lingering(limit)
        done += self._visit_due(until, limit - done)
        done += super().advance(NO_TIME if self.is_waiting else until, limit - done)
        self._save()
        return done

    def _take_due(self, until: int, limit: int) -> list[bytes]:
        due = super()._take_due(until, limit)
        uploads = self.clocks.uploads
        if uploads.ended and self.clocks.is_on and not (self._changes or self._ends_input):
            room = 0 if self.is_waiting else limit - len(due)
            due += uploads.closing_early(self.index, self.watermark, self.lag, room)
        return due

    def _save(self) -> None:
        self.store.put(self.prefix + b"Cf", [self._forgotten, self._flushed, self._sweep_from])

    @property
    def _owns_bulk(self) -> bool:
        """Whether no other window moves the chain's clocks. Its open windows then tell which `bulk_times` can go."""
        return all(operator.follows_window != (operator is self) for operator in self.clocks.operators)

    def _move_clocks(self) -> None:
        newest, self._newest = self._newest, {}
        self._newest_time = NO_TIME
        bulk = self.clocks.bulk
        # A lingering window needs its key's entry anyway.
        if bulk.pays_for(len(newest)) and self._owns_bulk and not self.clocks.merge_wait:
            are_plain = bulk.plain.issuperset(newest)
            if not are_plain:
                unknown = self.clocks.peek(newest.keys() - bulk.plain)
                bulk.admit(sorted(key for key, entry in unknown.items() if not (entry and _awaits_visit(entry))))
            newest = bulk.update(newest, are_plain=are_plain)
        entries = self.clocks.load(newest)
        self.clocks.hear(entries)
        if self.clocks.merge_wait:
            for entry in entries:
                self.clocks.settle(entry, NO_TIME)  # so that the settled time stays behind
        for entry, time in zip(entries, newest.values(), strict=True):
            if time > entry[HIGHEST]:
                entry[HIGHEST] = time
        for operator in self.clocks.operators:
            assert isinstance(operator, KeyAggregation)
            slot = operator.slot
            rows = zip(newest, entries, strict=True)
            operator.to_visit.update({key: None for key, entry in rows if entry[slot][NEXT] <= entry[HIGHEST]})

    def _visit(self, keys: list[tuple[bytes, Entry]]) -> None:
        super()._visit(keys)
        released = []
        for key, entry in keys:
            slot = entry[self.slot]
            passed = self._passed(entry)
            for window in slot[KEPT]:
                closes, start, is_held = window
                if is_held and self._holds(key, entry, closes):
                    break  # the later windows wait for its next visit
                if is_held:
                    window[2] = False
                    stored = self.index.key(closes, time_bytes(start) + key)
                    self.store.put(stored, self.store.get(stored) or [])
                elif closes <= passed:
                    released.append((key, entry, closes, start))
            del slot[KEPT][: bisect_left(slot[KEPT], [passed + 1])]
            if slot[KEPT]:
                slot[NEXT] = min(slot[NEXT], slot[KEPT][0][0] + self.lag)
        gone_until = self.capped - self.lateness
        for key, _, closes, start in released:
            if closes > gone_until:
                self._sweep_later(closes, self._closed_key(closes, time_bytes(start) + key))
        self._retire([window for window in released if window[2] <= gone_until])

    def _holds(self, key: bytes, entry: Entry, closes: int) -> bool:
        """Returns whether the result of a closed window has to wait, and if so plans the next visit."""
        if closes <= self._passed(entry) or self._is_early(closes):
            return False
        if closes > self.capped:
            self.store.put(self._visits.key(closes, key), True)
            wake = self.context.timing.listened + closes - self.capped + self.context.timing.idle
        else:
            wake = entry[HEARD] + self.context.timing.idle
            if closes > entry[self.slot][REOPENED] or wake <= self.context.timing.listened:
                return False
        self.store.put(self.wakes.key(wake, key), True)
        return True

    def _to_emit(self, windows: list[Window]) -> list[Window]:
        held = set()
        closing = self._needing_entries(windows)
        self._closing = list(zip(closing, self.clocks.load(window[0] for window in closing), strict=True))
        for window, entry in self._closing:
            key, start, end, kept = window
            closes = end + self.grace
            if closes > self._passed(entry):
                is_held = not (self._changes or isinstance(kept, Exception)) and self._holds(key, entry, closes)
                self._keep(entry, closes, start)[2] = is_held
                if is_held:
                    held.add(id(window))
        return [window for window in windows if id(window) not in held] if held else windows

    def _needing_entries(self, windows: list[Window]) -> list[Window]:
        """Returns the closing windows without those that `bulk_times` shows to be gone."""
        plain, times = self.clocks.bulk.plain, self.clocks.bulk.times
        if not plain or self._set_slots or self._remembers_results:
            return windows
        gone_until = self.capped - self.grace
        wait = self.grace + self.lag
        return [one for one in windows if one[0] not in plain or one[2] > gone_until or one[2] + wait > times[one[0]]]

    def _keep(self, entry: Entry, closes: int, start: int) -> list[Any]:
        """Lists a closed window that its key has not passed. Returns the window's item of `KEPT`."""
        slot = entry[self.slot]
        kept: list[list[Any]] = slot[KEPT]
        at = bisect_left(kept, [closes, start])
        if at == len(kept) or kept[at][:2] != [closes, start]:
            kept.insert(at, [closes, start, False])
            slot[NEXT] = min(slot[NEXT], closes + self.lag)
        return kept[at]

    @property
    def _may_correct(self) -> bool:
        return self.clocks.operators[-1] is not self or self.lateness > 0

    @property
    def _remembers_results(self) -> bool:
        return self._may_correct or self.follows_window

    def _close(self, windows: list[Window]) -> None:
        if not windows:
            return
        if self._is_early(latest := windows[-1][2] + self.grace):
            self._flushed = max(self._flushed, latest)
        self._delete_panes(windows)
        gone_until = self.capped - self.lateness
        merge_wait = self.clocks.merge_wait
        changes: dict[bytes, Any] = {}
        for (key, start, end, kept), entry in self._closing:
            closes = end + self.grace
            is_passed = closes <= self._passed(entry)
            is_over = is_passed and closes <= gone_until
            if isinstance(kept, Exception) or (is_over and not (merge_wait and closes > self._settled(entry))):
                entry[self.slot][GONE] = max(entry[self.slot][GONE], min(closes, gone_until))
                if kept and self._set_slots and not isinstance(kept, Exception):
                    self._forget(kept)
                stored = self._closed_key(closes, time_bytes(start) + key)
                if stored in self.store.values:  # if the window has closed before, its result has loaded it
                    changes[stored] = None
                continue
            stored = self.expiry.key(closes, time_bytes(start) + key)
            changes[stored] = kept
            if is_over:
                self._linger(key, closes, start)
            elif is_passed:
                self._sweep_later(closes, stored)
        self.store.load(changes)
        self.store.values.update(changes)
        self._closing = []
        if self._owns_bulk:
            self.clocks.bulk.drop_before(self._earliest_open_start())

    def _earliest_open_start(self) -> int:
        """Returns a time before which no open window starts."""
        if self.index.earliest >= END_OF_TIME:
            return END_OF_TIME
        return self._windows.pane(self.index.earliest - self.grace - 1).starts[0]

    # Windows that are gone ---

    def _sweep_later(self, closes: int, stored: bytes) -> None:
        """Has a window that its key has passed deleted once the capped clock allows it."""
        self._sweep_at = min(self._sweep_at, closes)
        self._sweep_from = min(self._sweep_from or stored, stored)

    @property
    def _has_expired_state(self) -> bool:
        return self._sweep_from is not None and self._sweep_at <= max(NO_TIME, self.capped - self.lateness)

    def _clean_up(self, limit: int) -> int:
        if self.is_waiting or not self._has_expired_state:
            return 0
        assert self._sweep_from is not None
        at = len(self.prefix) + 1
        border = self._closed_key(max(NO_TIME, self.capped - self.lateness) + 1, b"")
        found = self.store.scan(self._sweep_from, border, limit + 1) if self._sweep_from < border else []
        following = found[limit:] or self.store.scan(max(border, self._sweep_from), self.prefix + b"y", 1)
        self._sweep_from = following[0] if following else None
        self._sweep_at = time_at(following[0], at) if following else END_OF_TIME
        due = [(stored[at + 16 :], time_at(stored, at), time_at(stored, at + 8)) for stored in found[:limit]]
        gone = []
        for (key, closes, start), entry in zip(due, self.clocks.load(key for key, _, _ in due), strict=True):
            is_listed = any(held for *window, held in entry[self.slot][KEPT] if window == [closes, start])
            if closes > self._passed(entry) or is_listed:
                self._keep(entry, closes, start)
            else:
                gone.append((key, entry, closes, start))
        self._retire(gone)
        return len(due)

    def _retire(self, windows: list[tuple[bytes, Entry, int, int]]) -> None:
        """Deletes passed windows, given by key, entry, closing time and start, or lets them linger."""
        gone = []
        merge_wait = self.clocks.merge_wait
        for key, entry, closes, start in windows:
            if merge_wait and closes > self._settled(entry):
                self._linger(key, closes, start)
            else:
                gone.append((key, entry[self.slot], closes, start))
        self._delete(gone)

    def _linger(self, key: bytes, closes: int, start: int) -> None:
        """Has a closed window deleted once the key's records in other inputs have had their time to arrive."""
        until = self.context.timing.latest_present + self.clocks.merge_wait
        self.store.put(self._lingering.key(until, time_bytes(closes) + time_bytes(start) + key), True)

    @property
    def _lingered_until(self) -> int:
        """The time up to which windows have lingered for long enough. With the shared clock, all windows have."""
        return min(FLUSH, self.context.timing.read_until) if self.clocks.is_on else FLUSH

    def is_behind(self, until: int) -> bool:
        return super().is_behind(until) or self._lingering.earliest <= self._lingered_until

    def _end_lingering(self, limit: int) -> int:
        """Deletes up to `limit` windows that have lingered, and moves their keys' settled times. Returns how many."""
        if self.is_waiting or self._lingering.earliest > self._lingered_until:
            return 0
        due = self._lingering.take_due(self._lingered_until, limit)
        self.store.values.update(dict.fromkeys(due))
        windows = [(rest[16:], time_at(rest, 0), time_at(rest, 8)) for _, rest in map(self._lingering.split, due)]
        entries = self.clocks.peek(key for key, _, _ in windows)  # a forgotten key must not get an entry again
        gone = []
        for key, closes, start in windows:
            entry = entries[key]
            if entry:
                self._settle_key(key, entry, closes + self.lag)
            gone.append((key, entry[self.slot] if entry else self.new_slot(), closes, start))
        self._delete(gone)
        return len(due)

    def _settle_key(self, key: bytes, entry: Entry, time: int) -> None:
        """Moves a key's settled time up to a time, and tells the chain's operators."""
        self.clocks.settle(entry, time)
        for operator in self.clocks.operators:
            assert isinstance(operator, KeyAggregation)
            operator.on_settled(key, entry)

    def _delete(self, windows: Iterable[tuple[bytes, list[Any], int, int]]) -> None:
        """Deletes closed windows, given by key, slot, closing time and start. `_close` deletes those that are due."""
        closed = []
        for key, slot, closes, start in windows:
            rest = time_bytes(closes) + time_bytes(start) + key
            if self.index.earliest > closes or self.store.get(self.prefix + b"t" + rest) is None:
                closed.append(self.prefix + b"x" + rest)
                slot[GONE] = max(slot[GONE], closes)
        self.store.load(closed)
        if self._set_slots:
            for kept in filter(None, map(self.store.values.get, closed)):
                self._forget(kept)
        self.store.values.update(dict.fromkeys(closed))

    def busy_until(self, keys: list[tuple[bytes, Entry]]) -> list[int]:
        while_held = self.clocks.capped + self.context.timing.idle
        return [
            while_held if any(map(_is_held, entry[self.slot][KEPT])) else closes + self.lateness + self.lag
            for (_, entry), closes in zip(keys, self._last_closings(keys), strict=True)
        ]

    def _last_closings(self, keys: list[tuple[bytes, Entry]]) -> list[int]:
        """Returns for each key a time by which all its windows close."""
        times = highest = [_latest_time(entry) for _, entry in keys]
        for operator in self.clocks.operators[: self.clocks.operators.index(self) + 1]:
            if isinstance(operator, KeyWindowAggregation):  # a result counts at the end of its window
                times = operator._last_moments(times if operator.follows_window else highest)
        closings = []
        for (_, entry), time in zip(keys, times, strict=True):
            slot = entry[self.slot]
            last = max(slot[GONE], slot[KEPT][-1][0]) if slot[KEPT] else slot[GONE]
            closings.append(last if time == NO_TIME else max(last, time + 1 + self.grace))
        return closings

    def _last_moments(self, times: list[int]) -> list[int]:
        """Returns for each time the last ms of its last window. `NO_TIME` stays as it is."""
        moments = []
        start = end = last = 0
        for time in times:
            if time != NO_TIME and not start <= time < end:
                start, end, _, ends = self._windows.pane(time)
                last = ends[-1] - 1
            moments.append(time if time == NO_TIME else last)
        return moments

    def forget(self, keys: list[tuple[bytes, Entry]]) -> None:
        super().forget(keys)
        self._forgotten = max([self._forgotten, *self._last_closings(keys)])
        slots = [(key, entry[self.slot]) for key, entry in keys]
        self._delete((key, slot, closes, start) for key, slot in slots for closes, start, _ in slot[KEPT])
        self._save()

    # Members ---

    def _expiry_of(self, time: int) -> int:
        return self._windows.pane(time).ends[-1] + self.grace

    def _accumulators_for(self, key: bytes, time: int) -> list[Accumulators]:
        store = self.store
        found = []
        for closes, rest in self._closing_after(NO_TIME, key, self._windows.pane(time)):
            stored = self.prefix + b"t" + time_bytes(closes) + rest
            closed = self._closed_key(closes, rest)
            if not store.get(stored) and self.expiry.earliest <= closes and store.get(closed) is not None:
                stored = closed
            if store.values[stored] is not None:
                store.values[stored] = store.values[stored] or self._aggregates.initial()
                found.append(store.values[stored])
        return found

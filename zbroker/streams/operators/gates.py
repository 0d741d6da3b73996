"""Decides whether a time window refuses a record as late, even though the window's state may still exist.

By default, a window takes any record for as long as its history has the window. A program may need a stricter rule, for
example because it sets `allowed_lateness`, or because later steps cannot take a corrected result back.
`task.window_rules` chooses the rule, and a *gate* applies it:

- `Gate` refuses only timestamps from a clock that was never set. Such a clock counts from 1970.
- `SharedGate` goes by the watermark, which all keys share. A device that is behind the others loses its records.
- `KeyGate` also asks whether the record's own key has passed the window. So a device that uploads old readings in order
  loses none.

A gate answers with a *limit* for each record. The windows that close at or before the limit refuse the record, and
later windows take it. So a record may be late for only some of the hopping windows that contain it.
"""

from __future__ import annotations

from itertools import repeat

from zbroker.shared.topics import DAY, HOUR, SECOND
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events
from zbroker.streams.operators.base import Context
from zbroker.streams.operators.key_clocks import UNSET_CLOCK_MAX, is_unset
from zbroker.streams.operators.key_rows import SHARED, KeyRows, counted_in, key_after


class Gate:
    """Refuses only the times of a clock that was never set.

    Attributes:
        why: the cause for which the gate refuses other records, if that is not the watermark.
    """

    why: str | None = None

    def limits(self, events: Events, earliest: int, watermark: int, _lag: int, /) -> list[int] | None:
        """Returns for each event the closing time up to which windows refuse it; None if no window does.

        `watermark` is the step's watermark before these events. `events.watermarks` has the highest time that each
        event's partition had reached with that event. Using both makes the answer independent of how the records were
        divided into batches. The last argument, the *lag*, is by how many ms earlier steps may delay this step's input,
        for example a join that waits for its grace. It is not a consumer's lag.

        Args:
            earliest: the earliest time of the events.
        """
        if earliest >= UNSET_CLOCK_MAX:
            return None
        rows = zip(events.times, events.watermarks or repeat(NO_TIME), strict=False)
        return [END_OF_TIME if is_unset(time, max(mark, watermark)) else NO_TIME for time, mark in rows]

    def clean_up(self, _limit: int, /) -> int:
        """Deletes up to so many rows that are not needed. Returns their number."""
        return 0


class SharedGate(Gate):
    """Refuses a record once the watermark has passed its window by `lateness`."""

    def __init__(self, lateness: int) -> None:
        self._lateness = lateness

    def limits(self, events: Events, earliest: int, watermark: int, _lag: int) -> list[int] | None:
        lateness = self._lateness
        if events.watermarks is None:
            return None if watermark - lateness <= earliest else [watermark - lateness] * len(events)
        return [(mark if watermark < mark < END_OF_TIME else watermark) - lateness for mark in events.watermarks]


STEP_MAX = HOUR
"""A timestamp that is more than this ahead of its key's clock is a jump, unless it confirms one; see `KeyGate`."""
STEP_MIN = 5 * 60 * SECOND
"""A timestamp that is at most this far ahead of its key's clock is never a jump.

Between this and `STEP_MAX`, it is a jump if it is ahead by more than half the time between two windows' starts, and is
not `ON_TIME`. The shorter the windows, the smaller is the error that closes one too early.
"""
ON_TIME = 10 * SECOND
"""A timestamp so close to its record's arrival is right, and makes a jump only beyond `STEP_MAX`."""
MERGE_WAIT_MAX = DAY
"""The longest time for which a key's records in one merged stream may be behind those in another stream."""
MERGE_WINDOWS_MAX = 100
"""Limits that time to so many windows. Each window within it has to be kept for each key, since it may be corrected."""

CLOCK, JUMP, SETTLED, NEXT_SETTLED, NEXT_ARRIVAL, LAST_ARRIVAL = range(6)
GATE_ROWS: KeyRows = {b"Gk": key_after(0, counted_in(b"Gn")), b"Gn": SHARED}


class KeyGate(Gate):
    """Refuses a record once its key's clock has passed its window, and the watermark has passed it by `lateness`.

    A key's clock is its highest timestamp, and never goes back. One wrong timestamp far ahead would therefore make all
    further records of the key late. So a long advance is only remembered as a *jump*, and moves the clock once a
    later record goes on from it. If the clock is at 10:00, a record of 15:00 is a jump. A next record of 15:01 moves
    the clock to 15:01, whereas one of 10:01 moves it to 10:01 and forgets the jump.

    A *merge* unites several streams in front of the window. Merged streams are in no common order, so a key may be far
    ahead in one of them. After a merge, the gate therefore goes by the *settled* clock: a time that the key's clock had
    reached `_merge_wait` earlier, by the broker's time. With windows of one minute, that wait is 100 minutes. If one
    stream takes a key's clock to 12:00 at noon, the gate refuses none of the other stream's records for that reason
    before 13:40.

    The store has a row for each key, under `Gk` and the key, where the `G` is the end of `prefix`. `Gn` counts these
    rows, and `clean_up` deletes some if there are more than `keys_kept`, the most that a task may remember. That is
    safe, since forgetting a clock only lets more records in. A row has these items, of which the last four exist only
    after a merge:

    - `CLOCK`: the key's clock.
    - `JUMP`: the time of a jump that is not yet confirmed, or `NO_TIME`.
    - `SETTLED`: the settled clock.
    - `NEXT_SETTLED` and `NEXT_ARRIVAL`: the clock that will be the next to settle, and the broker's time when it was
      read.
    - `LAST_ARRIVAL`: the broker's time at the key's last record.

    A record that is older than its key's clock gets the lower of two limits. Take windows of ten minutes, a `lateness`
    of five minutes, no merge and no lag. The watermark is 10:32, and the key's clock 10:14. The limit is then the lower
    of 10:27 and 10:14. So the window that closes at 10:10 refuses a record of 10:08, and the one that closes at 10:20
    takes a record of 10:12. A `SharedGate` would refuse both.

    Args:
        interval: the ms between the starts of two windows.
    """

    why = (
        "a later record of the same key came before it; check its producer's clock, raise grace=, or have windows "
        "corrected with allowed_lateness="
    )

    def __init__(self, context: Context, prefix: bytes, lateness: int, interval: int, *, is_merged: bool) -> None:
        self._store = context.store
        self._keys_kept = context.timing.keys_kept
        self._prefix = prefix
        self._next_to_forget = prefix + b"k"
        self._lateness = lateness
        self._plain_step = min(STEP_MAX, max(STEP_MIN, interval // 2))
        self._merge_wait = min(MERGE_WAIT_MAX, MERGE_WINDOWS_MAX * interval) if is_merged else 0

    def rows(self, keys: list[bytes]) -> dict[bytes, list[int]]:
        """Returns the rows of keys, and makes those that are missing."""
        store = self._store
        start = self._prefix + b"k"
        names = {key: start + key for key in dict.fromkeys(keys)}
        store.load(names.values())
        if new := [name for name in names.values() if store.values[name] is None]:
            store.values.update({name: [NO_TIME] * (6 if self._merge_wait else 2) for name in new})
            self._count(len(new))
        return {key: store.values[name] for key, name in names.items()}

    def _count(self, change: int) -> int:
        count: int = (self._store.get(self._prefix + b"n") or 0) + change
        self._store.put(self._prefix + b"n", count or None)
        return count

    def limits(self, events: Events, earliest: int, watermark: int, lag: int) -> list[int] | None:
        limits = super().limits(events, earliest, watermark, lag) or [NO_TIME] * len(events)
        rows = self.rows(events.keys)
        plain_step, merge_wait = self._plain_step, self._merge_wait
        for index, (row, time) in enumerate(zip(map(rows.__getitem__, events.keys), events.times, strict=True)):
            if limits[index] == END_OF_TIME or events.is_future(index):
                continue
            passed = self._settled(row, events.origins[index].append_time) if merge_wait else row[CLOCK]
            step = time - row[CLOCK]
            if step > plain_step and row[CLOCK] != NO_TIME:
                self._take_long_step(row, time, events.origins[index].append_time)
            elif step > 0:
                row[CLOCK] = time
                row[JUMP] = NO_TIME
            elif time < passed:
                shared = events.watermarks[index] if events.watermarks else NO_TIME
                capped = max(watermark, min(shared, events.origins[index].append_time))
                limits[index] = min(capped - self._lateness - merge_wait, passed - lag)
        return limits

    def _take_long_step(self, row: list[int], time: int, arrival: int) -> None:
        """Moves a key's clock for a record that may be a jump."""
        if row[CLOCK] < row[JUMP] < time:
            row[CLOCK] = row[JUMP]
        step_max = STEP_MAX if abs(time - arrival) <= ON_TIME else self._plain_step
        if time - row[CLOCK] > step_max:
            row[JUMP] = time
        else:
            row[CLOCK] = time
            row[JUMP] = NO_TIME

    def _settled(self, row: list[int], arrival: int) -> int:
        """Returns a time that a key's clock had reached at least `_merge_wait` before a record's arrival."""
        if arrival - row[NEXT_ARRIVAL] >= self._merge_wait:
            was_silent = arrival - row[LAST_ARRIVAL] >= self._merge_wait
            row[SETTLED] = row[CLOCK] if was_silent else row[NEXT_SETTLED]
            row[NEXT_SETTLED] = row[CLOCK]
            row[NEXT_ARRIVAL] = arrival
        row[LAST_ARRIVAL] = arrival
        return row[SETTLED]

    def clean_up(self, limit: int) -> int:
        surplus = min(limit, self._count(0) - self._keys_kept)
        if surplus <= 0:
            return 0
        names = self._store.committed_keys(self._next_to_forget, self._prefix + b"l", surplus)
        self._next_to_forget = names[-1] if len(names) == surplus else self._prefix + b"k"
        self._store.values.update(dict.fromkeys(names))
        self._count(-len(names))
        return len(names)

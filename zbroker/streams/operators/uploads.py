"""Detects that a device has finished uploading old records, so that its last windows can emit at once.

Suppose that at 14:00 a device uploads its readings up to 11:20, and no other device sends. The watermark then runs on
from 11:20 at the speed of real time. It would take 40 minutes to close the hour 11:00-12:00, although that hour is long
over. So once the key has been silent for `idle`, its windows that are over by the broker's time emit. None of this is
needed while records with current timestamps keep the watermark up to date.

A device with a slow clock, or a replay at its original speed, also has old timestamps and silences, and its windows
must stay open. The difference is that an upload catches up with the present. So a *burst*, a key's records without a
pause of `idle`, counts as an upload only once its timestamps have gained `GAIN_MIN` on the broker's time.

This module only tells windows when to emit. It moves no clock, and never makes a record late. So it can keep the bursts
in memory, which spares a backlog many writes. A restart forgets them, and at worst leaves a window to the watermark.
Only the times at which to look at a key again are stored.

==================== ==================================================================================================
key in the store     value
==================== ==================================================================================================
`Cu` listened, key   True: the key's upload has ended at this time, unless the key has gone on
==================== ==================================================================================================
"""

from __future__ import annotations

import msgspec

from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, Origin
from zbroker.streams.operators.base import Context
from zbroker.streams.operators.key_rows import KeyRows, key_after
from zbroker.streams.state_store import TimeIndex, time_bytes

MINUTE = 60_000
GAIN_MIN = 10 * MINUTE
"""A live device that sends its readings in batches gains less."""
STALL_MAX = 10 * MINUTE
"""For so long after an upload, a key's records may be the rest of that upload."""
UPLOAD_ROWS: KeyRows = {b"Cu": key_after(8)}
"""They have the prefix of the stage's last step with state."""


class Burst(msgspec.Struct, gc=False):
    """A key's records in one topic since their last pause of `idle`.

    Attributes:
        goal: the burst is an upload once a record's time minus its arrival reaches this. `END_OF_TIME` from then on.
        arrival: the broker's time at the last record.
        heard: `listened` at the last record.
        patience: the ms of silence that end the key's upload; 0 if it has none.
        upload_end: the broker's time at the end of the key's last upload before this burst.
    """

    goal: int
    arrival: int
    heard: int
    patience: int
    upload_end: int = NO_TIME


class Uploads:
    """The uploads of one stage.

    Attributes:
        ended: the keys whose windows emit in this transaction, if those are over by the broker's time.
        wakes: the keys to look at when `listened` reaches a time.
    """

    def __init__(self, context: Context, prefix: bytes) -> None:
        self.ended: list[bytes] = []
        self.wakes = TimeIndex(context.store, prefix + b"Cu")
        self._store = context.store
        self._timing = context.timing
        self._bursts: dict[str, dict[bytes, Burst]] = {}
        """By topic and key. A key's topics may have different delays, and the difference is no gain."""
        self._moment: tuple[str, int, int, int] | None = None
        """What the last events had in common: topic, `listened`, tick of arrival and minute of event time."""
        self._seen: set[bytes] = set()
        """The keys that have been followed in `_moment`."""

    def watch(self, events: Events, earliest: int, latest: int, capped: int) -> None:
        """Looks for uploads in events of one input, whose times range from `earliest` to `latest`."""
        timing = self._timing
        last = events.origins[-1]
        if not timing.listens or self._is_current(capped, last.append_time):
            self._bursts.clear()
            return
        if abs(last.append_time - events.times[-1]) <= timing.idle:  # this record makes the watermark current
            return
        moment = self._moment_of(events.origins[0], earliest)
        if moment != self._moment_of(last, latest):
            self._follow(events)
            return
        if moment != self._moment or len(self._seen) > timing.keys_kept:
            self._moment = moment
            self._seen.clear()
        if not self._seen.issuperset(events.keys):  # following each record would slow a dense backlog by a tenth
            self._seen.update(events.keys)
            self._follow(events)

    def _moment_of(self, origin: Origin, time: int) -> tuple[str, int, int, int]:
        return origin.topic, self._timing.listened, origin.append_time // self._timing.tick, time // MINUTE

    def _follow(self, events: Events) -> None:
        """Adds events to the bursts of their keys, and plans a wake for each upload."""
        timing = self._timing
        bursts = self._bursts.setdefault(events.origins[0].topic, {})
        if len(bursts) > timing.keys_kept:
            bursts.clear()
        idle, listened = timing.idle, timing.listened
        for key, time, origin in zip(events.keys, events.times, events.origins, strict=True):
            arrival = origin.append_time
            burst = bursts.get(key)
            if burst is None:  # it has a patience, since a wake may be left from before a restart
                bursts[key] = Burst(time - arrival + GAIN_MIN, arrival, listened, idle)
                continue
            burst.heard = listened
            if arrival - burst.arrival >= idle:
                self._begin_again(key, burst, time, arrival)
            elif time - arrival >= burst.goal:
                burst.goal = END_OF_TIME
                burst.patience = idle
                self._wake_after(key, idle)
            burst.arrival = arrival

    def _is_current(self, capped: int, present: int) -> bool:
        """Returns whether the capped clock closes windows about as soon as the broker's time would."""
        return capped >= present - self._timing.idle

    def _begin_again(self, key: bytes, burst: Burst, time: int, arrival: int) -> None:
        """Begins a key's next burst after a pause."""
        if burst.goal == END_OF_TIME:
            burst.upload_end = burst.arrival
        burst.goal = time - arrival + GAIN_MIN
        if arrival - burst.upload_end > STALL_MAX:
            burst.patience = 0
            return
        # The rest of a stalled upload falls silent for good. A device that goes on live seldom pauses twice as long.
        burst.patience = max(burst.patience, 2 * (arrival - burst.arrival))
        self._wake_after(key, burst.patience)

    def _wake_after(self, key: bytes, wait: int) -> None:
        """Plans to look at a key when `listened` has moved on by so many ms."""
        self._store.put(self.wakes.key(self._timing.listened + wait, key), True)

    @property
    def is_behind(self) -> bool:
        """Whether `find_ended` has work."""
        return self.wakes.earliest <= self._timing.listened

    def find_ended(self, capped: int, limit: int) -> int:
        """Sets `ended` from up to `limit` wakes that are due. Returns the number of these wakes."""
        self.ended = []
        if not (limit and self.is_behind):
            return 0
        due = self.wakes.take_due(self._timing.listened, limit)
        self._store.values.update(dict.fromkeys(due))
        if self._is_current(capped, self._timing.read_until):
            return len(due)
        for key in dict.fromkeys(self.wakes.split(stored)[1] for stored in due):
            wait = self._silence_left(key)
            if wait == 0:
                self.ended.append(key)
            elif wait is not None:
                self._wake_after(key, wait)
        return len(due)

    def _silence_left(self, key: bytes) -> int | None:
        """Returns the ms of silence until a key's upload has ended, or None if the key has gone on live."""
        bursts = [by_key[key] for by_key in self._bursts.values() if key in by_key]
        ends = [burst.heard + burst.patience for burst in bursts if burst.patience]
        if bursts and not ends:
            return None
        return max(0, max(ends, default=0) - self._timing.listened)

    def closing_early(self, index: TimeIndex, watermark: int, lag: int, reach: int, limit: int) -> list[bytes]:
        """Returns up to `limit` open windows of `ended` that are over, and plans a wake for those that remain.

        Args:
            index: an operator's windows, by closing time, start and key.
            watermark: the operator's watermark, which closes the windows up to that time.
            lag: the operator's `lag`.
            reach: the most ms from a record's time to the closing of its windows.
        """
        present = self._timing.read_until - lag
        keys = self.ended
        found: list[bytes] = []
        # There may be very many windows beyond `future`, and none of them is from an upload.
        until = self._timing.read_until + self._timing.future + reach
        for window in index.heads_between(watermark, until, len(time_bytes(0))):
            self._store.load(window + key for key in keys)
            owners = [key for key in keys if self._store.values[window + key] is not None]
            wait = max(0, index.split(window)[0] - present)
            room = 0 if wait else limit - len(found)
            found += [window + key for key in owners[:room]]
            for key in owners[room:]:
                self._wake_after(key, wait)
            waiting = set(owners[room:])
            keys = [key for key in keys if key not in waiting]
        return found

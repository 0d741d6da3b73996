"""Lets a time window emit earlier or later than the watermark says, depending on how far its own key has got.

The watermark is shared by all keys, and fits badly for a device whose clock is fast or slow, or that uploads old
readings. This module changes only when a result is written. It never changes a window's final result, because a record
that comes after the result opens the window again.

`Pace` finds the windows that can emit early. If a device's clock is ten minutes fast, its windows would otherwise be
written ten minutes after it has finished them.

`WaitingWindows` holds windows back. If a device's clock is an hour behind those of the other devices, each of its
windows is due as soon as it opens, and each reading would write another version of the result.

================================================ =========================================================
a window                                         emits
================================================ =========================================================
usually                                          when the capped clock reaches its closing time
that its key and the uncapped watermark passed   at once, since the key's clock is fast
that is over, when its key's upload has ended    at once (`uploads`)
that a key behind the watermark is filling       when the key leaves the window, or stands still for `idle`
================================================ =========================================================

Around `.key()`, the last stage cannot tell how far a device has got, so only the first row applies there.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import NamedTuple

from zbroker.streams.events import END_OF_TIME, NO_TIME, Events
from zbroker.streams.operators.base import Context
from zbroker.streams.operators.key_clocks import is_unset
from zbroker.streams.operators.uploads import Uploads
from zbroker.streams.state_store import TimeIndex, time_at

KEY_AT = 16
"""A window's name is its closing time, its start and its key."""


class Pace:
    """What the windows of a stage know of their keys in one transaction.

    Attributes:
        watermark, capped: the clocks of the task's inputs.
    """

    def __init__(self, context: Context, capped: int) -> None:
        self.uploads = Uploads(context, b"s0/")
        self.watermark = NO_TIME
        self.capped = capped
        self._store = context.store
        self._unread: list[tuple[list[bytes], list[int]]] = []
        self._last_times: dict[bytes, int] = {}

    def watch(self, events: Events, earliest: int, latest: int) -> None:
        """Takes the records of a window that follows no other window. Their times range from `earliest` to `latest`."""
        self._unread.append((events.keys, events.times))
        if not is_unset(latest, events.origins[-1].append_time):
            self.uploads.watch(events, earliest, latest, self.capped)

    def last_times(self) -> dict[bytes, int]:
        """Returns the time of each key's last record in this transaction."""
        for keys, times in self._unread:
            self._last_times.update(zip(keys, times, strict=True))
        self._unread.clear()
        return self._last_times

    def advance(self, watermark: int, capped: int, limit: int) -> int:
        """Sets the clocks, and looks at up to `limit` keys for the ends of uploads. Returns at how many."""
        self.watermark = watermark
        self.capped = capped
        return self.uploads.find_ended(capped, limit)

    def end_transaction(self) -> None:
        """Forgets the transaction's records."""
        self._unread.clear()
        self._last_times.clear()

    def closing_early(self, index: TimeIndex, reached: int, lag: int, reach: int, limit: int) -> list[bytes]:
        """Returns up to `limit` keys of an index, in order, whose windows emit although they close after `reached`."""
        found = self.uploads.closing_early(index, reached, lag, reach, limit) if self.uploads.ended else []
        if index.earliest <= self.watermark - lag and len(found) < limit:
            found += self._passed_by_keys(index, reached, lag)[: limit - len(found)]
        return sorted(set(found))

    def _passed_by_keys(self, index: TimeIndex, reached: int, lag: int) -> list[bytes]:
        """Returns the open windows that close after `reached`, and that their keys and the watermark have passed."""
        times = self.last_times().items()
        passed = {key: min(time, self.watermark) - lag for key, time in times if time - lag > reached}
        if not passed:
            return []
        candidates = []
        for window in index.heads_between(reached, max(passed.values()), 8):
            closes = index.split(window)[0]
            candidates += [window + key for key, time in passed.items() if time >= closes]
        self._store.load(candidates)
        return [stored for stored in candidates if self._store.values[stored] is not None]


class _Wait(NamedTuple):
    """A key's waiting windows. They wait until `listened` reaches `wake`, unless the key moves on from `time`."""

    time: int
    wake: int
    windows: dict[bytes, None]


class WaitingWindows:
    """The windows of one operator that are due, but that their keys are still filling.

    Such a window's row in the store moves from the index `t` to `w`, where the watermark does not close it. It moves
    back when the key's records have left the window, or when the key has stood still for `idle`. A window never has
    both rows. The ends of the waits are only in memory, so a restart begins them again.

    Args:
        patience: the ms by which a key's silence has to exceed `idle`.
    """

    def __init__(self, context: Context, prefix: bytes, patience: int) -> None:
        self._patience = patience
        self._store = context.store
        self._timing = context.timing
        self._prefix = prefix
        self._by_key: OrderedDict[bytes, _Wait] = OrderedDict()
        for stored in self._store.local.scan(prefix + b"w", prefix + b"x"):
            self._list(stored[len(prefix) + 1 :], NO_TIME)

    def __bool__(self) -> bool:
        return bool(self._by_key)

    def _list(self, window: bytes, time: int) -> None:
        wake = self._timing.listened + self._timing.idle + self._patience
        self._by_key.setdefault(window[KEY_AT:], _Wait(time, wake, {})).windows[window] = None

    @property
    def next_wake(self) -> int:
        """The earliest time of `listened` at which a window stops waiting."""
        if len(self._by_key) > self._timing.keys_kept:
            return NO_TIME
        return next(iter(self._by_key.values())).wake if self._by_key else END_OF_TIME

    def follow(self, index: TimeIndex, filled: Iterable[bytes], last_times: dict[bytes, int], lag: int) -> None:
        """Makes each due window wait if its key's last record is in it, and releases those that their keys have left.

        Args:
            filled: the windows that have got records in this transaction although they were due.
        """
        windows = dict.fromkeys(filled)
        for key in sorted(last_times.keys() & self._by_key.keys()):
            if last_times[key] != self._by_key[key].time:  # a clock that is stuck must not hold its row back
                windows.update(dict.fromkeys(self._release(index, key)))
        staying = [
            window
            for window in windows
            if time_at(window, 8) <= last_times.get(window[KEY_AT:], NO_TIME) < time_at(window, 0) + lag
        ]
        self._store.load(self._prefix + b"w" + window for window in staying)
        for window in staying:
            if self._move(self._prefix + b"t" + window, self._prefix + b"w" + window):
                self._list(window, last_times[window[KEY_AT:]])

    def wake(self, index: TimeIndex, listened: int, limit: int) -> list[bytes]:
        """Makes about `limit` windows of silent keys due. Returns their keys in the index."""
        windows: list[bytes] = []
        while len(windows) < limit and self.next_wake <= listened:
            windows += self._release(index, next(iter(self._by_key)))
        keys = [self._prefix + b"t" + window for window in windows]
        return [stored for stored in keys if self._store.get(stored) is not None]

    def _release(self, index: TimeIndex, key: bytes) -> list[bytes]:
        windows = list(self._by_key.pop(key).windows)
        for window in windows:
            self._move(self._prefix + b"w" + window, index.key(time_at(window, 0), window[8:]))
        return windows

    def resume(self, window: bytes) -> bool:
        """Moves a window back to `t` for a record, if it waits. Returns whether it did."""
        wait = self._by_key.get(window[KEY_AT:])
        is_listed = wait is not None and window in wait.windows
        return is_listed and self._move(self._prefix + b"w" + window, self._prefix + b"t" + window)

    def _move(self, source: bytes, target: bytes) -> bool:
        kept = self._store.get(source)
        if kept is not None:
            self._store.put(target, kept)
            self._store.put(source, None)
        return kept is not None

"""A clock for each key, so that one device's uploads and timestamps do not concern the others.

A *chain* is a function with a timer, or a time window with the windows and aggregates that take its results. The
operators of a chain share one entry for each key. They use five clocks:

=========== ===========================================================================================
clock       meaning
=========== ===========================================================================================
watermark   the event time that all keys share
capped      the watermark, but no later than the broker's time
highest     a key's highest timestamp. In windows, a jump counts only once it is confirmed
settled     the time up to which a key's records have come from all inputs. With one input, this is `highest`.
            Merged inputs are in no common order, so there it follows `highest` after `merge_wait`
listened    ms for which the task has found its inputs read to their ends. It measures a key's silence
=========== ===========================================================================================

======================== ==============================================================================================
key in the store         value
======================== ==============================================================================================
`Ck` key                 the key's entry: `highest`; `listened` and `processed` at its last record; a slot
                         for each operator; and behind a merge, a slot with `settled`. Without it, that is `highest`
`Cq` processed, key      True: the key's place in the queue for being forgotten. A key that was seen since is put back
`Cp` capped, key         True: the key cannot be forgotten before this time, and does not count meanwhile
`Cn`                     how many keys are in the queue
`Cb`                     `bulk_times`
`Cu`                     `uploads`
======================== ==============================================================================================
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Self

from zbroker.streams.events import END_OF_TIME, NO_TIME
from zbroker.streams.operators.base import Context, KeyedOperator, Operator
from zbroker.streams.operators.bulk_times import BulkTimes
from zbroker.streams.operators.uploads import Uploads
from zbroker.streams.state_store import TimeIndex
from zbroker.topics import DAY

KEYS_KEPT = 100_000
"""How many keys the tasks of a stage remember together, besides the keys that have a result to come."""
UNSET_CLOCK_MAX = 365 * DAY
"""A clock that was never set counts from 1970."""

Entry = list[Any]
HIGHEST, HEARD, SEEN, FIRST_SLOT = range(4)


def is_unset(time: int, capped: int) -> bool:
    """Returns whether a timestamp is from a clock that was never set."""
    return time < UNSET_CLOCK_MAX < capped - time


class KeyClocks:
    """The entries of one chain.

    Attributes:
        operators: the chain's operators, each behind the operators that feed it.
        is_on: False if the program has gone back to the shared clock. The operators then follow the watermark, and
            still give the results that they have held back.
        capped: the capped clock of the task's inputs.
        merge_wait: the ms of the broker's time by which a key's records in one input may arrive after its later
            records in another. 0 unless the chain has windows and merged inputs.
    """

    def __init__(self, context: Context, prefix: bytes, *, is_on: bool, merge_wait: int) -> None:
        self.operators: list[KeyClocked] = []
        self.is_on = is_on
        self.merge_wait = merge_wait
        self.capped = NO_TIME
        self._context = context
        self._store = context.store
        self._entries = prefix + b"Ck"
        self._count = prefix + b"Cn"
        self._queue = TimeIndex(self._store, prefix + b"Cq")
        self._parked = TimeIndex(self._store, prefix + b"Cp")
        self.bulk = BulkTimes(self._store, prefix + b"Cb")
        self.uploads = Uploads(context, prefix)
        self._store.put(self._count, self._queued)  # for `exist`

    @staticmethod
    def exist(context: Context, prefix: bytes) -> bool:
        """Returns whether a chain has run with key clocks."""
        return context.store.get(prefix + b"Cn") is not None

    def load(self, keys: Iterable[bytes]) -> list[Entry]:
        """Returns the entries of keys. A key that is new or was forgotten gets a new entry."""
        start = self._entries
        keys = list(keys)
        names = [start + key for key in keys]
        self._store.load(names)
        values = self._store.values
        entries = list(map(values.__getitem__, names))
        if not all(entries):
            self._begin(list(dict.fromkeys([key for key, entry in zip(keys, entries, strict=True) if not entry])))
            entries = list(map(values.__getitem__, names))
        if times := self.bulk.times:
            self.bulk.plain.difference_update(keys)
            for key, entry in zip(keys, entries, strict=True):
                if times.get(key, NO_TIME) > entry[HIGHEST]:
                    entry[HIGHEST] = times[key]
                    self.hear((entry,))
        return entries

    def hear(self, entries: Iterable[Entry]) -> None:
        """Notes that the keys of entries have had a record."""
        listened, processed = self._context.timing.listened, self._context.timing.processed
        for entry in entries:
            entry[HEARD] = listened
            entry[SEEN] = processed

    def entry(self, key: bytes) -> Entry:
        """Returns the entry of one key, as `load` does."""
        entry: Entry | None = self._store.values.get(self._entries + key)
        if entry and key not in self.bulk.plain and self.bulk.times.get(key, NO_TIME) <= entry[HIGHEST]:
            return entry
        return self.load((key,))[0]

    def peek(self, keys: Iterable[bytes]) -> dict[bytes, Entry | None]:
        """Returns the stored entries of keys, for reading. None: no entry."""
        values = self._store.values
        names = {key: self._entries + key for key in keys}
        self._store.load(names.values())
        return {key: values[name] for key, name in names.items()}

    def highest(self, keys: Iterable[bytes]) -> dict[bytes, int]:
        """Returns the clocks of those keys that have a clock, and makes no entries."""
        times = self.bulk.times
        entries = self.peek(keys)
        found = {key: times[key] for key in entries.keys() & times.keys()}
        found.update(
            {key: one[HIGHEST] for key, one in entries.items() if one and one[HIGHEST] > times.get(key, NO_TIME)}
        )
        return found

    def settled(self, entry: Entry) -> int:
        """Returns a key's settled time."""
        at = FIRST_SLOT + len(self.operators)
        settled: int = entry[at][1] if len(entry) > at else entry[HIGHEST]
        return settled

    def settle(self, entry: Entry, time: int) -> None:
        """Moves a key's settled time up to a time. From then on, it no longer moves with `highest`."""
        reached = min(time, entry[HIGHEST])
        # Workers of earlier versions take every item for a window's slot. This one asks them for no visit.
        slot = [END_OF_TIME, max(self.settled(entry), reached)]
        entry[FIRST_SLOT + len(self.operators) :] = [slot]

    def _begin(self, keys: list[bytes]) -> None:
        """Makes the entries of new keys, and puts the keys into the queue."""
        listened, processed = self._context.timing.listened, self._context.timing.processed
        slots = [[operator.new_slot() for _ in keys] for operator in self.operators]
        place = self._queue.key(processed)
        values = self._store.values
        for key, *own in zip(keys, *slots, strict=True):
            values[self._entries + key] = [NO_TIME, listened, processed, *own]
            values[place + key] = True
        values[self._count] = self._queued + len(keys)

    def _enqueue(self, key: bytes, entry: Entry) -> None:
        self._store.insert(self._queue.key(entry[SEEN], key), True)
        self._store.values[self._count] = self._queued + 1

    @property
    def _queued(self) -> int:
        return self._store.get(self._count) or 0

    @property
    def is_behind(self) -> bool:
        """Whether `forget` has work."""
        return self._parked.earliest <= self.capped or self._queued > self._context.timing.keys_kept

    def forget(self, limit: int) -> int:
        """Forgets the keys that are too many, the longest silent first. Returns at how many keys it has looked."""
        if not self.is_behind:
            return 0
        parked = self._take(self._parked, self.capped, limit)
        for _, key, entry in parked:
            self._enqueue(key, entry)
        surplus = min(limit - len(parked), self._queued - self._context.timing.keys_kept)
        oldest = self._take(self._queue, END_OF_TIME - 1, surplus) if surplus > 0 else []
        self._store.put(self._count, self._queued - len(oldest))
        silent = []
        for seen, key, entry in oldest:
            if entry[SEEN] > seen:
                self._enqueue(key, entry)
            else:
                silent.append((key, entry))
        unused = []
        times = zip(*[operator.busy_until(silent) for operator in self.operators], strict=True)
        for (key, entry), busy_until in zip(silent, map(max, times), strict=True):
            if busy_until > self.capped:
                self._store.insert(self._parked.key(busy_until, key), True)
            else:
                unused.append((key, entry))
        for operator in self.operators:
            operator.forget(unused)
        self._store.values.update(dict.fromkeys([self._entries + key for key, _ in unused]))
        return len(parked) + len(oldest)

    def _take(self, index: TimeIndex, until: int, limit: int) -> list[tuple[int, bytes, Entry]]:
        due = index.take_due(until, limit)
        self._store.values.update(dict.fromkeys(due))
        rows = list(map(index.split, due))
        entries = self.load(key for _, key in rows)
        return [(time, key, entry) for (time, key), entry in zip(rows, entries, strict=True)]


class KeyClocked(KeyedOperator):
    """What the operators of a chain share.

    Attributes:
        lag: the ms by which the times of the operator's input may be behind those of the task's input.
        is_waiting: whether an earlier operator has left work that is due.
        wakes: the keys to look at when `listened` reaches a time.
    """

    clocks: KeyClocks
    slot: int
    lag = 0
    is_waiting = False

    @classmethod
    def in_place_of(cls, operator: Operator, clocks: KeyClocks) -> Self:
        """Returns an operator of this class with the settings of another, which is not open, and adds it to a chain."""
        made = cls.__new__(cls)
        vars(made).update(vars(operator))
        made.clocks = clocks
        made.slot = FIRST_SLOT + len(clocks.operators)
        clocks.operators.append(made)
        return made

    def _open_wakes(self) -> None:
        self.wakes = TimeIndex(self.store, self.prefix + b"Cw")

    @property
    def capped(self) -> int:
        """The capped clock of the operator's input."""
        return min(self.watermark, self.clocks.capped - self.lag) if self.clocks.is_on else self.watermark

    def new_slot(self) -> Any:
        """Returns what the operator keeps in the entry of a new key."""
        raise NotImplementedError

    def busy_until(self, keys: list[tuple[bytes, Entry]]) -> list[int]:
        """Returns for each key the time of the task's capped clock before which it must not be forgotten."""
        raise NotImplementedError

    def forget(self, keys: list[tuple[bytes, Entry]]) -> None:
        """Deletes what the operator keeps for the clocks of keys."""

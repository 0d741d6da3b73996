"""Logs what a step has done with each result of an earlier step, so that the step can undo it for a correction.

A window or a join may correct a result that it has given before. It then sends a withdrawal, followed by the new
version (`corrections`). The withdrawal has the result's name, key and time, but no value. So a later step has to look
up what the old version has caused. The step logs that here, as a list of *items* for each result. An aggregate logs the
values that it has added (`members`), and `.key()` logs the keys to which it has sent the result (`task.routes`).

Example: an hourly total adds up counts by minute.

1. The minute 10:05 gives the count 7. The total adds 7, and `append` logs it.
2. A delayed record changes that count to 8. For the withdrawal, `withdraw` returns the 7 and empties the list, so that
   the total can take the 7 out.
3. The correction passes `admit`. The total adds 8, and `append` logs it.

The log is a `History`, which drops its earliest entries when its budget is full. If the 7 has been dropped before step
2, the total cannot take it out, and adding the 8 would count the minute twice. So both events are refused, and the 7
stays in the total.

What always holds:

- An entry has the items of the result's present version, or is empty if that version was withdrawn.
- If a result's entry may have been dropped, both its withdrawal and its correction are refused. Within a transaction,
  the two are reported as one late record.
- The log never refuses the first version of a result, however old it is, since there is nothing to undo.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from zbroker.streams.codec import new_packer, unpack
from zbroker.streams.events import Events, Origin, apply
from zbroker.streams.operators.base import Context
from zbroker.streams.operators.history import BEYOND_HISTORY, Budget, History, entry_name, key_of
from zbroker.streams.state_store import time_at, time_bytes


def log_names(events: Events, keys: Iterable[bytes]) -> list[bytes]:
    """Returns for each event the name of its entry in the log: its time, a key, and the name of its result.

    Args:
        keys: for each event, the key under which the history files the entry. A full history still keeps the newest
            entries of each such key. A result and its withdrawal must be given the same key.
    """
    times = {time: time_bytes(time) for time in set(events.times)}
    rows = zip(events.times, keys, events.origins, strict=True)
    return [entry_name(times[time], key, origin.result) for time, key, origin in rows]


class ResultLog:
    """The log of one step in one task. Each transaction has to end with `save`.

    An entry is a list, because a step such as `flat_map` can make several events of one result.

    Args:
        late: the step's own topic for late records, which gets the refused corrections.
    """

    def __init__(self, context: Context, prefix: bytes, budget: Budget, late: str | None = None) -> None:
        self.history = History(context.store, prefix, budget)
        self._context = context
        self._late = late
        self._refused: dict[bytes, Events] = {}
        """This transaction's refused withdrawals, as long as no correction has been reported for them."""

    def _is_forgotten(self, name: bytes) -> bool:
        """Returns whether an entry is absent, and may have been dropped from the full history."""
        return self.history.may_have_dropped(time_at(name, 0), key_of(name)) and self.history.get(name) is None

    def admit(self, events: Events, names: list[bytes]) -> tuple[Events, list[bytes]]:
        """Returns the events that the step may take, and their names. Corrections of forgotten results are late."""
        if self._refused:
            for name in names:
                self._refused.pop(name, None)
        if min(events.times) > self.history.horizon:
            return events, names
        admitted, late = [], []
        for index, (name, origin) in enumerate(zip(names, events.origins, strict=True)):
            if origin.corrects and self._is_forgotten(name):
                late.append(index)
            else:
                admitted.append(index)
        self._context.report_late(events.take(late), self._late, BEYOND_HISTORY)
        return events.take(admitted), [names[index] for index in admitted]

    def append(self, names: list[bytes], items: Iterable[Any], origins: list[Origin]) -> None:
        """Adds an item to the list under each name."""
        lists: dict[bytes, list[Any]] = defaultdict(list)
        for name, item in zip(names, items, strict=True):
            lists[name].append(item)
        for name, former in self.history.get_many(lists).items():
            if former:
                lists[name][:0] = unpack(former)
        if len(lists) < len(names):
            origins = list(dict(zip(names, origins, strict=True)).values())
        packed = apply(new_packer(), lists.values(), origins)
        self.history.update(dict(zip(lists, packed, strict=True)))

    def withdraw(self, events: Events, names: list[bytes]) -> dict[int, list[Any]]:
        """Empties the entries of withdrawn results. Returns their former items, by the index of the withdrawal.

        The withdrawal of a forgotten result is refused. One for which nothing is logged has no effect: a filter may
        have dropped its result.
        """
        found = self.history.get_many(names)
        self.history.update(dict.fromkeys(found, b""))
        items = {}
        for index, name in enumerate(names):
            if packed := found.pop(name, None):
                items[index] = unpack(packed)
            elif self._is_forgotten(name):
                self.refuse(name, events.slice(index, index + 1))
        return items

    def refuse(self, name: bytes, withdrawal: Events) -> None:
        """Remembers a withdrawal that cannot be applied. `save` reports it as late, unless its correction follows."""
        self._refused[name] = withdrawal

    def save(self) -> None:
        """Reports the refused withdrawals that no correction has followed, and writes the log into the store."""
        for withdrawal in self._refused.values():
            self._context.report_late(withdrawal, None, BEYOND_HISTORY)
        self._refused.clear()
        self.history.save()

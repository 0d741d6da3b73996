"""What a step has made of each result that may be corrected (`corrections`), so that it can undo that.

Once a result has left the history, its withdrawal and its correction are refused together, as late. A result's first
version is never refused.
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
    """Returns the names of the events' entries. `keys` are those by which the history keeps its edges."""
    times = {time: time_bytes(time) for time in set(events.times)}
    rows = zip(events.times, keys, events.origins, strict=True)
    return [entry_name(times[time], key, origin.result) for time, key, origin in rows]


class ResultLog:
    """A list of items for each result. Several events can be made of one result, as by `flat_map`."""

    def __init__(self, context: Context, prefix: bytes, budget: Budget, late: str | None = None) -> None:
        self.history = History(context.store, prefix, budget)
        self._context = context
        self._late = late
        self._refused: dict[bytes, Events] = {}
        """This transaction's refused withdrawals, as long as no correction has been reported for them."""

    def _is_forgotten(self, name: bytes) -> bool:
        return self.history.may_have_dropped(time_at(name, 0), key_of(name)) and self.history.get(name) is None

    def admit(self, events: Events, names: list[bytes]) -> tuple[Events, list[bytes]]:
        """Returns results and their names, without the corrections that it reports as late."""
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
        """Empties the lists under names. Returns their items, by the index of the withdrawal."""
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
        """Has a withdrawal reported as late, unless its correction follows, which is late too."""
        self._refused[name] = withdrawal

    def save(self) -> None:
        """Ends the transaction."""
        for withdrawal in self._refused.values():
            self._context.report_late(withdrawal, None, BEYOND_HISTORY)
        self._refused.clear()
        self.history.save()

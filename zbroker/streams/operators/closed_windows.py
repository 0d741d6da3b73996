"""Keeps the time windows that have given their results, so that a delayed record can open its window again.

When a window closes, its accumulators move from the operator's `t` rows into a `History`. If another record for the
window arrives, `reopen` moves them back. The record is added, and the window gives a corrected result. Without the old
accumulators, that result would have only the delayed record, and would replace the right one. So a window whose
accumulators are lost is *gone*, and its records are late.

For a window that is not open, the history says which case applies:

- An entry with a value: the window is closed. The value has all its accumulators, including those of its panes.
- An empty entry: the window is gone, for example because its accumulators could not be stored.
- No entry: the window is gone if the history may have dropped it. Otherwise it has never had a record.

While a window is open again, its entry is empty too, and an `R` row marks it as having given a result before. The `K`
row stores `are_kept`. The `w` rows are open windows that wait for more records of their key (`pace`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from zbroker.errors import SerializationError
from zbroker.streams.codec import new_packer, unpack
from zbroker.streams.operators.columns import Accumulators
from zbroker.streams.operators.history import Budget, History, entry_name
from zbroker.streams.operators.pace import KEY_AT
from zbroker.streams.state_store import StateStore, time_at


class ClosedWindows:
    """The closed windows of one operator, by their names: closing time, start and key.

    Attributes:
        are_kept: whether closing windows are stored. Once they are, no edit of the program ends that.
    """

    def __init__(self, store: StateStore, prefix: bytes, budget: Budget, weigh: Callable[[bytes], int] | None) -> None:
        self.history = History(store, prefix + b"H", budget, weigh)
        self.are_kept = bool(store.get(prefix + b"K"))
        self._store = store
        self._prefix = prefix

    def keep_after(self, gone_until: int) -> None:
        """Begins to keep closed windows. Those that have closed up to a time were not kept, and count as gone."""
        self.are_kept = True
        self._store.put(self._prefix + b"K", True)
        self.history.begin_after(gone_until)

    def reopen(self, windows: list[bytes]) -> list[bytes]:
        """Opens the closed ones among some windows that are not open. Returns the ones that are gone."""
        if not self.are_kept:
            return windows
        names = list(map(_entry_name, windows))
        found = self.history.get_many(names)
        closed = {}
        gone = []
        for window, name in zip(windows, names, strict=True):
            if packed := found.get(name):
                closed[window] = unpack(packed)
            elif packed is not None or self.history.may_have_dropped(time_at(window, 0), window[KEY_AT:]):
                gone.append(window)
        self.put_reopened(closed)
        return gone

    def put_reopened(self, windows: dict[bytes, Accumulators]) -> None:
        """Stores the accumulators of open windows that have closed before."""
        self.history.update(dict.fromkeys(map(_entry_name, windows), b""))
        for window, kept in windows.items():
            self._store.put(self._prefix + b"t" + window, kept)
            self._store.insert(self._prefix + b"R" + window, True)

    def close(self, windows: list[bytes], accumulators: Iterable[Accumulators | Exception | None]) -> None:
        """Stores windows. A window without accumulators, or whose accumulators cannot be stored, is gone."""
        pack = new_packer()
        entries = {}
        for window, kept in zip(windows, accumulators, strict=True):
            try:
                entries[_entry_name(window)] = b"" if kept is None or isinstance(kept, Exception) else pack(kept)
            except (SerializationError, ValueError):
                entries[_entry_name(window)] = b""
        self.history.update(entries)

    @contextmanager
    def editing(self, windows: Iterable[bytes]) -> Iterator[dict[bytes, Accumulators]]:
        """Yields the accumulators of those windows that exist, for changes that make no result due."""
        store = self._store
        rows = {self._prefix + kind + window: window for window in windows for kind in (b"t", b"w")}
        store.load(rows)
        found = {window: store.values[stored] for stored, window in rows.items() if store.values[stored] is not None}
        names = {_entry_name(window): window for window in rows.values() if window not in found}
        closed = {names[name]: unpack(packed) for name, packed in self.history.get_many(names).items() if packed}
        yield found | closed
        self.close(list(closed), closed.values())


def _entry_name(window: bytes) -> bytes:
    return entry_name(window[:8], window[KEY_AT:], window[8:KEY_AT])

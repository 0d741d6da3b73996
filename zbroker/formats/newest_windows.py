"""Decides which record is a key's last value if the key's records are results of a stream app's windows. Pure.

`zbroker web` and ZeroMQ bridges give a new subscriber each key's last value, which should be its current result.

A late record corrects an old window, so the record that was written last need not be of the newest window. The last
value is the row with the highest timestamp. Any record that is no window's result replaces all of its key's windows.

For example, after results for 10:00 and 10:05, a correction for 10:00 leaves 10:05 as the last value. If 10:05 is then
*withdrawn*, which removes its row, the corrected 10:00 takes its place. For that, a few earlier windows of each key are
kept, if their headers say that rows may be removed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar

from zbroker.client.records import Record
from zbroker.formats.row_versions import KEYS, TOTALS, is_removable, kind_in, replaced_in, row_in

EARLIER_MAX = 8
"""How many of a key's earlier windows are kept, to take the place of a withdrawn window."""
EARLIER_BYTES_MAX = 16 << 20
"""Of all earlier windows. Beyond it, those of the keys that have been unchanged the longest are forgotten."""

Item = TypeVar("Item")


def window_of(record: Record) -> bytes | None:
    """Returns the id of the window's row that a record writes or withdraws, or None for any other record."""
    row = row_in(record.headers)
    return None if row is None or kind_in(record.headers) in (KEYS, TOTALS) else row


class _Window(NamedTuple, Generic[Item]):
    row: bytes
    timestamp: int
    size: int
    item: Item


class NewestWindows(Generic[Item]):
    """Chooses last values among items that hold a record each. The caller keeps the last values."""

    def __init__(self, record_of: Callable[[Item], Record], size_of: Callable[[Item], int]) -> None:
        self._record_of = record_of
        self._size_of = size_of
        self._earlier: OrderedDict[bytes | None, list[_Window[Item]]] = OrderedDict()
        self._size = 0

    def clear(self) -> None:
        """Forgets all earlier windows."""
        self._earlier.clear()
        self._size = 0

    def choose(self, last: Item | None, new: Item) -> Item:
        """Returns a key's last value after its next record. If the key has no row left, that is the withdrawal."""
        record = self._record_of(new)
        earlier = self._take_earlier(record.key) if self._earlier else []
        if last is None or (written := self._window(new)) is None or (newest := self._window(last)) is None:
            return new
        replaced = replaced_in(record.headers)
        windows = [one for one in (*earlier, newest) if one.row != written.row and one.row not in replaced]
        if record.value is not None and written.row not in replaced:
            windows.append(written)
        if not windows:
            return new
        *earlier, newest = sorted(windows, key=lambda window: window.timestamp)
        if earlier and is_removable(record.headers):
            self._keep_earlier(record.key, earlier[-EARLIER_MAX:])
        return newest.item

    def _window(self, item: Item) -> _Window[Item] | None:
        record = self._record_of(item)
        row = window_of(record)
        return None if row is None else _Window(row, record.timestamp, self._size_of(item), item)

    def _take_earlier(self, key: bytes | None) -> list[_Window[Item]]:
        windows = self._earlier.pop(key, [])
        self._size -= sum(window.size for window in windows)
        return windows

    def _keep_earlier(self, key: bytes | None, windows: list[_Window[Item]]) -> None:
        self._earlier[key] = windows
        self._size += sum(window.size for window in windows)
        while self._size > EARLIER_BYTES_MAX:
            self._take_earlier(next(iter(self._earlier)))

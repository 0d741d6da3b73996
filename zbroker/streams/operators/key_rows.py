"""Finds and deletes all that an operator stores of some keys, after an erasure.

An operator that can forget a key lists each kind of row that it stores (`Operator.key_rows`). An erasure has only the
digests of its keys, so all rows are searched. A row of a kind that is not listed may belong to any key.

No operator runs meanwhile, and the task makes new operators afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any

from zbroker.streams.state_store import StateStore

OnDelete = Callable[[StateStore, bytes, Any], None]
"""Gets the store, the operator's prefix, and a value that goes. It corrects totals, and deletes what the value owns."""


def _nothing(_store: StateStore, _prefix: bytes, _value: Any) -> None:
    """Leaves all other rows as they are."""


class RowKind:
    """Rows that each belong to one key.

    Args:
        find_key: gets what follows the kind in a row's name, and the row's packed value.
    """

    def __init__(self, find_key: Callable[[bytes, bytes], bytes | None], on_delete: OnDelete = _nothing) -> None:
        self._find_key = find_key
        self._on_delete = on_delete

    def keys_in(self, rest: bytes, packed: bytes, /) -> Iterable[bytes]:
        """Returns the keys of which a row has something."""
        key = self._find_key(rest, packed)
        return () if key is None else (key,)

    def delete(self, store: StateStore, prefix: bytes, stored: bytes, _keys: Collection[bytes], /) -> None:
        """Deletes what a row has of some keys."""
        self._on_delete(store, prefix, store.get(stored))
        store.put(stored, None)


SHARED = RowKind(lambda _rest, _packed: None)
"""Rows that belong to no key, such as totals."""

KeyRows = dict[bytes, RowKind]
"""By the one to three bytes that follow the operator's prefix."""


def key_after(skipped: int, on_delete: OnDelete = _nothing) -> RowKind:
    """Returns the kind of rows whose names end with the key, after so many other bytes."""
    return RowKind(lambda rest, _: rest[skipped:], on_delete)


def key_with_length(on_delete: OnDelete = _nothing) -> RowKind:
    """Returns the kind of rows whose names begin with the key's length and the key, as those of a `Series`."""
    return RowKind(lambda rest, _: rest[4 : 4 + int.from_bytes(rest[:4])], on_delete)


def counted_in(counter: bytes) -> OnDelete:
    """Returns the `OnDelete` for rows whose number is stored under another name."""
    return lambda store, prefix, _: store.put(prefix + counter, store.get(prefix + counter) - 1)


def split_kind(kinds: KeyRows, name: bytes) -> tuple[RowKind, bytes] | None:
    """Returns the kind of a row and the rest of its name, given the name without the prefix. None: it is not listed."""
    for length in (1, 2, 3):
        if (kind := kinds.get(name[:length])) is not None:
            return kind, name[length:]
    return None

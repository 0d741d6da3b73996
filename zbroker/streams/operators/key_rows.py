"""Lets an operator describe to which record key each of its rows in the store belongs, so that keys can be erased.

An erasure deletes all records of some keys from a topic, for example at a user's request. An app that has read them
must then delete its state for those keys. The erasure has only digests of the keys, so the task (`task.forgetting`)
goes through all rows of the store, and has to find the key in each.

Each operator lays its rows out differently. So `Operator.key_rows` returns a `RowKind` for each kind of row, by the
letters that follow the operator's prefix. For example, `{b"t": key_after(8), b"n": SHARED}` says that a `t` row has its
key after a time of 8 bytes, and that the `n` row belongs to no key. A kind also corrects the totals that count a
deleted row. A row of a kind that is not listed may belong to any key.

No operator runs while rows are deleted, and the task makes new operators afterwards. So only the store has to be
corrected, and nothing in an operator's memory.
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

    def keys_in(self, suffix: bytes, packed: bytes, /) -> Iterable[bytes]:
        """Returns the keys of which a row has something."""
        key = self._find_key(suffix, packed)
        return () if key is None else (key,)

    def delete(self, store: StateStore, prefix: bytes, stored: bytes, _keys: Collection[bytes], /) -> None:
        """Deletes what a row has of some keys."""
        self._on_delete(store, prefix, store.get(stored))
        store.put(stored, None)


SHARED = RowKind(lambda _suffix, _packed: None)
"""Rows that belong to no key, such as totals."""

KeyRows = dict[bytes, RowKind]
"""The kinds of an operator's rows, by the one to three bytes that follow the operator's prefix."""


def key_after(skipped: int, on_delete: OnDelete = _nothing) -> RowKind:
    """Returns the kind of rows whose names end with the key, after so many other bytes."""
    return RowKind(lambda suffix, _: suffix[skipped:], on_delete)


def key_with_length(on_delete: OnDelete = _nothing) -> RowKind:
    """Returns the kind of rows whose names begin with the key's length and the key, as those of a `Series`."""
    return RowKind(lambda suffix, _: suffix[4 : 4 + int.from_bytes(suffix[:4])], on_delete)


def counted_in(counter: bytes) -> OnDelete:
    """Returns the `OnDelete` for rows whose number is stored under another name."""
    return lambda store, prefix, _: store.put(prefix + counter, store.get(prefix + counter) - 1)


def split_kind(kinds: KeyRows, name: bytes) -> tuple[RowKind, bytes] | None:
    """Returns a row's kind and the remainder of its name, which is given without the prefix. None: it is not listed."""
    for length in (1, 2, 3):
        if (kind := kinds.get(name[:length])) is not None:
            return kind, name[length:]
    return None

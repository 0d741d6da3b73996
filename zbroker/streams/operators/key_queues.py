"""Stores the records that wait for their keys to appear in a table, in a queue for each key and within one budget.

In an inner join with a table (`table_join`), an order may arrive before its customer's row. The order then waits here.
The row may never come, so all queues together are limited to a number of bytes.

A queue consists of *blocks* of records, so that a long queue needs few rows of the store. Blocks have growing
*serials*, which keep a key's records in order. A record that may be withdrawn has a *name* and a block of its own, so
that `remove` can delete it alone.

When the budget is exceeded, `make_room` drops the earliest blocks of the queue with the lowest *rank*. The rank of a
large queue is its negated size, and that of any other queue is the serial with which it began. So the largest of the
large queues loses first, and otherwise the oldest queue. A key that floods the join thus loses only its own records,
and a new key finds room. Keys that have lost records are remembered, so that the join can warn if such a key appears
after all. A later loss may overwrite that memory.

What always holds: a key has a `q` row and one `r` row exactly while it has blocks, and the queue's size is the sum of
its blocks' sizes.

============================== ==================================================================================
key in the store               value
============================== ==================================================================================
`b` length of key, key, serial a block: its name or b"", its size, its records
`q` key                        a queue: the serial with which it began, its size, its rank
`r` rank, key                  True
`i` name                       the key and the serial of each block with that name
`l` start of a key's digest    the digest of a key that has lost records. Keys share these rows, which bounds them
`n`                            the size of all queues, and the last serial
============================== ==================================================================================
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

from zbroker.streams.events import END_OF_TIME
from zbroker.streams.operators.blocks import BLOCK_BYTES, ROW_BYTES
from zbroker.streams.operators.row_ids import digest
from zbroker.streams.state_store import Series, StateStore, time_bytes

LARGE_SHARE = 64
"""A queue with more than 1/64 of the budget is large."""
BLOCKS_A_READ = 32
"""So many blocks are read from the store at a time, so that a long queue is never in memory as a whole."""
LOSS_DIGITS = 4
"""So many hexadecimal digits of a key's digest choose the row for its loss. So there are at most 65,536 such rows."""

NAME, SIZE, RECORDS = range(3)
Block = list[Any]


class KeyQueues:
    """The queues of one join in one task. A transaction has to end with `save`."""

    def __init__(self, store: StateStore, prefix: bytes, budget: int) -> None:
        self._store = store
        self._prefix = prefix
        self._budget = budget
        self._blocks = Series(store, prefix + b"b")
        self._size: int
        self._serial: int
        self._saved = store.get(prefix + b"n") or [0, 0]
        self._size, self._serial = self._saved
        self._has_losses = bool(store.local.scan(prefix + b"l", prefix + b"m", 1))
        self._open: dict[bytes, Block] = {}
        """Each key's last block, if it is from this transaction and has no name."""

    @property
    def is_full(self) -> bool:
        """Whether `make_room` has work."""
        return self._size > self._budget

    def with_records(self, keys: Collection[bytes]) -> list[bytes]:
        """Returns those keys for which records wait."""
        if not self._size:
            return []
        self._load(keys)
        return [key for key in keys if self._store.values[self._prefix + b"q" + key]]

    def _load(self, keys: Collection[bytes]) -> None:
        self._store.load(self._prefix + b"q" + key for key in keys)

    def append(self, keys: Sequence[bytes], names: Sequence[bytes], records: Sequence[bytes]) -> None:
        """Adds records to the queues of their keys."""
        growth = dict.fromkeys(keys, 0)
        self._load(growth)
        self._store.load(self._prefix + b"i" + name for name in names if name)
        for key, name, record in zip(keys, names, records, strict=True):
            block = self._open.get(key)
            if name or block is None or block[SIZE] + len(record) > BLOCK_BYTES:
                block = self._add_block(key, name)
                growth[key] += block[SIZE]
            block[RECORDS].append(record)
            block[SIZE] += len(record)
            growth[key] += len(record)
        for key, change in growth.items():
            self._resize(key, change)

    def _add_block(self, key: bytes, name: bytes) -> Block:
        self._serial += 1
        block: Block = [name, ROW_BYTES + len(key), []]
        self._store.insert(self._blocks.key(key, self._serial), block)
        self._blocks.put(key, self._serial, block)
        if name:
            block[SIZE] += ROW_BYTES + len(key) + 2 * len(name)
            self._store.put(self._prefix + b"i" + name, [*self._places_of(name), [key, self._serial]])
            self._open.pop(key, None)
        else:
            self._open[key] = block
        return block

    def _places_of(self, name: bytes) -> list[list[Any]]:
        return self._store.get(self._prefix + b"i" + name) or []

    def _resize(self, key: bytes, change: int) -> None:
        """Changes a queue's size and rank. A queue exists while it has a size."""
        store = self._store
        began, former_size, former_rank = store.get(self._prefix + b"q" + key) or (self._serial, 0, None)
        size = former_size + change
        own_rows = 2 * (ROW_BYTES + len(key))
        self._size += change + own_rows * (bool(size) - bool(former_size))
        rank = None
        if size:
            rank = -size if size > self._budget // LARGE_SHARE else began
        store.put(self._prefix + b"q" + key, [began, size, rank] if size else None)
        if rank == former_rank:
            return
        if former_rank is not None:
            store.put(self._prefix + b"r" + time_bytes(former_rank) + key, None)
        if rank is not None:
            store.insert(self._prefix + b"r" + time_bytes(rank) + key, True)

    def _blocks_of(self, key: bytes) -> Iterator[tuple[int, Block]]:
        """Yields a key's blocks in order, with their serials."""
        first = 0
        while True:
            found = self._blocks.between(key, first, END_OF_TIME, BLOCKS_A_READ)
            yield from found
            if len(found) < BLOCKS_A_READ:
                return
            first = found[-1][0] + 1

    def _delete(self, key: bytes, serial: int, block: Block) -> None:
        self._blocks.put(key, serial, None)
        self._open.pop(key, None)
        self._resize(key, -block[SIZE])
        if name := block[NAME]:
            others = [place for place in self._places_of(name) if place != [key, serial]]
            self._store.put(self._prefix + b"i" + name, others or None)

    def remove(self, names: Collection[bytes]) -> None:
        """Deletes the records with some names, whatever their keys are."""
        if not self._size:
            return
        self._store.load(self._prefix + b"i" + name for name in names)
        for name in names:
            for key, serial in self._places_of(name):
                self._delete(key, serial, self._store.get(self._blocks.key(key, serial)))

    def take(self, key: bytes, limit: int) -> list[bytes]:
        """Removes and returns up to `limit` of a key's first records."""
        taken: list[bytes] = []
        for serial, block in self._blocks_of(key):
            records = block[RECORDS][: limit - len(taken)]
            taken += records
            if len(records) < len(block[RECORDS]):
                size = sum(map(len, records))
                del block[RECORDS][: len(records)]
                block[SIZE] -= size
                self._resize(key, -size)
                break
            self._delete(key, serial, block)
        return taken

    # Losses ---

    def make_room(self, limit: int) -> int:
        """Drops up to `limit` blocks that exceed the budget. Returns their number."""
        if limit <= 0 or not self.is_full:
            return 0
        most = min(limit, (self._size - self._budget) // (3 * ROW_BYTES) + 1)  # a queue has at least three rows
        start = self._prefix + b"r"
        keys = [stored[len(start) + 8 :] for stored in self._store.scan(start, self._prefix + b"s", most)]
        self._load(keys)
        losers = []
        blocks = ((key, serial, block) for key in keys for serial, block in self._blocks_of(key))
        for key, serial, block in blocks:
            self._delete(key, serial, block)
            losers.append(key)
            if len(losers) == limit or not self.is_full:
                break
        self.remember_losses(losers)
        return len(losers)

    def _load_losses(self, keys: Collection[bytes]) -> list[tuple[bytes, bytes, bytes]]:
        """Returns each key with its digest and the store's key for its loss, which is loaded."""
        digests = {key: digest(key) for key in keys}
        rows = [(key, own, self._prefix + b"l" + own[:LOSS_DIGITS]) for key, own in digests.items()]
        self._store.load(stored for _, _, stored in rows)
        return rows

    def remember_losses(self, keys: Collection[bytes]) -> None:
        """Remembers that keys have lost records."""
        for _, own, stored in self._load_losses(keys):
            self._store.put(stored, own)
            self._has_losses = True

    def take_losses(self, keys: Collection[bytes]) -> list[bytes]:
        """Returns those keys that are known to have lost records, and forgets their losses."""
        if not self._has_losses:
            return []
        values = self._store.values
        found = {stored: key for key, own, stored in self._load_losses(keys) if values[stored] == own}
        values.update(dict.fromkeys(found))
        return list(found.values())

    def save(self) -> None:
        """Ends the transaction."""
        self._open.clear()
        if (totals := [self._size, self._serial]) != self._saved:
            self._store.put(self._prefix + b"n", totals)
            self._saved = totals

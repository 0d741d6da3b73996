"""Stores a sorted map of bytes in compressed blocks, for state that is written once and seldom read.

A `History` has very many small entries, such as one for each key and minute. A row of the store for each would cost far
more than the entry itself (`ROW_BYTES`), and could not be compressed. The keys of this map are called *names*, to tell
them from the keys of the store.

A block has neighbouring entries, and is stored under its last name. So one look into the store finds a name's block.
Entries behind the last block form new blocks, for which nothing is read. Any other change writes its block again.

================== ==========================================================================
key in the store   value
================== ==========================================================================
`b` last name      [the block's size for the budget, its entries as msgpack in a zstd frame]
`n`                the size of all blocks, the number of their entries, and the last name
================== ==========================================================================
"""

from __future__ import annotations

import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterator
from itertools import accumulate
from operator import add
from typing import NamedTuple

import msgspec

from zbroker.streams.codec import unpack
from zbroker.streams.state_store import StateStore

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

BLOCK_BYTES = 12 << 10
"""The size of a block before compression. Larger blocks compress better, and make a correction write more."""
ZSTD_LEVEL = 1
"""A fast level, because each closing window is compressed on the way to its commit."""
ROW_BYTES = 100
"""What a row of the store costs in SQLite and in the commit log, besides its value."""

_decode = msgspec.msgpack.Decoder(dict[bytes, bytes]).decode


def entries_of(packed: bytes) -> dict[bytes, bytes]:
    """Returns the entries of a stored block."""
    return _decode(zstd.decompress(unpack(packed)[1]))


class Block(NamedTuple):
    """A committed block. Its entries are in order, and no other block has a name from `low` to `last`."""

    low: bytes
    last: bytes
    size: int
    entries: dict[bytes, bytes]


class Blocks:
    """The blocks under one prefix. `save` must be the last call of each transaction that changes them.

    Args:
        weigh: returns the bytes that a value occupies elsewhere in the store.

    Attributes:
        changes: this transaction's new values by name; None deletes an entry.
        size: the bytes of the committed blocks.
        count: the number of committed entries.
        last: no committed entry has a later name.

    What always holds: blocks are not empty and do not overlap, and `size` and `count` are their totals. Changes stay in
    memory until `save`. `get`, `get_many` and `committed` take the changed values into account, but `committed` does
    not list names that are new.
    """

    def __init__(self, store: StateStore, prefix: bytes, weigh: Callable[[bytes], int] | None = None) -> None:
        self.changes: dict[bytes, bytes | None] = {}
        self.size: int
        self.count: int
        self.last: bytes
        self.size, self.count, self.last = store.get(prefix + b"n") or (0, 0, b"")
        self._store = store
        self._prefix = prefix
        self._weigh = weigh
        self._cached: Block | None = None

    def get(self, name: bytes) -> bytes | None:
        """Returns a name's value, or None. Names are found fastest in their order."""
        if name in self.changes:
            return self.changes[name]
        block = self._block_for(name)
        return None if block is None else block.entries.get(name)

    def get_many(self, names: Collection[bytes]) -> dict[bytes, bytes]:
        """Returns the values of those names that exist."""
        possible = sorted([name for name in names if name <= self.last or name in self.changes])
        return {name: value for name in possible if (value := self.get(name)) is not None}

    def _block_for(self, name: bytes) -> Block | None:
        """Returns the first committed block that does not end before a name."""
        if name > self.last:
            return None
        if self._cached is not None and self._cached.low <= name <= self._cached.last:
            return self._cached
        start = self._prefix + b"b"
        for stored, value in self._store.local.scan(start + name, self._prefix + b"c", 1).items():
            size, frame = unpack(value)
            entries = _decode(zstd.decompress(frame))
            self._cached = Block(min(name, next(iter(entries))), stored[len(start) :], size, entries)
            return self._cached
        return None

    def blocks_from(self, low: bytes) -> Iterator[Block]:
        """Yields the committed blocks that do not end before a name, in order."""
        while (block := self._block_for(low)) is not None:
            yield block
            low = block.last + b"\0"

    def committed(self, low: bytes, high: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the committed names from `low` to before `high` in order, with their present values."""
        for block in self.blocks_from(low):
            names = list(block.entries)
            for name in names[bisect_left(names, low) : bisect_left(names, high)]:
                if (value := self.changes.get(name, block.entries[name])) is not None:
                    yield name, value
            if block.last >= high:
                return

    def save(self) -> None:
        """Writes this transaction's changes into the store."""
        if not self.changes:
            return
        names = sorted(self.changes)
        first = 0
        while first < len(names) and (block := self._block_for(names[first])) is not None:
            end = bisect_right(names, block.last, first)
            self._rewrite(block, names[first:end])
            first = end
        self._write(names[first:], self.changes)
        self.last = max(self.last, names[-1])
        self._store.put(self._prefix + b"n", [self.size, self.count, self.last])
        self.changes = {}
        self._cached = None

    def _rewrite(self, block: Block, changed: list[bytes]) -> None:
        self._store.put(self._prefix + b"b" + block.last, None)
        self.size -= block.size
        self.count -= len(block.entries)
        entries = block.entries | {name: self.changes[name] for name in changed}
        self._write(sorted(entries), entries)

    def _write(self, names: list[bytes], entries: dict[bytes, bytes | None]) -> None:
        """Stores the entries of sorted names, in blocks of about equal size."""
        values = [value for value in map(entries.__getitem__, names) if value is not None]
        if not values:
            return
        if len(values) < len(names):
            names = [name for name in names if entries[name] is not None]
        ends = list(accumulate(map(add, map(len, names), map(len, values))))
        parts = ends[-1] // BLOCK_BYTES + 1
        first = 0
        for part in range(1, parts + 1):
            end = bisect_right(ends, ends[-1] * part // parts)
            if end > first:
                self._write_block(names[first:end], values[first:end])
            first = end

    def _write_block(self, names: list[bytes], values: list[bytes]) -> None:
        frame = zstd.compress(msgspec.msgpack.encode(dict(zip(names, values, strict=True))), ZSTD_LEVEL)
        size = ROW_BYTES + len(frame)
        if self._weigh is not None:
            size += sum(map(self._weigh, values))
        self._store.insert(self._prefix + b"b" + names[-1], [size, frame])
        self.size += size
        self.count += len(names)

"""Caches in memory the rows that single keys have in parts, in the log's order.

A dashboard's panel asks the SQL port for one sensor's readings again and again. Parquet's statistics cannot skip
anything for such a query, because each row group has nearly every key. So each query would read all sensors' rows. This
cache filters a part once for a key, and later queries read only the result.

What always holds:

- A part never changes, so an entry is never out of date. It goes when its part goes, or earlier through `forget`.
- The entries together take at most `size_max` bytes, by an estimate that includes their overhead.
- `find` returns the key's rows for all of the given parts, or None. With None, the caller reads the files.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from time import monotonic

import pyarrow as pa
import pyarrow.compute as pc

from zbroker.data.archive.file_writer import with_schema
from zbroker.data.columns.parts import Part
from zbroker.data.columns.pieces import schema_of

BYTES_MAX = 16 << 20
SHARE = 8
"""The rows for one query take at most the cache's size divided by this, so that several keys fit."""
READ_MAX = 2_000_000
"""The greatest total weight of the parts that one query reads to fill the cache, which limits its delay."""
COLUMNS_MAX = 64
"""Wider parts are not cached, because filling the cache reads all columns, whichever the query uses."""
_ENTRY_BYTES = 500
_COLUMN_BYTES = 1000
"""About what Python and Arrow need beside the values, for each entry and for each column of a row group."""


@dataclass
class _Entry:
    """One key's rows of one part; None if they were too many."""

    rows: pa.Table | None
    size: int
    used_at: float


class KeyRows:
    """The cache. Its rows lack the column `_raw`. Thread-safe.

    When it is full, further keys are refused, and no entry is evicted. With eviction, queries that alternate between
    too many keys would each read their files twice.

    Args:
        size_max: the most bytes of memory.
    """

    def __init__(self, size_max: int) -> None:
        self._size_max = min(size_max, BYTES_MAX)
        self._entries: weakref.WeakKeyDictionary[Part, dict[str, _Entry]] = weakref.WeakKeyDictionary()
        self._lock = threading.Lock()

    @property
    def size(self) -> int:
        """The bytes of memory."""
        with self._lock:
            return self._size()

    def find(self, parts: Sequence[Part], key: str) -> dict[Part, pa.Table] | None:
        """Returns a key's rows of some parts; None if the parts' files are the better way. Raises `ColumnsDamaged`."""
        room = self._size_max // SHARE
        with self._lock:
            known = {part: entry for part in parts if (entry := self._entries.get(part, {}).get(key))}
            free = self._size_max - self._size()
        lacking = [part for part in parts if part not in known]
        has_files = not all(part.is_in_memory for part in lacking)
        if any(entry.rows is None for entry in known.values()) or (has_files and free < room):
            return None
        if sum(part.summary.weight for part in lacking) > READ_MAX or any(map(_is_wide, lacking)):
            return None
        room -= sum(entry.size for entry in known.values())
        added = {}
        for part in lacking:
            added[part] = entry = _read(part, key, room)
            if entry.rows is None:
                self._add(key, dict.fromkeys(lacking, entry))
                return None
            room -= entry.size
        self._add(key, added)
        for entry in known.values():
            entry.used_at = monotonic()
        return {part: entry.rows for part, entry in (known | added).items()}

    def forget(self, before: float) -> None:
        """Frees the rows that no query has used since a monotonic time."""
        with self._lock:
            for part, entries in list(self._entries.items()):
                self._entries[part] = {key: entry for key, entry in entries.items() if entry.used_at >= before}

    def _add(self, key: str, entries: Mapping[Part, _Entry]) -> None:
        with self._lock:
            if self._size() + sum(entry.size for entry in entries.values()) <= self._size_max:
                for part, entry in entries.items():
                    self._entries.setdefault(part, {})[key] = entry

    def _size(self) -> int:
        return sum(entry.size for entries in self._entries.values() for entry in entries.values())


class Stream:
    """Some tables as one, for DuckDB. For a table itself, DuckDB would load pyarrow's scanner and start its threads."""

    def __init__(self, tables: Sequence[pa.Table], types: Mapping[str, pa.DataType]) -> None:
        self._table = with_schema(pa.concat_tables(tables, promote_options="default"), pa.schema(types))

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self._table.__arrow_c_stream__(requested_schema)


def _is_wide(part: Part) -> bool:
    return len(part.columns) > COLUMNS_MAX


def _read(part: Part, key: str, room: int) -> _Entry:
    size = overhead = _ENTRY_BYTES + 4 * len(key)
    found = []
    for group in part.read(schema_of(part.columns, raw=False).names):
        found.append(group.filter(pc.equal(group["_key"], pa.scalar(key, pa.string()))))
        size += found[-1].get_total_buffer_size() + _COLUMN_BYTES * group.num_columns
        if size > room:
            return _Entry(None, overhead, monotonic())
    return _Entry(pa.concat_tables(found).combine_chunks(), size, monotonic())

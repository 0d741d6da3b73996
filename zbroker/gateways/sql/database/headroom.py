"""Gives the writes to the copies memory that no query has taken.

DuckDB has one limit for a database, and gives the database up for good if a commit lacks memory. So the limit is
higher for the moment of a write.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import duckdb

from zbroker.data.views.cache import Cache

HEADROOM_BYTES = 64 << 20
_STEP_BYTES = 16 << 20


class Headroom:
    """The memory limit of a cache. Only the thread that writes may use it."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self._limit = cache.memory

    @contextlib.contextmanager
    def raised(self, *, is_needed: bool) -> Iterator[None]:
        """Raises the limit during a block, and then lowers it as far as the running queries allow.

        Args:
            is_needed: if False, the limit rises only once the block creates a table.
        """
        higher = self._limit + HEADROOM_BYTES
        if is_needed:
            self._set(higher)
        else:
            self._cache.on_new_table = lambda: self._set(higher)
        try:
            yield
        finally:
            self._cache.on_new_table = lambda: None
            for limit in range(self._cache.memory, self._limit, _STEP_BYTES):
                with contextlib.suppress(duckdb.OutOfMemoryException):
                    self._set(limit)
                    break

    def _set(self, limit: int) -> None:
        self._cache.connection.execute(f"set memory_limit = '{limit}B'")
        self._limit = limit

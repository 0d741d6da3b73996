"""Raises DuckDB's memory limit while records are written into the copies of topics.

DuckDB has one limit for a whole database, and gives the database up for good if a commit lacks memory. Running queries
may have taken all of it. So the limit is `HEADROOM_BYTES` higher for the moment of a write. Afterwards it is lowered
again, but DuckDB refuses a limit below the memory that is in use, so it may stay higher until a later write.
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

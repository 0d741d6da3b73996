"""Caches copies of tables in a gateway, so that a request for one key need not read the whole compacted topic.

Each user has its own copy of a table, which catches up with the topic before it answers. All copies share a limit of
memory, at which those without a request are emptied, the least recently used first. An emptied copy is read again.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator

from zbroker.client.records import Record
from zbroker.client.table.reader import TableReader
from zbroker.client.table.writer import TableWriter
from zbroker.errors import MessageTooLarge, NotReady, Overloaded
from zbroker.gateways.reading.client import Fetcher

TABLES_BYTES_MAX = 256 << 20
CACHED_S = 300.0
"""For how long a copy stays in memory after its last use."""
REFUSED_S = 60.0
"""For how long a table that is too large is not read again. The caller may have stopped waiting, and asks again."""


class TableMemory:
    """Counts the bytes of all users' copies, and empties the least recently used copies to stay within a limit.

    Args:
        is_strict: whether a request fails if the copies in use exceed the limit. Otherwise these copies stay.
    """

    def __init__(self, limit: int = TABLES_BYTES_MAX, *, is_strict: bool) -> None:
        self.used = 0
        self._limit = limit
        self._is_strict = is_strict
        self._sizes: dict[CachedTable, int] = {}
        """The least recently used first."""

    def count(self, table: CachedTable) -> None:
        """Notes the size of a copy that is in use, and makes room for it."""
        self.release(table)
        if size := table.reader.copy.size:
            self._sizes[table] = size
            self.used += size
        if self.used > self._limit:
            for other in list(self._sizes):
                if self.used > self._limit and not other.requests:
                    other.clear()

    def release(self, table: CachedTable) -> None:
        """Stops counting a copy."""
        self.used -= self._sizes.pop(table, 0)

    def admit(self, table: CachedTable) -> None:
        """Makes room before a copy's next request.

        Raises:
            MessageTooLarge, Overloaded: there is no room, so the copy was emptied.
        """
        self.count(table)
        if not self._is_strict:
            return
        now = time.monotonic()
        if table.reader.copy.size > self._limit:
            table.refused_until = now + REFUSED_S
        if now >= table.refused_until and self.used <= self._limit:
            return
        table.clear()
        limit = f"the {self._limit >> 20} MiB that this port has for tables"
        if now < table.refused_until:
            raise MessageTooLarge(
                f"table {table.reader.topic.name!r} takes more than {limit}; spread its keys over several tables, or "
                "read it with `consume`"
            )
        raise Overloaded(f"the tables in use take more than {limit}; repeat the request, or try another node")


class CachedTable:
    """One user's copy of a table. Requests take turns.

    Attributes:
        requests: how many use the table, or wait for it.
        used_at: monotonic, in seconds. The owner sets it, and calls `clear` before it drops the copy.
        refused_until: on the same clock, until when the table counts as too large.
    """

    def __init__(self, client: Fetcher, name: str, memory: TableMemory) -> None:
        self.requests = 0
        self.used_at = self.refused_until = 0.0
        self.reader = TableReader(
            name, client.timeout, time.monotonic, disconnects=lambda: client.disconnects,
            before_fetch=lambda: memory.admit(self),
        )  # fmt: skip
        self.writer = TableWriter(self.reader, time.time)
        self._client = client
        self._memory = memory
        self._lock = asyncio.Lock()
        self._uses = 0
        self._current_in_use = -1
        """The value of `_uses` at the last `get` that has brought the copy up to date."""

    async def get(self, key: bytes) -> Record | None:
        """Returns a key's record, as of some moment during the call. Until the caller waits, the copy is as of then."""
        uses_before = self._uses
        async with self._exclusively():
            # Requests that have waited together share one question to the leader, if that was asked after they came.
            if not uses_before < self._current_in_use == self._uses:
                self._uses += 1
                await self._client.run(self.reader.catch_up())
                self._current_in_use = self._uses
            return self.record_of(key)

    def record_of(self, key: bytes) -> Record | None:
        """Returns a key's record as the copy has it."""
        self.reader.revisions.on_read(key)
        return self.reader.copy.records.get(key)

    @contextlib.asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        """Waits until the caller may run operations of `reader` and `writer`."""
        async with self._exclusively():
            self._uses += 1
            yield

    def clear(self) -> None:
        """Frees the records. The writer keeps its producer id."""
        self.reader.copy.records.clear()  # so that no revisions are remembered: no caller keeps any between uses
        self.reader.start_over()
        self._memory.release(self)

    @contextlib.asynccontextmanager
    async def _exclusively(self) -> AsyncIterator[None]:
        self.requests += 1
        try:
            await (self._lock.acquire() if self.requests == 1 else self._wait())  # a lone request needs no timer
            try:
                yield
            finally:
                self._lock.release()
                self._memory.count(self)
        finally:
            self.requests -= 1

    async def _wait(self) -> None:
        try:
            async with asyncio.timeout(self._client.timeout):
                await self._lock.acquire()
        except TimeoutError:
            raise NotReady(f"earlier requests for table {self.reader.topic.name!r} are not done yet") from None

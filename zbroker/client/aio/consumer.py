"""Provides `AsyncConsumer`, the consumer for asyncio.

`BaseConsumer` has the logic, as coroutines, and this class awaits them. The client's thread owns the sockets, so any
event loop will do. While records are available, no call has to wait, and other tasks would never run. So the consumer
yields to the event loop when `LOOP_SLICE` has passed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from time import monotonic
from types import TracebackType
from typing import Any

from zbroker.client.aio.bridge import LOOP_SLICE, task_waiter
from zbroker.client.consumer.consumer import CLOSE_TIMEOUT, MAX_RECORDS, BaseConsumer
from zbroker.client.latch import check_timeout
from zbroker.client.records import Record
from zbroker.client.value_type import Value

NO_RECORDS: Iterator[Record] = iter(())


class AsyncConsumer(BaseConsumer[Value]):
    """The asyncio version of `Consumer`, with the same arguments. Use it from one task at a time.

    Read with `async for` or `await poll()`. `on_assigned`, `on_revoked` and `on_lost` may be coroutine functions. A
    background thread sends the heartbeats to the group, so the heartbeats continue even while a handler blocks the
    event loop.
    """

    _new_waiter = staticmethod(task_waiter)
    _cursor = NO_RECORDS
    """The records of the batch that an iteration is at."""
    _is_in_run = False
    """Whether that batch is a run of many small batches. It may take long, so the time is checked at each record."""
    _yield_at = 0.0
    """When to yield to the event loop next, even if records are available."""

    async def poll(self, timeout: float | None = 1.0, max_records: int = MAX_RECORDS) -> list[Record[Value]]:
        """Returns the next records, like `Consumer.poll`. Cancelling the call does not skip any records."""
        self._cursor = NO_RECORDS
        await self._let_others_run()
        return await self._poll(timeout, max_records)

    def __aiter__(self) -> AsyncConsumer[Value]:
        """Returns an asynchronous iterator that yields records and waits for new records.

        The iteration ends after `wakeup()` or `close()`. With `until_end`, it also ends after the last record. Asking
        for the next record marks all earlier records as processed.
        """
        self._check_open()
        self._cursor = NO_RECORDS
        return self

    async def __anext__(self) -> Record[Value]:
        """Returns the next record. No record is skipped if the call times out or is cancelled."""
        if not (self._subscription.interrupted or (self._is_in_run and monotonic() >= self._yield_at)):
            for record in self._cursor:
                return record
        await self._let_others_run()
        batch = await self._next_batch()
        if batch is None:
            raise StopAsyncIteration
        self._cursor = batch.cursor
        self._is_in_run = batch.is_run
        return next(batch.cursor)

    async def _let_others_run(self) -> None:
        """Yields to the event loop if that is due. A call that finds records would otherwise never yield."""
        if monotonic() >= self._yield_at:
            self._yield_at = monotonic() + LOOP_SLICE
            await asyncio.sleep(0)

    async def commit(self, offsets: Any = None, timeout: float | None = None) -> None:
        """Commits offsets for the group, like `Consumer.commit`."""
        await self._commit(offsets, timeout)

    async def committed(self) -> dict[tuple[str, int], int]:
        """Returns the group's committed offsets, like `Consumer.committed`."""
        return await self._committed()

    async def close(self, timeout: float = CLOSE_TIMEOUT) -> None:
        """Closes the consumer, like `Consumer.close`.

        If a task is cancelled while it handles records, these records do not count as processed.
        """
        check_timeout(timeout)
        if self._closed_reason is None and not self._closing:
            self._closing = True
            own = self._caller is None and self._owner is not None
            try:
                await self._leave_group(timeout, own=own)
            finally:
                await asyncio.to_thread(self._stop)

    async def __aenter__(self) -> AsyncConsumer[Value]:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:  # fmt: skip
        await self.close()

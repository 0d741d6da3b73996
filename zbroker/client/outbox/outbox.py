"""Carries out the calls of a producer that concern its outbox: the start, the waits for the upload, and the end.

The outbox is a local file in which the producer saves records, and from which the client's thread uploads them whenever
the cluster can be reached. This module runs on the application's threads or tasks, and only waits for that thread.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic

from zbroker.base.text import format_count
from zbroker.client.network.connection import Connection
from zbroker.client.outbox.outbox_loop import CLOSE_UPLOAD, OutboxLoop
from zbroker.client.waiter import Waiter
from zbroker.errors import WaitTimedOut, clone_error

CLOSE_TIMEOUT = 60.0
"""Seconds that a slow disk has for the last write. Until then the file is locked."""


class Outbox:
    """The calls of a producer that concern its outbox."""

    def __init__(self, loop: OutboxLoop, connection: Connection) -> None:
        self.loop = loop
        self._connection = connection

    def start(self, start_thread: Callable[[], None]) -> None:
        """Starts the upload of what an earlier run has left. Unlocks the file if no thread can be started."""
        try:
            start_thread()
        except Exception:
            self.loop.store.close()
            raise

    async def drain(self, waiter: Waiter, timeout: float | None, began: float) -> None:
        """Waits until the saved records are stored or set aside, for what is left of a timeout."""
        is_settled = self.loop.settled_condition()
        await self._wait(waiter, is_settled, None if timeout is None else began + timeout - monotonic())
        if is_settled():
            return
        if self.loop.has_ended:
            raise clone_error(self._connection.failure)
        count, trouble = self.loop.count, self.loop.upload_trouble()
        sentence = f"the outbox still has {format_count(count, 'record')} after {timeout or 0:g} s, and keeps uploading"
        raise WaitTimedOut(f"{sentence}; {trouble}" if trouble else sentence, trouble=trouble, waiting=count)

    async def upload_before_close(self, waiter: Waiter, deadline: float) -> None:
        """Gives the upload a few seconds, unless the device is offline."""
        is_settled = self.loop.settled_condition()
        timeout = min(CLOSE_UPLOAD, deadline - monotonic())

        def is_over() -> bool:
            return (is_settled() and not self.loop.clock_check.is_reporting) or self.loop.is_offline

        await self._wait(waiter, is_over, timeout)

    async def _wait(self, waiter: Waiter, condition: Callable[[], bool], timeout: float | None) -> None:
        def is_over() -> bool:
            return condition() or self.loop.has_ended

        event, wake = waiter.new_event()
        self.loop.waits[wake] = is_over
        try:
            if not is_over():
                await waiter.wait(event, timeout)
        finally:
            del self.loop.waits[wake]

    def close(self) -> None:
        """Ends the client's thread, which saves the buffer and closes the file."""
        self._connection.abort("the producer was closed")
        self._connection.join(CLOSE_TIMEOUT)

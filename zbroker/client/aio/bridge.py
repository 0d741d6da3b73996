"""Lets the client's thread wake asyncio tasks that wait for it.

The client's thread owns the sockets, so it learns first that a reply has arrived. An asyncio future may only be
completed in its event loop's thread, and waking that loop costs a system call. So completions are queued, and all that
are waiting share one wake-up. "Bridge" here means this link between the threads, not a process that copies records.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable

from zbroker.client.waiter import Waiter

LOOP_SLICE = 0.002
"""Seconds after which a task that never has to wait lets others run."""


async def wait_in_time(future: asyncio.Future[None], seconds: float | None) -> bool:
    """Waits for a future without cancelling it; True if it was completed in time."""
    done, _ = await asyncio.wait([future], timeout=seconds)
    return bool(done)


def task_waiter() -> Waiter:
    """Returns a `Waiter` for asyncio, whose waits let the event loop run other tasks."""
    return Waiter(asyncio.current_task, Bridge().future, wait_in_time)


class LoopQueue:
    """Functions that an event loop calls for other threads. All that wait when the loop runs cost it one wake-up."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._queue: deque[Callable[[], None]] = deque()
        self._scheduled = False

    def post(self, action: Callable[[], None]) -> None:
        """Has the loop call `action`; from any thread."""
        self._queue.append(action)
        if not self._scheduled:
            self._scheduled = True
            with contextlib.suppress(RuntimeError):  # the loop is closed: nobody waits any more
                self.loop.call_soon_threadsafe(self._run)

    def _run(self) -> None:
        self._scheduled = False
        while self._queue:
            self._queue.popleft()()


class Bridge:
    """Makes futures of the running event loop that any thread can complete."""

    def __init__(self) -> None:
        self._loop_queue: LoopQueue | None = None

    def future(self) -> tuple[asyncio.Future[None], Callable[[], None]]:
        """A future, and a function that completes it from any thread."""
        loop = asyncio.get_running_loop()
        loop_queue = self._loop_queue
        if loop_queue is None or loop_queue.loop is not loop:
            loop_queue = self._loop_queue = LoopQueue(loop)
        future: asyncio.Future[None] = loop.create_future()

        def complete() -> None:
            if not future.done():
                future.set_result(None)

        return future, lambda: loop_queue.post(complete)

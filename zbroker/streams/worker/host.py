"""Connects a worker's tasks to the real world: the cluster, the clock, local files, and a loop for async functions.

Tasks do no I/O, so that they can also run in a simulation. They ask a `Host` for everything, and `ClusterHost` is the
real one. All tasks run in one thread, without locks. Replies arrive on the client's thread, so they are only put into a
queue, and are handled when the tasks' thread calls `wait`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import secrets
import socket
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from zbroker.client.admin.batch_client import StreamsClient
from zbroker.client.runner import OnReply
from zbroker.protocol import messages
from zbroker.protocol.batch import Buffer
from zbroker.streams.operators.base import Job
from zbroker.streams.state_store import LocalStore
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.worker.sqlite_store import SqliteStore, open_store

if TYPE_CHECKING:
    import asyncio

WAIT_MAX = 0.5
"""Seconds that a thread waits at a time. On Windows, Ctrl-C does not end a wait."""

T = TypeVar("T")
log = logging.getLogger("zbroker.streams")


class JobRunner:
    """Runs async functions on one event loop, so that they can share connections.

    The loop has a thread of its own, because the caller's thread may be running another, as in a notebook.
    """

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._loop: asyncio.AbstractEventLoop | None = None

    def run(self, jobs: Sequence[Job]) -> None:
        """Returns when all jobs have ended."""
        import asyncio  # takes longer to load than the rest of the package

        pending = iter(jobs)

        async def work() -> None:
            for job in pending:
                if self._loop is not None:  # else the worker has given up
                    await job()

        async def run_all() -> None:
            await asyncio.gather(*(work() for _ in range(min(self._concurrency, len(jobs)))))

        def serve(loop: asyncio.AbstractEventLoop) -> None:
            with asyncio.Runner(loop_factory=lambda: loop):
                loop.run_forever()

        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            threading.Thread(target=serve, args=(self._loop,), name="zbroker-streams-async", daemon=True).start()
        asyncio.run_coroutine_threadsafe(run_all(), self._loop).result()

    def close(self) -> None:
        """Ends the loop."""
        loop, self._loop = self._loop, None
        if loop is not None and not loop.is_closed():
            loop.call_soon_threadsafe(loop.stop)


class ClusterHost:
    """A `Host` for one thread. Replies and the news of other threads wait until that thread calls `wait`.

    Attributes:
        folder: where local stores are kept; None for temporary ones.
    """

    def __init__(self, client: StreamsClient, concurrency: int = 1) -> None:
        self.name = f"{socket.gethostname()}:{os.getpid()}"
        self.client = client
        self.folder: Path | None = None
        self.jobs = JobRunner(concurrency)
        self._inbox: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()

    def post(self, action: Callable[[], object]) -> None:
        """Has `wait` call a function. For other threads and for signal handlers."""
        self._inbox.put(action)

    def wait(self, until: float) -> None:
        """Calls everything that was posted. While nothing is, waits until a time at most."""
        try:
            action = self._inbox.get(timeout=min(WAIT_MAX, max(0.0, until - time.monotonic())))
        except queue.Empty:
            return
        action()
        while not self._inbox.empty():
            self._inbox.get()()

    def call(self, function: Callable[[Scheduler], Coroutine[Any, Any, T]]) -> T:
        """Runs a coroutine to its end. A request that is not answered within the client's timeout raises."""
        with contextlib.closing(Scheduler(self, patient=False)) as scheduler:
            results = scheduler.start(function)
            while not results:
                self.wait(scheduler.wake_at)
                scheduler.step()
        return results[0]

    def clock(self) -> float:
        return time.monotonic()

    def submit(self, message: messages.Request, body: Buffer | None, on_reply: OnReply) -> None:
        self.client.submit(message, body, lambda outcome, frame: self.post(partial(on_reply, outcome, frame)))

    def metadata_version(self) -> int:
        return self.client.metadata_version

    def wall_time(self) -> int:
        return time.time_ns() // 1_000_000

    def new_nonce(self) -> bytes:
        return secrets.token_bytes(16)

    def open_store(self, name: str) -> LocalStore:
        return SqliteStore() if self.folder is None else open_store(self.folder, name)

    def run_jobs(self, jobs: Sequence[Job]) -> None:
        self.jobs.run(jobs)

    def warn(self, sentence: str) -> None:
        log.warning("%s", sentence)

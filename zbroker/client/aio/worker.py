"""Provides `AsyncQueueWorker`, which takes a queue's jobs in an asyncio program.

The program either calls `take` and reports each job's outcome itself, or gives `run` a handler, which is called in a
task for each job. The client's thread owns the sockets and renews the leases. It passes jobs, timeouts and errors to
the event loop through a `LoopQueue`.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING

from zbroker.base.forks import exit_if_forked
from zbroker.client.aio.bridge import Bridge, LoopQueue, task_waiter
from zbroker.client.aio.producer import AsyncDelivery
from zbroker.client.latch import WAIT_MAX
from zbroker.client.logger import log
from zbroker.client.producer.delivery import Delivery, DeliveryGroup
from zbroker.client.value_type import Value
from zbroker.client.worker.base_worker import FAILURE_GRACE, BaseWorker, check_has_run, parts_of
from zbroker.client.worker.job import Job
from zbroker.client.worker.pools import PoolWatch, is_async_result
from zbroker.client.worker.prefetch import Prefetch
from zbroker.client.worker.worker_loop import CLOSE_TIMEOUT, Demand
from zbroker.errors import InvalidRequest, WorkerFailed, ZBrokerError, clone_error

if TYPE_CHECKING:
    from multiprocessing.pool import AsyncResult


class AsyncQueueWorker(BaseWorker[Value]):
    """The asyncio version of `QueueWorker`, with the same arguments. Await all methods except `stop`.

    A background thread renews leases, so a job keeps its lease even if a handler blocks the event loop.
    """

    _new_waiter = staticmethod(task_waiter)

    async def take(self, timeout: float | None = 1.0, max_jobs: int = 1) -> list[Job[Value]]:
        """Returns the next jobs, like `QueueWorker.take`.

        If the call is cancelled, any jobs that arrive for it afterwards are put back into the queue.
        """
        return await self._take(timeout, max_jobs)

    async def run(
        self,
        handler: Callable[[Job[Value]], object],
        *,
        concurrency: int = 1,
        prefetch: int = 0,
        until_empty: bool = False,
    ) -> None:
        """Calls the handler for each job in its own task, like `QueueWorker.run`.

        A handler that is not async blocks the event loop while it runs. If a job exceeds `job_timeout`, its task is
        cancelled. Cancelling `run` cancels all tasks and releases their jobs. No signal handlers are installed. To stop
        gracefully on SIGTERM, call `loop.add_signal_handler(signal.SIGTERM, worker.stop)`; Windows has neither.

        Raises:
            WorkerFailed: all tasks are three times `job_timeout` overdue although they were cancelled, or a pool has
                refused `submit` for two jobs in a row. A handler that blocks the event loop is only logged.
        """
        self._begin_run(handler, concurrency, prefetch)
        try:
            self._is_running = True
            await _Tasks(self, handler, concurrency, prefetch, until_empty).run()
        finally:
            self._is_running = self._is_stopping = False
        await self._end_run()

    async def flush(self, timeout: float | None = None) -> None:
        """Waits until all job outcomes reported so far are committed, like `QueueWorker.flush`."""
        await self._flush(timeout)

    async def close(self, timeout: float = CLOSE_TIMEOUT) -> None:
        """Commits the reported job outcomes and leaves the queue, like `QueueWorker.close`."""
        try:
            await self._leave(timeout)
        finally:
            if self._closed_reason is not None:
                await asyncio.to_thread(self._end_thread)

    async def __aenter__(self) -> AsyncQueueWorker[Value]:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:  # fmt: skip
        await self.close()


class _Tasks:
    """The state of one call of `run`: starts a task for each job, and reports the job's outcome when it ends."""

    def __init__(
        self,
        worker: AsyncQueueWorker,
        handler: Callable[[Job], object],
        concurrency: int,
        prefetch: int,
        until_empty: bool,
    ) -> None:
        self._worker = worker
        self._handler = handler
        self._pid = os.getpid()
        self._loop = asyncio.get_running_loop()
        self._post = post = LoopQueue(self._loop).post
        self._demand = Demand(
            concurrency, lambda jobs: post(partial(self._add, jobs)), lambda error: post(partial(self._end, error)),
            once=False, until_empty=until_empty, prefetch=Prefetch(prefetch), on_hang=self._on_hang,
        )  # fmt: skip
        self._pools = PoolWatch()
        self._line: deque[Job] = deque()
        """Jobs that have no task yet."""
        self._tasks: dict[asyncio.Task[None], Job] = {}
        self._interrupted: set[Job] = set()
        """Jobs whose tasks were cancelled at `job_timeout`, and still run."""
        self._run_task = asyncio.current_task()
        self._ended = asyncio.Event()
        self._is_cancelled = False
        self._has_failed = False
        self._error: BaseException | None = None

    async def run(self) -> None:
        worker = self._worker
        try:
            worker._ask(self._demand)
            await self._ended.wait()
            if self._has_failed:
                await self._abandon_tasks()
            else:
                await self._wait_for_tasks()
        except BaseException:
            worker._post(worker._loop.end, self._demand)
            self._cancel_tasks()
            await self._wait_for_tasks()  # before another worker gets their jobs
            raise
        finally:
            worker._post(worker._loop.cancel, self._demand)
        if self._error is not None:
            raise self._error

    async def _wait_for_tasks(self) -> None:
        while self._tasks:
            await asyncio.wait(self._tasks)

    def _cancel_tasks(self) -> None:
        self._is_cancelled = True
        for task in self._tasks:
            task.cancel()

    async def _abandon_tasks(self) -> None:
        """Leaves the queue with the running jobs in hand, and cancels their tasks."""
        await self._wait_briefly()
        await self._worker._leave(CLOSE_TIMEOUT)  # first, since a cancelled task releases its job
        self._cancel_tasks()
        await self._wait_briefly()

    async def _wait_briefly(self) -> None:
        if tasks := [task for task, job in self._tasks.items() if not job._is_hung]:
            await asyncio.wait(tasks, timeout=FAILURE_GRACE)

    def _on_hang(self, job: Job) -> None:
        """Ends the run if all tasks hang. The client's thread calls this, since the event loop may be blocked."""
        if job not in self._interrupted:  # if the loop runs again, the worker can go on
            sentence = "%r did not end within %s, and cannot be cancelled, since the event loop is blocked"
            log.error(sentence, job, self._worker._hang_time())
        elif self._demand.is_hung:
            self._fail(self._worker._hang_error(self._demand))

    def _fail(self, error: WorkerFailed) -> None:
        """Ends the run with an error. If the worker stops anyway, its pool may have got the same signal."""
        if self._worker._is_stopping:
            return
        log.error("the worker ends: %s", error)  # the error may never be printed, if a task or a pool does not end
        self._has_failed = True
        self._stop_with(error)

    def _end(self, error: ZBrokerError | None) -> None:
        if error is not None and self._error is None:
            self._error = clone_error(error)
        self._ended.set()

    def _add(self, jobs: list[Job]) -> None:
        self._line.extend(jobs)
        self._start_tasks()

    def _start_tasks(self) -> None:
        while self._line and len(self._tasks) < self._demand.limit:
            job = self._line.popleft()
            if self._is_cancelled or self._worker._is_stopping:
                job.release()
                continue
            task = self._loop.create_task(self._handle(job))
            self._tasks[task] = job
            task.add_done_callback(self._on_done)
            job._interrupt = partial(self._post, partial(self._interrupt, task))
            if job._timed_out:  # while the loop was blocked
                self._interrupt(task)

    def _interrupt(self, task: asyncio.Task[None]) -> None:
        if task.cancel():
            self._interrupted.add(self._tasks[task])

    def _on_done(self, task: asyncio.Task[None]) -> None:
        job = self._tasks.pop(task)
        job._interrupt = None
        if not job._is_settled:  # its handler never began
            job.release()
        self._demand.busy.pop(job, None)  # a prefetched job that was released is gone already
        self._interrupted.discard(job)
        if not self._line:
            self._loop.call_soon(self._worker._loop.wake)  # after the other tasks that are done, for one request
        self._start_tasks()

    async def _handle(self, job: Job) -> None:
        # Asked only now: after the task was made, another handler may have blocked the loop or stopped the worker.
        if job._is_prefetched and (self._worker._is_stopping or not self._worker._loop.start(self._demand, job)):
            return
        broken_pools = self._pools.broken_pools()
        try:
            result = self._handler(job) if self._worker._deserialize(job) else None
            if inspect.isawaitable(result):
                result = await result
            if result is not None:
                await _finish(result)
        except BaseException as error:
            exit_if_forked(self._pid, error)
            is_cancelled = isinstance(error, asyncio.CancelledError)
            # A loop that ends cancels all its tasks, and perhaps this one before `run`.
            is_ours = is_cancelled and (job._timed_out or (self._run_task is not None and self._run_task.cancelling()))
            if self._is_cancelled or is_ours or isinstance(error, KeyboardInterrupt):
                job.release()
            elif failure := self._pools.on_error(job, error, broken_pools):
                self._fail(failure)
            if not (is_cancelled or isinstance(error, Exception)):
                self._stop_with(error)
            return
        exit_if_forked(self._pid)
        try:
            if result is not None and not _is_begun(result):
                check_has_run(job, result)
            self._pools.on_success()
            job.ack()
        except InvalidRequest as error:
            self._stop_with(error)

    def _stop_with(self, error: BaseException) -> None:
        self._error = self._error or error
        self._worker.stop()


def _is_begun(result: object) -> bool:
    """Returns whether a result is an awaitable that runs by itself, such as a task or a delivery."""
    return inspect.isawaitable(result) and not inspect.iscoroutine(result)


async def _finish(result: object) -> None:
    """Waits for the work that a handler has returned, and raises its error."""
    for part in parts_of(result):
        if isinstance(part, Future):
            await asyncio.wrap_future(part)
        elif isinstance(part, Delivery | DeliveryGroup):
            await asyncio.to_thread(part.result)
        elif isinstance(part, AsyncDelivery | asyncio.Future):
            await part
        elif is_async_result(part):
            await _wait_for_pool(part)
            part.get()


async def _wait_for_pool(result: AsyncResult[object]) -> None:
    """Waits until a result is ready.

    The result of a process that was killed never is, and a thread of `asyncio.to_thread` would then prevent the exit.
    """
    if result.ready():
        return
    waiting, complete = Bridge().future()

    def wait() -> None:
        while not (result.ready() or waiting.cancelled()):
            result.wait(WAIT_MAX)
        complete()

    threading.Thread(target=wait, name="zbroker-pool-result", daemon=True).start()
    await waiting

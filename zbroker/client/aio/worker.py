"""`AsyncQueueWorker`: jobs out of a queue, by hand or for a handler that runs as tasks. Never polls a socket."""

from __future__ import annotations

import asyncio
import inspect
import os
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from types import TracebackType

from zbroker.base.forks import exit_if_forked
from zbroker.client.aio.bridge import LoopQueue, task_waiter
from zbroker.client.aio.producer import AsyncDelivery
from zbroker.client.producer.delivery import Delivery, DeliveryGroup
from zbroker.client.value_type import Value
from zbroker.client.worker.base_worker import BaseWorker, check_has_run, on_handler_failed, parts_of
from zbroker.client.worker.job import Job
from zbroker.client.worker.prefetch import Prefetch
from zbroker.client.worker.worker_loop import CLOSE_TIMEOUT, Demand
from zbroker.errors import InvalidRequest, ZBrokerError, clone_error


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
    """One `run`."""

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
            once=False, until_empty=until_empty, prefetch=Prefetch(prefetch),
        )  # fmt: skip
        self._line: deque[Job] = deque()
        """Jobs that have no task yet."""
        self._tasks: dict[asyncio.Task[None], Job] = {}
        self._run_task = asyncio.current_task()
        self._ended = asyncio.Event()
        self._is_cancelled = False
        self._error: BaseException | None = None

    async def run(self) -> None:
        worker = self._worker
        try:
            worker._ask(self._demand)
            await self._ended.wait()
            await self._wait_for_tasks()
        except BaseException:
            self._is_cancelled = True
            worker._post(worker._loop.end, self._demand)
            for task in self._tasks:
                task.cancel()
            await self._wait_for_tasks()  # before another worker gets their jobs
            raise
        finally:
            worker._post(worker._loop.cancel, self._demand)
        if self._error is not None:
            raise self._error

    async def _wait_for_tasks(self) -> None:
        while self._tasks:
            await asyncio.wait(self._tasks)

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
            job._interrupt = partial(self._post, task.cancel)  # type: ignore[arg-type]
            if job._timed_out:  # while the loop was blocked
                task.cancel()

    def _on_done(self, task: asyncio.Task[None]) -> None:
        job = self._tasks.pop(task)
        job._interrupt = None
        if not job._is_settled:  # its handler never began
            job.release()
        self._demand.busy.pop(job, None)  # a prefetched job that was released is gone already
        if not self._line:
            self._loop.call_soon(self._worker._loop.wake)  # after the other tasks that are done, for one request
        self._start_tasks()

    async def _handle(self, job: Job) -> None:
        # Asked only now: after the task was made, another handler may have blocked the loop or stopped the worker.
        if job._is_prefetched and (self._worker._is_stopping or not self._worker._loop.start(self._demand, job)):
            return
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
            else:
                on_handler_failed(job, error)
            if not (is_cancelled or isinstance(error, Exception)):
                self._stop_with(error)
            return
        exit_if_forked(self._pid)
        try:
            if result is not None and not _is_begun(result):
                check_has_run(job, result)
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

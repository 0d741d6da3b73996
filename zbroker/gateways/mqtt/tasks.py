"""Coroutines without an event loop, so that work with the cluster reads from top to bottom and still does no I/O."""

from __future__ import annotations

import types
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterable
from functools import partial
from typing import Any

from zbroker.errors import ZBrokerError
from zbroker.gateways.mqtt.interfaces import Host

Job = Coroutine[Any, Any, None]
Resume = Callable[[Any], None]


class Resignation(ZBrokerError):
    """The server has to end, and nothing is wrong with that: its node starts a new server."""


class FailOver(Resignation):
    """The server has to end because another is active, or may be."""


@types.coroutine
def result_of(begin: Callable[[Resume], object]) -> Generator[Any, Any, Any]:
    """Calls a function with a callback, and returns what the callback is given."""
    return (yield begin)


class Task:
    """A coroutine that was started."""

    __slots__ = ("job",)

    def __init__(self, job: Job) -> None:
        self.job = job

    @property
    def is_running(self) -> bool:
        """Whether the caller is this coroutine, or was called by it."""
        return isinstance(self.job, types.CoroutineType) and self.job.cr_running


class Tasks:
    """The coroutines of one server. `on_error` gets the `ZBrokerError` with which a coroutine ends."""

    def __init__(self, host: Host, on_error: Callable[[ZBrokerError], None]) -> None:
        self.host = host
        self._on_error = on_error
        self._tasks: dict[Task, None] = {}
        self._is_closed = False

    def spawn(self, job: Job) -> Task:
        """Starts a coroutine in the next turn."""
        task = Task(job)
        if self._is_closed:
            job.close()
        else:
            self._tasks[task] = None
            self.host.call_later(0, partial(self._step, task, None))
        return task

    def cancel(self, task: Task) -> None:
        """Ends a coroutine where it waits, or will wait next."""
        self._tasks.pop(task, None)
        if not task.is_running:
            task.job.close()

    def close(self) -> None:
        """Ends all coroutines, for good."""
        self._is_closed = True
        for task in list(self._tasks):
            self.cancel(task)

    def _step(self, task: Task, value: Any) -> None:
        if task not in self._tasks:
            return
        try:
            begin = task.job.send(value)
        except StopIteration:
            self._tasks.pop(task, None)
        except ZBrokerError as error:
            self._tasks.pop(task, None)
            self._on_error(error)
        else:
            if task in self._tasks:
                begin(partial(self._step, task))
            else:
                task.job.close()

    async def sleep(self, seconds: float) -> None:
        """Waits. With 0, it lets other work have a turn."""
        await result_of(lambda resume: self.host.call_later(seconds, partial(resume, None)))

    def repeat(self, seconds: float, action: Callable[[], None]) -> Task:
        """Calls a function again and again, with a pause before each call."""

        async def run() -> None:
            while True:
                await self.sleep(seconds)
                action()

        return self.spawn(run())

    async def gather(self, jobs: Iterable[Callable[[], Job]]) -> None:
        """Runs coroutines side by side to their end."""
        running = list(jobs)
        ended = Signal(self.host)

        async def run(begin: Callable[[], Job]) -> None:
            await begin()
            running.remove(begin)
            ended.notify()

        for begin in running:
            self.spawn(run(begin))
        await ended.until(lambda: not running)


class Signal:
    """Lets coroutines wait for a condition. Whoever may have fulfilled the condition calls `notify`."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._waiting: list[Resume] = []

    def notify(self) -> None:
        """Has the waiting coroutines check their conditions in the next turn."""
        while self._waiting:
            self._host.call_later(0, partial(self._waiting.pop(0), None))

    async def until(self, condition: Callable[[], object]) -> None:
        """Waits until a condition holds."""
        while not condition():
            await result_of(self._waiting.append)


class JobQueues:
    """Runs jobs in the order of their arrival, and at most `width` of each queue at a time."""

    def __init__(self, tasks: Tasks, width: int) -> None:
        self._tasks = tasks
        self._width = width
        self._waiting: dict[str, deque[Callable[[], Job]]] = {}
        self._workers: dict[str, int] = {}

    def add(self, queue: str, job: Callable[[], Job]) -> None:
        """Runs a job once its queue has room."""
        self._waiting.setdefault(queue, deque()).append(job)
        if self._workers.get(queue, 0) < self._width:
            self._workers[queue] = self._workers.get(queue, 0) + 1
            self._tasks.spawn(self._work(queue))

    def discard(self, queue: str, job: Callable[[], Job]) -> None:
        """Forgets a job, unless it has begun."""
        if job in self._waiting.get(queue, ()):
            self._waiting[queue].remove(job)

    async def _work(self, queue: str) -> None:
        jobs = self._waiting[queue]
        while jobs:
            await jobs.popleft()()
        self._workers[queue] -= 1
        if not self._workers[queue]:
            del self._workers[queue], self._waiting[queue]

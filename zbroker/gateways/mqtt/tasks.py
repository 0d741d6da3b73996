"""Runs the coroutines of one MQTT server, and defines the errors with which the server ends on purpose.

The server is pure, so its coroutines run on its `Host` and not on asyncio. A `ZBrokerError` that escapes from one of
them ends the server. `JobQueues` limits how many coroutines of one kind run at a time, such as the logins of one host,
or the reads of one partition. Its jobs and queues have nothing to do with zbroker's queues.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from zbroker.client.runner import Job, Runner, Task
from zbroker.errors import ZBrokerError
from zbroker.gateways.mqtt.interfaces import Host


class Resignation(ZBrokerError):
    """The server has to end, and nothing is wrong with that: its node starts a new server."""


class FailOver(Resignation):
    """The server has to end because another is active, or may be."""


class Tasks(Runner):
    """The coroutines of one server, and its host."""

    def __init__(self, host: Host, on_error: Callable[[ZBrokerError], None]) -> None:
        super().__init__(host, on_error)
        self.host = host

    def repeat(self, seconds: float, action: Callable[[], None]) -> Task:
        """Calls a function again and again, with a pause before each call."""

        async def run() -> None:
            while True:
                await self.sleep(seconds)
                action()

        return self.spawn(run())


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

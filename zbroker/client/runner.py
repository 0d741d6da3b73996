"""Runs coroutines without asyncio, so that the same code works in a real process and in the simulator.

Stream tasks and the MQTT server send many requests one after the other, which is easier to read with `await` than with
callbacks. But they must stay pure. So a coroutine waits only in `result_of`, which yields a function. The runner calls
that function with a callback, and resumes the coroutine when the callback is called. Timers and replies come from a
`Loop`. A `Job` here is just a coroutine, not a queue's job.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator, Iterable
from functools import partial
from typing import Any, NamedTuple, Protocol, TypeVar

from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import Buffer

RETRY_PAUSE_S = 0.1

T = TypeVar("T")
Job = Coroutine[Any, Any, None]
OnReply = Callable[[messages.Reply | ZBrokerError, Buffer | None], None]
Resume = Callable[[Any], None]


class Loop(Protocol):
    """Timers and the way to the cluster. Every callback comes in a later turn, so no coroutine runs within another."""

    def call_later(self, seconds: float, action: Callable[[], object]) -> None:
        """Makes a call later. With 0, that is after everything that is ready now."""

    def submit(self, message: messages.Request, body: Buffer | None, on_reply: OnReply) -> None:
        """Sends a request to the node that can answer it, and retries for a few seconds."""


@types.coroutine
def result_of(begin: Callable[[Resume], object]) -> Generator[Any, Any, Any]:
    """Calls a function with a callback, and returns what the callback is given."""
    return (yield begin)


class Task(NamedTuple):
    """A coroutine that was started."""

    job: Job


class Runner:
    """Coroutines that end together. `on_error` gets the `ZBrokerError` with which one of them ends.

    Each coroutine either runs, or waits for exactly one callback. The callback of a cancelled coroutine does nothing.
    """

    def __init__(self, loop: Loop, on_error: Callable[[ZBrokerError], None]) -> None:
        self._loop = loop
        self._on_error = on_error
        self._jobs: dict[Job, None] = {}  # no set, whose order would differ between two runs of a seed
        self._is_closed = False

    def spawn(self, job: Job) -> Task:
        """Starts a coroutine in the next turn."""
        if self._is_closed:
            job.close()
        else:
            self._jobs[job] = None
            self._loop.call_later(0, partial(self._resume, job, None))
        return Task(job)

    def cancel(self, task: Task) -> None:
        """Ends a coroutine where it waits, or will wait next."""
        job = task.job
        self._jobs.pop(job, None)
        if not (isinstance(job, types.CoroutineType) and job.cr_running):
            job.close()

    def close(self) -> None:
        """Ends all coroutines, for good."""
        self._is_closed = True
        for job in list(self._jobs):
            self.cancel(Task(job))

    def _resume(self, job: Job, value: Any) -> None:
        if job not in self._jobs:
            return
        try:
            begin = job.send(value)
        except StopIteration:
            self._jobs.pop(job, None)
        except ZBrokerError as error:
            self._jobs.pop(job, None)
            self._on_error(error)
        else:
            if job in self._jobs:
                begin(partial(self._resume, job))
            else:
                job.close()

    async def sleep(self, seconds: float) -> None:
        """Waits. With 0, it lets other work have a turn."""
        await result_of(lambda resume: self._loop.call_later(seconds, partial(resume, None)))

    async def side_by_side(self, jobs: Iterable[Callable[[], Coroutine[Any, Any, T]]]) -> list[T]:
        """Runs coroutines to their end, and returns their results. An error goes to `on_error` at once."""
        begins, ended = list(jobs), Signal(self._loop)
        results: dict[int, T] = {}

        async def run(index: int) -> None:
            results[index] = await begins[index]()
            ended.notify()

        for index in range(len(begins)):
            self.spawn(run(index))
        await ended.until(lambda: len(results) == len(begins))
        return [results[index] for index in sorted(results)]

    async def send_until_answered(
        self, message: messages.Request, body: Buffer | None, may_retry: Callable[[ZBrokerError], bool]
    ) -> tuple[Any, Buffer | None]:
        """Returns a request's reply, and the frame behind it. After a retriable error, `may_retry` decides."""
        may_be_applied = False
        while True:
            outcome, frame = await result_of(lambda resume: self._loop.submit(message, body, lambda *two: resume(two)))
            if not isinstance(outcome, ZBrokerError):
                return outcome, frame
            # A refusal of the last attempt says nothing about an earlier attempt that got no answer.
            may_be_applied = may_be_applied or outcome.outcome_unknown
            if not (outcome.retriable and may_retry(outcome)):
                outcome.outcome_unknown = may_be_applied
                raise outcome
            await self.sleep(RETRY_PAUSE_S)


class Signal:
    """Lets coroutines wait for a condition. Whoever may have fulfilled the condition calls `notify`."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._waiting: list[Resume] = []

    def notify(self) -> None:
        """Has the waiting coroutines check their conditions in the next turn."""
        while self._waiting:
            self._loop.call_later(0, partial(self._waiting.pop(0), None))

    async def until(self, condition: Callable[[], object]) -> None:
        """Waits until a condition holds."""
        while not condition():
            await result_of(self._waiting.append)

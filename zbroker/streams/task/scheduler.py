"""Runs the coroutines of one task, without a thread, a socket or asyncio.

A task fetches, commits and delivers at the same time, and each of these is a coroutine. A coroutine waits for a
condition, for a time, or for the reply to a request. The `Scheduler` is a small event loop for them, which does nothing
by itself: its owner calls `step` when `wake_at` has come. So one thread can drive many tasks, and a task's coroutines
never run at the same moment and need no locks.

The clock, the network and the files all come from the `Host`: a worker, `App.simulate`, or a simulated cluster. So the
same code runs in production and in tests with simulated time.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from math import inf
from typing import Any, NoReturn, Protocol

from zbroker.client.runner import OnReply, Runner, T, result_of
from zbroker.errors import TopicChanged, UnknownTopic, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import Buffer
from zbroker.streams.operators.base import Job
from zbroker.streams.state_store import LocalStore

TOPIC_GONE = (UnknownTopic, TopicChanged)


class Host(Protocol):
    """The world around tasks."""

    name: str
    """For people: the machine and the process."""

    def clock(self) -> float:
        """Monotonic seconds."""

    def wall_time(self) -> int:
        """Returns the time in ms since the epoch."""

    def submit(self, message: messages.Request, body: Buffer | None, on_reply: OnReply) -> None:
        """Sends a request to the node that can answer it, and retries for a few seconds."""

    def metadata_version(self) -> int:
        """A number that changes when topics may have changed."""

    def new_nonce(self) -> bytes:
        """Random bytes that no other owner of a task has."""

    def open_store(self, name: str) -> LocalStore:
        """The local store of a task, which no other process uses until it is closed."""

    def run_jobs(self, jobs: Sequence[Job]) -> None:
        """Runs the application's async functions side by side."""

    def warn(self, sentence: str) -> None:
        """Logs a problem."""


def _never() -> bool:
    return False


def _raise(error: ZBrokerError) -> NoReturn:
    raise error


class Scheduler(Runner):
    """The coroutines of one task. They run only within `step`, through which their exceptions pass.

    A task has few coroutines, and they share most of its state. So they do not notify each other: all conditions are
    checked again whenever one of them has run.

    Attributes:
        wake_at: when `step` has something to do.
        problems: why requests are being repeated, by their partition.
        patient: whether requests are repeated until they are answered.
    """

    def __init__(self, host: Host, *, patient: bool = True) -> None:
        super().__init__(self, _raise)
        self.host = host
        self.patient = patient
        self.wake_at = inf
        self.problems: dict[str, str] = {}
        self._waiting: dict[Callable[[], object], tuple[Callable[[], object], float]] = {}
        """Each callback, with the condition and the time at either of which it is due."""

    def call_later(self, seconds: float, action: Callable[[], object]) -> None:
        """Has `step` call a function after some seconds."""
        self._waiting[partial(action)] = _never, (self.host.clock() + seconds if seconds else -inf)
        self.wake()

    def submit(self, message: messages.Request, body: Buffer | None, on_reply: OnReply) -> None:
        """Sends a request through the host. `on_reply` is called within a later `step`."""
        answers: list[Any] = []

        def on_answer(*answer: object) -> None:
            answers.append(answer)
            self.wake()

        self._waiting[lambda: on_reply(*answers[0])] = answers.__len__, inf
        try:
            self.host.submit(message, body, on_answer)
        except ZBrokerError as error:  # the client has ended, which the coroutine has to learn
            on_answer(error, None)

    def start(self, function: Callable[[Scheduler], Coroutine[Any, Any, T]]) -> list[T]:
        """Starts a coroutine function. Returns a list that gets its result."""
        results: list[T] = []

        async def run() -> None:
            results.append(await function(self))

        self.spawn(run())
        return results

    def wake(self) -> None:
        """Has the conditions checked soon."""
        self.wake_at = -inf

    def step(self) -> None:
        """Resumes each coroutine at most once, so that other tasks can run too."""
        now, self.wake_at = self.host.clock(), inf
        for action, (condition, deadline) in list(self._waiting.items()):
            if deadline > now and not condition():
                self.wake_at = min(self.wake_at, deadline)
                continue
            self.wake()  # the coroutine may fulfil the condition of another
            del self._waiting[action]
            action()

    def close(self) -> None:
        """Ends all coroutines, for good."""
        super().close()
        self._waiting.clear()
        self.wake_at = inf

    async def until(self, condition: Callable[[], object], deadline: float = inf) -> None:
        """Waits until a condition holds, or until a time. The other coroutines may run first in any case."""
        await result_of(lambda resume: self._waiting.setdefault(partial(resume, None), (condition, deadline)))

    async def sleep_until(self, deadline: float) -> None:
        """Waits until a time."""
        await self.until(_never, deadline)

    async def gather(self, coroutines: Iterable[Callable[[], Coroutine[Any, Any, Any]]]) -> list[Any]:
        """Runs coroutines side by side to their end. Returns their results, or raises the first of their errors."""

        async def outcome_of(begin: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
            try:
                return await begin()
            except ZBrokerError as error:
                return error

        results = await self.side_by_side(partial(outcome_of, begin) for begin in coroutines)
        for result in results:
            if isinstance(result, ZBrokerError):
                raise result
        return results

    async def exchange(self, message: messages.Request, body: Buffer | None = None) -> tuple[Any, Buffer | None]:
        """Returns a request's reply, and the frame behind it. Raises the errors that a retry cannot mend."""
        name = f"{message.topic}/{message.partition}" if hasattr(message, "topic") else "the cluster"  # type: ignore[union-attr]

        def may_retry(error: ZBrokerError) -> bool:
            self.problems.setdefault(name, f"{name}: {error}")
            return self.patient and not isinstance(error, TOPIC_GONE)

        try:
            return await self.send_until_answered(message, body, may_retry)
        finally:
            self.problems.pop(name, None)

    async def request(self, message: messages.Request) -> Any:
        """A request's reply."""
        return (await self.exchange(message))[0]

"""Coroutines without an event loop, so that a task reads from top to bottom and still does no I/O.

A coroutine waits for a condition or a time. `Scheduler.step` resumes the coroutines whose wait is over. Everything
outside comes from the `Host`: a worker, `App.simulate`, or a simulated cluster.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator, Iterable, Sequence
from math import inf
from typing import Any, Protocol

from zbroker.errors import TopicChanged, UnknownTopic, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import Buffer
from zbroker.streams.operators.base import Job
from zbroker.streams.state_store import LocalStore

RETRY_PAUSE = 0.1
TOPIC_GONE = (UnknownTopic, TopicChanged)

Wait = tuple[Callable[[], object], float]
OnReply = Callable[[messages.Reply | ZBrokerError, Buffer | None], None]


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


class Scheduler:
    """The coroutines of one task.

    Attributes:
        wake_at: when `step` has something to do.
        problems: why requests are being repeated, by their partition.
        patient: whether requests are repeated until they are answered.
    """

    def __init__(self, host: Host, *, patient: bool = True) -> None:
        self.host = host
        self.patient = patient
        self.wake_at = inf
        self.problems: dict[str, str] = {}
        self._waiting: dict[Coroutine[Any, Any, None], Wait] = {}

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Starts a coroutine at the next step."""
        self._waiting[coroutine] = (bool, -inf)
        self.wake()

    def wake(self) -> None:
        """Has the conditions checked soon."""
        self.wake_at = -inf

    def step(self) -> None:
        """Resumes each coroutine at most once, so that other tasks get their turn. Their exceptions pass through."""
        now, self.wake_at = self.host.clock(), inf
        for coroutine, (condition, deadline) in list(self._waiting.items()):
            if deadline > now and not condition():
                self.wake_at = min(self.wake_at, deadline)
                continue
            self.wake()  # the coroutine may fulfil the condition of another
            del self._waiting[coroutine]
            try:
                self._waiting[coroutine] = coroutine.send(None)
            except StopIteration:
                continue

    def close(self) -> None:
        """Ends all coroutines."""
        while self._waiting:
            self._waiting.popitem()[0].close()
        self.wake_at = inf

    @types.coroutine
    def until(self, condition: Callable[[], object], deadline: float = inf) -> Generator[Wait, None, None]:
        """Waits until a condition holds, or until a time."""
        yield condition, deadline

    async def sleep(self, seconds: float) -> None:
        """Waits for so long."""
        await self.sleep_until(self.host.clock() + seconds)

    async def sleep_until(self, deadline: float) -> None:
        """Waits until a time."""
        await self.until(lambda: False, deadline)

    async def gather(self, coroutines: Iterable[Callable[[], Coroutine[Any, Any, Any]]]) -> list[Any]:
        """Runs coroutines side by side to their end. Returns their results, or raises the first of their errors."""
        outcomes: dict[int, Any] = {}

        async def run(index: int, begin: Callable[[], Coroutine[Any, Any, Any]]) -> None:
            try:
                outcomes[index] = await begin()
            except ZBrokerError as error:
                outcomes[index] = error

        count = 0
        for count, begin in enumerate(coroutines, 1):
            self.spawn(run(count, begin))
        await self.until(lambda: len(outcomes) == count)
        results = [outcomes[index] for index in sorted(outcomes)]
        for result in results:
            if isinstance(result, ZBrokerError):
                raise result
        return results

    async def exchange(self, message: messages.Request, body: Buffer | None = None) -> tuple[Any, Buffer]:
        """A request's reply, and the frame behind it. Raises the errors that a retry cannot mend."""
        place = f"{message.topic}/{message.partition}" if hasattr(message, "topic") else "the cluster"  # type: ignore[union-attr]
        outcomes: list[tuple[Any, Buffer]] = []

        def on_reply(outcome: messages.Reply | ZBrokerError, frame: Buffer | None) -> None:
            outcomes.append((outcome, frame or b""))
            self.wake()

        while True:
            self.host.submit(message, body, on_reply)
            await self.until(outcomes.__len__)
            outcome, frame = outcomes.pop()
            known = self.problems.pop(place, None)
            if not isinstance(outcome, ZBrokerError):
                return outcome, frame
            if not (outcome.retriable and self.patient) or isinstance(outcome, TOPIC_GONE):
                raise outcome
            self.problems[place] = known or f"{place}: {outcome}"
            await self.sleep(RETRY_PAUSE)

    async def request(self, message: messages.Request, body: Buffer | None = None) -> Any:
        """A request's reply."""
        return (await self.exchange(message, body))[0]

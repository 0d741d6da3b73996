"""Spreads long work for clients over several turns of the node's loop, so that one request cannot hold up the node.

Checking a batch of a million records at once, for example, would delay heartbeats and all other clients. Such work is a
*job* here, which has nothing to do with a queue's jobs. It is an iterator that does a small step at a time, and yields
the step's estimated cost in microseconds. Jobs run at once while the budget lasts, and otherwise on later ticks, which
are then due after 1 ms. One client's jobs run in order, and the clients take turns.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

Job = Iterator[int]

BUDGET_US = 8_000
"""No further step begins once the steps since the last tick have cost so much."""
BATCH_US, ITEM_US, BYTES_A_US = 40, 1, 500
"""For estimates: the µs to check or append a batch, the µs for a record or a name, and the bytes unpacked in one µs."""


class Backlog:
    """The unfinished jobs of one node's clients.

    Attributes:
        jobs: by client, in the order of their turns; clients without any are left out.
        now, wall: the time of the step that runs; ms, monotonic and since the epoch.
    """

    def __init__(self) -> None:
        self.jobs: dict[bytes, deque[Job]] = {}
        self.now = self.wall = 0
        self._spent = 0

    @property
    def due(self) -> int | None:
        """When `on_tick` is wanted, monotonic ms."""
        return self.now + 1 if self.jobs else None

    def add(self, client: bytes, job: Job, now: int, wall: int) -> None:
        """Runs a job as far as the budget allows. The job answers its request, and raises nothing."""
        was_idle = not self.jobs  # else this may be a step's own doing, and a job cannot be entered twice
        self.jobs.setdefault(client, deque()).append(job)
        if was_idle:
            self._run(max(now, self.now), wall)

    def call(self, client: bytes, function: Callable[[], None], cost: int) -> None:
        """Adds a job of one step, which needs no time."""

        def job() -> Job:
            function()
            self._spent += cost
            yield from ()

        self.add(client, job(), self.now, self.wall)

    def on_tick(self, now: int, wall: int) -> None:
        """Renews the budget, and spends it."""
        self._spent = 0
        self._run(now, wall)

    def _run(self, now: int, wall: int) -> None:
        self.now, self.wall = now, wall
        while self.jobs and self._spent < BUDGET_US:
            client, jobs = next(iter(self.jobs.items()))
            cost = next(jobs[0], None)
            if cost is None:
                jobs.popleft()
            else:
                self._spent += cost
            del self.jobs[client]
            if jobs:
                self.jobs[client] = jobs

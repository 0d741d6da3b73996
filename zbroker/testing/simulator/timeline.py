"""Simulated time: a queue of actions, and a trace of what happened.

The earliest action comes first. Of two that are due at the same time, the one that was scheduled first comes first, so
that a run depends on nothing but its seed. Two runs are compared by the digest of their traces.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from hashlib import blake2b
from heapq import heappop, heappush
from random import Random

MS = 1000
SECOND = 1_000_000
"""Microseconds."""
DIGESTED_AT_ONCE = 200
"""Lines."""


class Timeline:
    """A queue of actions over simulated time.

    Attributes:
        now: microseconds since the simulation began.
        steps: how many actions have run.
    """

    def __init__(self) -> None:
        self.now = 0
        self.steps = 0
        self._queue: list[tuple[int, int, Callable[[], object]]] = []
        self._asked = 0

    def at(self, time: int, action: Callable[[], object]) -> None:
        """Schedules an action for a time; a time that has passed means now."""
        self._asked += 1
        heappush(self._queue, (time if time > self.now else self.now, self._asked, action))

    def after(self, delay: int, action: Callable[[], object]) -> None:
        """Schedules an action after so many microseconds."""
        self.at(self.now + delay, action)

    def repeat(
        self, rng: Random, goes_on: Callable[[], bool], action: Callable[[], object], pause: tuple[int, int]
    ) -> None:
        """Runs an action after each random pause of this range, for as long as `goes_on` says."""

        def act() -> None:
            if goes_on():
                action()
                self.repeat(rng, goes_on, action, pause)

        self.after(rng.randint(*pause), act)

    def step(self, until: int) -> bool:
        """Runs the next action. Where none is due by `until`, time advances to it, and the answer is False."""
        if not self._queue or self._queue[0][0] > until:
            self.now = max(self.now, until)
            return False
        self.now, _, action = heappop(self._queue)
        self.steps += 1
        action()
        return True

    def run(self, until: int) -> None:
        """Runs everything that is due up to a time."""
        while self.step(until):
            pass


class Trace:
    """What has happened, as lines for people and as one digest.

    Args:
        keep: how many of the last lines to keep, None for all.
    """

    def __init__(self, timeline: Timeline, keep: int | None = 400) -> None:
        self._entries: deque[tuple[int, str, str]] = deque(maxlen=keep)
        self._timeline = timeline
        self._digest = blake2b(digest_size=16)
        self._undigested: list[str] = []

    def note(self, who: str, what: str) -> None:
        """Adds a line: the node or client, and what it did or what happened to it."""
        now = self._timeline.now
        self._entries.append((now, who, what))
        undigested = self._undigested
        undigested.append(f"{now} {who} {what}")
        if len(undigested) >= DIGESTED_AT_ONCE:
            self._digest_now()

    def _digest_now(self) -> None:
        self._digest.update("\n".join(["", *self._undigested]).encode())
        self._undigested.clear()

    @property
    def lines(self) -> list[str]:
        """The last lines, with times in seconds."""
        return [f"{at / SECOND:11.6f} {who:<8} {what}" for at, who, what in self._entries]

    @property
    def digest(self) -> str:
        """Equal for two runs in which the same happened in the same order."""
        self._digest_now()
        return self._digest.hexdigest()

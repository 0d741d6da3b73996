"""Spreads the opening and deleting of a large topic's partitions over several turns of the node's loop.

Thousands of them at once would keep the node from answering clients and peers. So only `STEPS_A_TICK` are opened or
deleted right away. The others wait in order, and each tick takes as many again.

That holds only while the node serves, when any partition that it opens is a new one. A node that starts or stops does
everything at once: it may call its shutdown clean only if it has recovered every log.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

STEPS_A_TICK = 64

Step = Callable[[int], None]
"""Takes the time: ms, monotonic."""


class Pacer:
    """Counts the steps since the last tick, and keeps those that are too many.

    Attributes:
        deferred: the steps that wait for a tick, which is due at once.
    """

    def __init__(self) -> None:
        self.deferred: deque[Step] = deque()
        self._is_on = False
        self._taken = 0

    def start(self) -> None:
        """The node serves."""
        self._is_on = True

    def stop(self, now: int) -> None:
        """Takes all steps that wait, and defers no more."""
        self._is_on = False
        while self.deferred:
            self.deferred.popleft()(now)

    def defers(self, step: Step) -> bool:
        """Whether a step is kept for later. If not, the caller takes it now."""
        if self._is_on and self._taken >= STEPS_A_TICK:
            self.deferred.append(step)
            return True
        self._taken += 1
        return False

    def on_tick(self, now: int) -> None:
        """Takes the next steps."""
        for _ in range(min(STEPS_A_TICK, len(self.deferred))):
            self._taken = 0  # so that it is not deferred again
            self.deferred.popleft()(now)
        self._taken = STEPS_A_TICK if self.deferred else 0

"""What replication needs of its surroundings. Owns no behaviour; a broker implements these, and tests do."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from zbroker.protocol.batch import Buffer
from zbroker.protocol.peer_messages import AppendEntries, AppendEntriesReply


class SendAppendEntries(Protocol):
    """Sends to a follower; may be lost without a word, and may arrive late or after later ones were lost."""

    def __call__(self, node: str, message: AppendEntries, batches: Sequence[Buffer]) -> None: ...


class SendAppendEntriesReply(Protocol):
    """Answers the leader; as unreliable."""

    def __call__(self, message: AppendEntriesReply) -> None: ...


class Waiter(Protocol):
    """The leader of a partition, which waits until it may send more catch-up."""

    def on_throttle_released(self, node: str) -> None:
        """There may be room now for catch-up on its way to a node."""


class CatchUpThrottle:
    """Limits the catch-up in flight to one node, over all partitions, so that live batches never queue behind more.

    A leader that finds no room gets its turn when `wake_waiting` is called; `release` calls no leader.

    >>> budget = CatchUpThrottle(100)
    >>> budget.acquire(80), budget.acquire(80), budget.free
    (True, False, 20)
    >>> budget.release(80); budget.free
    100

    Attributes:
        heard_at: when the node last answered for any partition; ms, monotonic.
        first_write_at: when it last confirmed its first records of any partition; ms, monotonic.
        allowance: ms that leaders wait longer for the node at present, because nodes are busy.
        pauses_alone: the node is the only one that has paused lately.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.heard_at = -1_000_000
        self.first_write_at = -1_000_000
        self.allowance = 0
        self.pauses_alone = False
        self.used = 0
        self._waiting: dict[tuple[Waiter, str], int] = {}

    @property
    def free(self) -> int:
        """How much more may be on its way."""
        return self.limit - self.used

    def acquire(self, size: int) -> bool:
        """Whether `size` more may be sent; a budget of which nothing is used lets any size pass."""
        if self.used and self.used + size > self.limit:
            return False
        self.used += size
        return True

    def acquire_or_wait(self, size: int, waiter: Waiter, node: str, *, has_some: bool) -> bool:
        """As `acquire`. Where there is no room, `wake_waiting` calls the waiter later.

        Args:
            has_some: it has something on its way already, and so lets others go first.
        """
        if not (has_some and self._waiting) and self.acquire(size):
            return True
        self._waiting[waiter, node] = size
        return False

    def release(self, size: int) -> None:
        """What arrived, or will never arrive."""
        self.used -= size
        assert self.used >= 0, self.used

    def wake_waiting(self) -> None:
        """Calls the waiters in order, each once, while there is room."""
        for waiter, node in list(self._waiting):
            if self.used and self.used + self._waiting[waiter, node] > self.limit:
                return
            del self._waiting[waiter, node]
            waiter.on_throttle_released(node)

"""Measures the process's memory, and notices when connections use more than the limit.

The broker counts the requests and replies in flight itself, and refuses more than `limits: memory`. But libzmq keeps
the frames of a message until the message is complete, and the broker cannot count those. This module notices them.

The limit is `2 * limits.memory + SPARE_BYTES` of growth since the start. Beyond it, the caller closes connections. A
*stranger* is a connection that sends much data without having finished the handshake of a cluster with keys.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.base.system.memory import resident_bytes, trim_heap
from zbroker.node.limits import descriptors

SPARE_BYTES = 256 << 20
"""Memory that a node needs beyond `limits: memory`: indexes, queues of small messages, the interpreter."""
CONNECTION_BYTES = 40 << 10
"""Memory that libzmq needs for an idle connection. `descriptors` limits the number of connections."""

PAUSE_MS = 300
"""How long memory is not checked after a connection was closed."""
GROWTH_A_MS = 2 << 20
"""The fastest growth of the process's memory, in bytes a millisecond: faster than libzmq can read from any network."""

GROWTH_BYTES = 4 << 20
"""Growth beyond the peak so far that makes the node look for strangers."""


class MemoryGuard:
    """Compares the growth of the process's memory since its start with the limit."""

    def __init__(self, limit: int, measure: Callable[[], int] = resident_bytes) -> None:
        """`limit` is the configured `limits: memory`, in bytes; `measure` returns the process's memory."""
        self.set_limit(limit)
        self._measure = measure
        self._baseline = measure()
        self._check_at = 0
        self._peak = 0

    def set_limit(self, limit: int) -> None:
        """Sets the bytes that requests and replies in flight may have."""
        self.allowed = limit * 2 + SPARE_BYTES

    def is_exceeded(self, now: int) -> bool:
        """Whether connections must be closed to free memory.

        Args:
            now: monotonic, ms. The memory is measured only if it can have reached the limit since the last measurement.
        """
        if now < self._check_at:
            return False
        used = self.used()
        if used > self.allowed:
            trim_heap()
            used = self.used() - CONNECTION_BYTES * descriptors.lowest_free()
        if used > self.allowed:
            return True
        self._check_at = now + (self.allowed - used) // GROWTH_A_MS
        return False

    def has_grown(self) -> bool:
        """Whether the memory has reached a new peak since the last call, or is beyond the limit."""
        used = self.used()
        if used < min(self._peak + GROWTH_BYTES, self.allowed):
            return False
        self._peak = used
        return True

    def on_strangers_closed(self, now: int) -> None:
        """Their memory is about to be freed, and does not count as a peak."""
        self._peak = 0
        if self.used() < 2 * self.allowed:  # a stream of strangers must not cover for an endless message
            self.pause(now)

    def used(self) -> int:
        """Memory beyond the baseline, in bytes."""
        return self._measure() - self._baseline

    def pause(self, now: int) -> None:
        """A connection was closed: gives libzmq time to free its memory before the next check."""
        self._check_at = now + PAUSE_MS

    def reset_baseline(self) -> None:
        """Makes the present memory the baseline. The allocator keeps freed memory, but will use it again."""
        self._baseline = max(self._baseline, self._measure())

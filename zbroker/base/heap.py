"""Keeps the memory of a server that runs for years close to what it uses.

Two things would otherwise keep a process at its peak. glibc's allocator holds on to freed memory, and a server with
raised thresholds for the garbage collector almost never collects old reference cycles.
"""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Callable, Iterable
from typing import Protocol

from zbroker.base.system.memory import trim_heap

INTERVAL_MIN = 5.0
"""Seconds between two runs of a chore, at least."""
COLLECTION_PAUSE = 1000
"""After a collection, this many times its CPU time passes before the next, since the process stands still for it."""
TRIM_PAUSE = 100
"""After returning memory, this many times its CPU time passes. It takes long only if there is much to return."""
GARBAGE_GROWTH = 1.25
"""By how much Python's allocations have to grow before a full collection, which visits every object."""


class Cache(Protocol):
    """A function under `functools.lru_cache`."""

    def cache_info(self) -> object:
        """Returns counts that change with each use."""

    def cache_clear(self) -> None:
        """Forgets all results."""


class HeapKeeper:
    """Collects reference cycles and returns freed memory, in a small share of the time.

    Args:
        clock: monotonic seconds.
        cpu_clock: the calling thread's CPU seconds. On a busy machine, wall time would put the chores off for minutes.
        caches: each is emptied when it has not been used between two returns of memory.
    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], float] = time.thread_time,
        *,
        caches: Iterable[Cache] = (),
    ) -> None:
        self._uses = {cache: cache.cache_info() for cache in caches}
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._fewest_blocks = sys.getallocatedblocks()
        """The fewest allocations that were seen since the last collection."""
        self._collect_at = self._trim_at = clock() + INTERVAL_MIN

    def on_tick(self) -> None:
        """Runs the chores that are due."""
        now = self._clock()
        if now >= self._collect_at:
            self._collect_at = self._run(self._collect_if_grown, COLLECTION_PAUSE)
        if now >= self._trim_at:
            self._trim_at = self._run(self._trim, TRIM_PAUSE)

    def _run(self, chore: Callable[[], None], pause_factor: int) -> float:
        """Runs a chore, and returns when it is due again."""
        began = self._cpu_clock()
        chore()
        return self._clock() + max(INTERVAL_MIN, pause_factor * (self._cpu_clock() - began))

    def _trim(self) -> None:
        for cache, uses in self._uses.items():
            if cache.cache_info() == uses:
                cache.cache_clear()
            self._uses[cache] = cache.cache_info()
        trim_heap()

    def _collect_if_grown(self) -> None:
        blocks = sys.getallocatedblocks()
        if blocks > GARBAGE_GROWTH * self._fewest_blocks:
            gc.collect()
            self._fewest_blocks = sys.getallocatedblocks()
        else:
            self._fewest_blocks = min(self._fewest_blocks, blocks)

"""Tells from another thread whether a single call of one of the application's functions has lasted too long.

A worker whose function hangs should leave the app's group, so that other workers take over its tasks. A worker that is
only busy with many calls should stay. The worker calls `report` after each pass of its loop.

A task may make thousands of calls between two reports. Counting them would slow every record down. So the watcher looks
at the worker's stack: each call has a frame of its own, and another frame than at the last look means that a call has
returned. Async calls are not on that stack, and are counted.
"""

from __future__ import annotations

import sys
import threading
import time
from types import FrameType

from zbroker.streams.operators.base import Halt


class StuckWatch:
    """Watches the thread that creates it."""

    def __init__(self, limit_s: float, halt: Halt) -> None:
        self.limit_s = limit_s
        self._halt = halt
        self._thread_id = threading.get_ident()
        self._alive_at = time.monotonic()
        self._call: FrameType | None = None
        self._async_calls = halt.async_calls

    def report(self) -> None:
        """Records that the watched thread is between two calls."""
        self._alive_at = time.monotonic()

    def is_stuck(self) -> bool:
        """Returns whether no call has begun or returned within the limit. Call it several times a second."""
        call = self._running_call() or self._call
        async_calls = self._halt.async_calls
        if call is not self._call or async_calls != self._async_calls:
            self._call = call  # while it is held here, no later call can get the same frame
            self._async_calls = async_calls
            self.report()
        return time.monotonic() - self._alive_at > self.limit_s

    def _running_call(self) -> FrameType | None:
        """Returns the frame of the outermost function that a task has called and that is not zbroker's."""
        frame = sys._current_frames().get(self._thread_id)
        stack = []
        while frame is not None:
            stack.append(frame)
            frame = frame.f_back
        is_in_task = False
        for frame in reversed(stack):
            module = str(frame.f_globals.get("__name__"))
            if is_in_task and not module.startswith("zbroker."):
                return frame
            is_in_task = is_in_task or module.startswith("zbroker.streams.task.")
        return None

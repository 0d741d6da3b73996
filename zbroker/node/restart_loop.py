"""Starts a child process again whenever it ends, after a pause that grows while it keeps ending early.

Without the pause, a process that fails at its start would take a processor and flood the log. Gateways use the loop,
and services use only `next_pause`.
"""

from __future__ import annotations

import time
from collections.abc import Callable

PAUSE_MIN_S = 0.1


def next_pause(pause_s: float, ran_s: float, pause_max_s: float) -> float:
    """Returns the pause after a run. It grows with each short run, and a long run resets it.

    >>> [round(next_pause(pause, 0, 30), 1) for pause in (0, 0.1, 0.3, 25.5)], next_pause(30, 31, 30)
    ([0.1, 0.3, 0.7, 30], 0.1)
    """
    if ran_s > pause_max_s:
        return PAUSE_MIN_S
    return min(2 * pause_s + PAUSE_MIN_S, pause_max_s)


def keep_running(run_once: Callable[[], None], wait: Callable[[float], bool], pause_max_s: float) -> None:
    """Runs a process again and again.

    Args:
        run_once: runs it until it ends.
        wait: waits for so many seconds. Returns True if the loop is to end.
    """
    pause = 0.0
    while not wait(pause):
        started = time.monotonic()
        run_once()
        pause = next_pause(pause, time.monotonic() - started, pause_max_s)

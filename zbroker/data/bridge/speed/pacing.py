"""Provides the clock of `--speed`, which says when each record of a replay is due. Pure.

Times are monotonic seconds. At speed 2, a record whose timestamp is 10 s after the first record's is due 5 s after the
clock has started. Bridges that replay the same period share a clock, so that their feeds stay in step. A *reader* is
the program that takes a bridge's messages.
"""

from __future__ import annotations

import threading
from collections.abc import Hashable, Mapping
from math import inf

from zbroker.data.bridge.settings import BridgeSettings


class Pace:
    """The clock of one or several bridges. It starts once all are ready, at the earliest of their first records.

    All times count from that moment, so that delays do not add up. The clock stands while a bridge lacks its reader.
    """

    def __init__(self, speed: float, bridges: int = 1) -> None:
        self._seconds_per_ms = 0.001 / speed
        self._bridges = bridges
        self._firsts: dict[Hashable, float] = {}
        self._start: tuple[float, float] | None = None
        """The first timestamp, and the time at which it was due. That time moves on by each pause of the clock."""
        self._deserted: set[Hashable] = set()
        self._stands_since = inf
        self._lock = threading.Lock()

    @property
    def is_running(self) -> bool:
        return self._start is not None

    @property
    def is_shared(self) -> bool:
        return self._bridges > 1

    @property
    def is_standing(self) -> bool:
        """Whether the clock has started, and waits for a reader that has left."""
        return bool(self._deserted)

    def on_reader(self, bridge: Hashable, now: float, *, is_missing: bool) -> None:
        """Notes whether a bridge has records and nobody to send them to."""
        with self._lock:
            if self._start is None:
                if is_missing:
                    self._firsts.pop(bridge, None)
            elif is_missing:
                self._deserted.add(bridge)
                self._stands_since = min(self._stands_since, now)
            elif bridge in self._deserted:
                self._deserted.remove(bridge)
                if not self._deserted:
                    first, began = self._start
                    self._start = first, began + now - self._stands_since
                    self._stands_since = inf

    def on_ready(self, bridge: Hashable, first: int | None, now: float) -> None:
        """Notes that a bridge could send its first record, which has the timestamp `first`, or that it has none."""
        with self._lock:
            self._firsts[bridge] = inf if first is None else first
            earliest = min(self._firsts.values())
            if self._start is None and len(self._firsts) >= self._bridges and earliest < inf:
                self._start = earliest, now

    def time_of(self, timestamp: int) -> float:
        """Returns when a record is due."""
        assert self._start is not None
        first, began = self._start
        return began + (timestamp - first) * self._seconds_per_ms

    def due_until(self, now: float) -> float:
        """Returns the latest timestamp that is due."""
        with self._lock:
            if self._start is None:
                return -inf
            first, began = self._start
            return first + (min(now, self._stands_since) - began) / self._seconds_per_ms


def paces_of(bridges: Mapping[str, BridgeSettings]) -> dict[str, Pace]:
    """Returns the clocks of the bridges with `--speed`. Those that replay one period at one speed share a clock."""
    sharing: dict[Hashable, list[str]] = {}
    for name, settings in bridges.items():
        is_period = settings.start == "earliest" or isinstance(settings.start, tuple)
        sharing.setdefault((settings.start, settings.until, settings.speed) if is_period else name, []).append(name)
    paces: dict[str, Pace] = {}
    for names in sharing.values():
        if (speed := bridges[names[0]].speed) is not None:
            paces |= dict.fromkeys(names, Pace(speed, len(names)))
    return paces

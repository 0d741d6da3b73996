"""The importer and the sensor, for any client. Uses only the standard library, since it runs on the peers' Pythons."""

from __future__ import annotations

import itertools
import math
import os
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from bench.harness import load

REPLICAS = 3
Send = Callable[[int, bytes, Callable[[bool], None]], None]
"""Sends a value to a partition, and later says whether it was acknowledged. It may block while its client is full."""


class Writer:
    """Sends random values to all partitions in turn, and notes when each value was acknowledged."""

    def __init__(self, send: Send, partitions: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._send = send
        self._partitions = partitions
        self._clock = clock
        self._began_at = 0.0
        self._pause_s = 0.0
        self._acknowledged_at: dict[int, float] = {}
        self._failed: set[int] = set()
        self._error: Exception | None = None

    def start(self, size: int, count: int | None = None, pause_s: float = 0.0) -> float:
        """Starts to send from a thread, for ever without a `count`. Returns the time."""
        began_at = self._clock()
        threading.Thread(target=self.run, args=(began_at, size, count, pause_s), daemon=True).start()
        return began_at

    def run(self, began_at: float, size: int, count: int | None, pause_s: float) -> None:
        """Sends values on a fixed schedule, so that a client that blocks does not hide its delay."""
        self._began_at = began_at
        self._pause_s = pause_s
        try:
            for number in itertools.islice(itertools.count(), count):
                due_at = began_at + number * pause_s
                if (early := due_at - self._clock()) > 0:
                    time.sleep(early)
                self._send(number % self._partitions, os.urandom(size), partial(self._on_outcome, number))
        except Exception as error:
            self._error = error

    def _on_outcome(self, number: int, is_acknowledged: bool) -> None:
        if is_acknowledged:
            self._acknowledged_at[number] = self._clock()
        else:
            self._failed.add(number)

    def progress(self) -> tuple[int, int, float | None]:
        """Returns how many values are acknowledged, how many have failed, and the time of the last acknowledgement."""
        if self._error is not None:
            raise self._error
        times = list(self._acknowledged_at.values())
        return len(times), len(self._failed), max(times, default=None)

    def waits(self, since: float, until: float) -> list[float]:
        """Returns the sorted waits of a sensor's values that were due in a period.

        An unacknowledged value waits until now, even if a blocked client has not taken the value yet.
        """
        if self._error is not None:
            raise self._error
        now = self._clock()
        first, end = (math.ceil((at - self._began_at) / self._pause_s) for at in (since, until))
        due = [(number, self._began_at + number * self._pause_s) for number in range(first, end)]
        return sorted(self._acknowledged_at.get(number, now) - at for number, at in due)


def serve(open_sender: Callable[[load.LoadArgs], Send], open_admin: Callable[[load.LoadArgs], Any]) -> None:
    """Runs a load generator. With the argument `topic` it is a `Writer`, and otherwise the system's administrator."""

    def run(args: load.LoadArgs) -> dict[str, Any]:
        served = Writer(open_sender(args), args.partitions) if args.get("topic", None) else open_admin(args)
        return load.serve({name: getattr(served, name) for name in dir(served) if not name.startswith("_")})

    load.main({"admin": run})

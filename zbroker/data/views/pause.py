"""Decides when a view with `--every` may refresh. Pure. Times are monotonic seconds.

Each refresh that changes rows is a transaction that the nodes flush. `--every 10s` limits those writes: after a refresh
that has counted records or written rows, the view pauses for ten seconds. A refresh without news begins no pause, so
the first change after a quiet time is written at once.
"""

from __future__ import annotations

import math


class Pause:
    """The pause that follows a refresh with news. A view that has had no news for a while refreshes at once.

    Attributes:
        until: the end of the pause.
    """

    def __init__(self, seconds: float) -> None:
        self.until = -math.inf
        self._seconds = seconds
        self._state: object = None

    def on_refreshed(self, state: object, now: float) -> None:
        """Begins a pause if a refresh has had news.

        Args:
            state: differs from the last refresh's if the view has counted records or has written rows since.
        """
        if self._seconds and state != self._state:
            self.until = now + self._seconds
        self._state = state

    def end_by(self, latest: float) -> None:
        """Shortens the pause, unless it ends earlier anyway."""
        self.until = min(self.until, latest)

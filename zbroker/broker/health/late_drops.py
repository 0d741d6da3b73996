"""Decides from the reports of their workers which apps keep dropping late records. Times are monotonic ms."""

from __future__ import annotations

from itertools import pairwise

DROPS = 3
APART_MS = 30_000
"""Reports that are closer count as one drop: a single late upload is no lasting problem."""
GAP_MAX_MS = 2 * 3_600_000
"""Drops that are further apart are unrelated. A device that uploads every hour is still noticed."""
QUIET_MIN_MS = 300_000
APPS_MAX = 1000


class LateDrops:
    """The times of each app's latest drops."""

    def __init__(self) -> None:
        self._times: dict[str, list[int]] = {}

    def add(self, app: str, now: int) -> None:
        """Notes that an app has dropped records."""
        times = self._times.pop(app, [])
        if not times or now >= times[-1] + APART_MS:
            times.append(now)
        self._times[app] = times[-DROPS:]
        if len(self._times) > APPS_MAX:
            del self._times[next(iter(self._times))]

    def dropping_apps(self, now: int) -> list[str]:
        """Returns the apps that keep dropping records, and forgets those that have stopped. Call it regularly."""
        self._times = {app: times for app, times in self._times.items() if now < times[-1] + _quiet_needed(times)}
        return sorted(app for app, times in self._times.items() if len(times) == DROPS)


def _quiet_needed(times: list[int]) -> int:
    """Returns after how long without a drop a series is over. Rare drops need longer, or their finding would flap."""
    if len(times) < DROPS:
        return GAP_MAX_MS
    longest = max(later - earlier for earlier, later in pairwise(times))
    return min(max(QUIET_MIN_MS, 2 * longest), GAP_MAX_MS)

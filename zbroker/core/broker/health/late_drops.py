"""Decides which stream apps have the finding `app_drops_late`, and for how long. Times are monotonic ms.

An app's workers report with their offset commits that they have dropped late records, so only the coordinator of the
app's group hears of it. The nodes pass these reports on in their *handshakes*, the messages that they exchange every
few seconds. So the finding survives a change of the coordinator.

The finding should end once the cause is gone, but must not come and go if a device uploads late records once an hour.
So it lasts for twice the longest gap between the app's last `DROPS` drops, but between `QUIET_MIN_MS` and `GAP_MAX_MS`.
With fewer drops it lasts for `GAP_MAX_MS`. For example, after drops at 10:00, 10:20 and 10:30, it ends at 11:10.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from typing import NamedTuple

from zbroker.base.text import escape_text

DROPS = 3
"""So many drops show how often an app drops records, and thus how long its finding has to last."""
APART_MS = 30_000
"""Reports that are closer count as one drop, such as those of one upload."""
GAP_MAX_MS = 2 * 3_600_000
"""The longest that a finding outlasts its last drop. A device that uploads every hour keeps it going."""
QUIET_MIN_MS = 300_000
APPS_MAX = 1000
SHARED_MAX = 100
"""The most apps in a handshake."""


class _Cause(NamedTuple):
    """A worker's text about a drop, and how many records the text sums up; 0 if that is not known."""

    text: str = ""
    total: int = 0


class LateDrops:
    """The times of each app's latest drops, and a cause. All nodes keep them, since any may be the next coordinator.

    An app's *series* is the times of its last `DROPS` drops, oldest first. The cause is that of the newest drop. Of
    several reports of that drop, the one that sums up the most records is kept.
    """

    def __init__(self) -> None:
        self._times: dict[str, list[int]] = {}
        self._causes: dict[str, _Cause] = {}

    def add(self, app: str, now: int, cause: str = "", total: int = 0) -> None:
        """Notes that an app has dropped records. `cause` sums up `total` of them."""
        times = self._times.get(app, [])
        if not times or now >= times[-1] + APART_MS:
            times.append(now)
            self._causes[app] = _Cause(escape_text(cause), total)
        elif total > self._cause_of(app).total:
            self._causes[app] = _Cause(escape_text(cause), total)
        self._keep(app, times[-DROPS:])

    def ages(self, now: int) -> dict[str, list[int]]:
        """Returns the ages of the latest apps' drops, for the other nodes."""
        latest = list(self._times.items())[-SHARED_MAX:]
        return {app: [now - time for time in times] for app, times in latest}

    def causes(self) -> dict[str, str]:
        """Returns the causes that are known of the latest apps' drops."""
        return {app: text for app in list(self._times)[-SHARED_MAX:] if (text := self._cause_of(app).text)}

    def totals(self) -> dict[str, int]:
        """Returns how many records each of `causes` sums up."""
        return {app: self._cause_of(app).total for app in self.causes()}

    def _cause_of(self, app: str) -> _Cause:
        return self._causes.get(app, _Cause())

    def on_handshake(
        self,
        ages: Mapping[str, list[int]],
        now: int,
        causes: Mapping[str, str] | None = None,
        totals: Mapping[str, int] | None = None,
    ) -> None:
        """Takes a peer's longer or newer series. Series are not merged, or a delayed handshake would add drops."""
        for app, series in ages.items():
            times = [now - age for age in series[-DROPS:]]
            # Nodes would keep reviving a series for each other if they took it just before its end.
            if not times or not _lasts(times, now + APART_MS):
                continue
            known = self._times.get(app, [])
            # A series that comes back from a peer seems newer by its time in transit.
            is_newer = len(times) == len(known) and times[-1] >= known[-1] + APART_MS // 2
            if is_newer or len(times) > len(known):
                self._keep(app, times)
                self._causes.pop(app, None)
            if causes and app in causes:
                own, other = self._cause_of(app), _Cause(causes[app], (totals or {}).get(app, 0))
                is_current = times[-1] > self._times[app][-1] - APART_MS // 2
                if not own.text or (is_current and other.total > own.total):
                    self._causes[app] = other

    def _keep(self, app: str, times: list[int]) -> None:
        self._times.pop(app, None)
        self._times[app] = times
        if len(self._times) > APPS_MAX:
            del self._times[next(iter(self._times))]

    def dropping_apps(self, now: int) -> list[str]:
        """Returns the apps that drop records, and forgets those that have stopped. Call it regularly."""
        self._times = {app: times for app, times in self._times.items() if _lasts(times, now)}
        self._causes = {app: cause for app, cause in self._causes.items() if app in self._times}
        return sorted(self._times)


def _lasts(times: list[int], now: int) -> bool:
    return now < times[-1] + _quiet_needed(times)


def _quiet_needed(times: list[int]) -> int:
    """Returns after how long without a drop a series is over. Rare drops need longer, or their finding would flap."""
    if len(times) < DROPS:
        return GAP_MAX_MS
    longest = max(later - earlier for earlier, later in pairwise(times))
    return min(max(QUIET_MIN_MS, 2 * longest), GAP_MAX_MS)

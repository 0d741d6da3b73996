"""A service's `schedule`: when a cron expression is due, whatever the clock does. Times are seconds since the epoch."""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime, tzinfo

CLOCK_RESET_S = 3 * 3600
"""A clock that goes back by less is being corrected, and repeats no run. One that goes back by more was set anew."""

_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


def check_schedule(text: str) -> str:
    """Returns the text as a cron expression. Raises `ValueError` if it is none, or if it is never due."""
    from cronsim import CronSimError

    expression = _ALIASES.get(text, " ".join(text.split()))
    try:
        due = next_time(expression, 0, UTC)
    except CronSimError as problem:
        raise ValueError(
            f"found {text!r} ({str(problem).lower()}), expected minute, hour, day, month and weekday, such as "
            '"0 2 * * *"'
        ) from None
    if due == math.inf:
        raise ValueError(f"found {text!r}, which is never due")
    minute, hour = expression.split()[-5:-3]
    for field, unit, count in (minute, "minutes", 60), (hour, "hours", 24):
        if any(int(step) > count for step in re.findall(r"/(\d+)", field)):
            raise ValueError(f"found {text!r}, which cron would run every {count} {unit}; a step cannot be longer")
    return expression


def next_time(expression: str, after: float, zone: tzinfo) -> float:
    """Returns the first time after `after` that matches the expression; infinity if there is none."""
    from cronsim import CronSim

    # In the hour that the end of summer time repeats, cronsim may begin with a time of the first pass.
    times = (moment.timestamp() for moment in CronSim(expression, datetime.fromtimestamp(after, zone)))
    return next((time for time in times if time > after), math.inf)


class Schedule:
    """Decides when the next run is due. However many runs were missed, one is due."""

    def __init__(self, expression: str, zone: tzinfo, last_run: float) -> None:
        """
        Args:
            last_run: when the last run began, or when the schedule was first seen.
        """
        self._expression = expression
        self._zone = zone
        self.on_run(last_run)

    def on_run(self, began: float) -> None:
        """Notes a run, which stands for all that were due until it began."""
        self._last_run = began
        self._due = next_time(self._expression, began, self._zone)
        self._after_reset: tuple[float, float] | None = None

    def set_zone(self, zone: tzinfo) -> None:
        """Follows the machine's time zone, which is often set only after the node has been installed."""
        if zone != self._zone:
            self._zone = zone
            self.on_run(self._last_run)

    def due(self, now: float) -> float:
        """Returns when the next run is due, which may be in the past."""
        if now >= self._last_run - CLOCK_RESET_S:
            self._after_reset = None
            return self._due
        # Either the clock is wrong now, or it was at the last run. The last run is kept, in case the clock comes back.
        if self._after_reset is None or now < self._after_reset[0]:
            self._after_reset = (now, next_time(self._expression, now, self._zone))
        return self._after_reset[1]

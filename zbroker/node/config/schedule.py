"""Checks a service's cron expression, and finds when it is due next. Times are seconds since the epoch."""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime, tzinfo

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

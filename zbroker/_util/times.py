"""Reads time zones as people write them."""

from __future__ import annotations

import re
from datetime import UTC, timedelta, timezone, tzinfo

_OFFSET = re.compile(r"([+-])([01]?\d|2[0-3])(?::?([0-5]\d))?")


def parse_zone(name: str) -> tzinfo | None:
    """A time zone by its name or offset. None for `local`, as `datetime` has it.

    >>> parse_zone("+05:30")
    datetime.timezone(datetime.timedelta(seconds=19800))
    """
    if name.lower() in ("utc", "gmt", "z", "local"):
        return None if name.lower() == "local" else UTC
    if offset := _OFFSET.fullmatch(name):
        return timezone(timedelta(hours=int(offset[2]), minutes=int(offset[3] or 0)) * int(offset[1] + "1"))
    from zoneinfo import ZoneInfo

    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(f"found {name!r}, expected a zone such as Europe/Berlin, UTC, +01:00 or local") from None

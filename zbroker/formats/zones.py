"""Reads time zones, and finds the moments that their clocks' times mean. None is this machine's zone.

When summer time begins or ends, the clocks skip a time or show it twice. A time without an offset then has two
*readings*, by the offsets before and after the change. `first_moment` chooses one for the bounds of periods.
"""

from __future__ import annotations

import contextlib
import re
from bisect import bisect_left
from datetime import UTC, datetime, timedelta, timezone, tzinfo

from zbroker.base.posix_zone import posix_zone
from zbroker.base.units import in_known_year, to_seconds

_OFFSET = re.compile(r"([+-])([01]?\d|2[0-3])(?::?([0-5]\d))?")
_POSIX_RULE = re.compile(r"(?!(?:UTC|GMT)[^,]*$)(?:[A-Z]{3,6}|<[-+\w]{3,6}>)[-+]?\d[-+:,./<>\w]*", re.ASCII)
"""`UTC+1` is left out: people mean the east by it, and POSIX the west."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MARGIN = timedelta(days=3)
"""Closer to the first or last day of `datetime`, a conversion between zones can overflow."""


def parse_zone(name: str) -> tzinfo | None:
    """Returns a time zone by its name, offset or POSIX rule. None for `local`, as `datetime` has it.

    >>> parse_zone("+05:30")
    datetime.timezone(datetime.timedelta(seconds=19800))
    """
    if name.lower() in ("utc", "gmt", "z", "local"):
        return None if name.lower() == "local" else UTC
    if offset := _OFFSET.fullmatch(name):
        return timezone(timedelta(hours=int(offset[2]), minutes=int(offset[3] or 0)) * int(offset[1] + "1"))
    from zoneinfo import ZoneInfo, available_timezones

    with contextlib.suppress(KeyError, ValueError, OSError):
        return ZoneInfo(name)
    if _POSIX_RULE.fullmatch(name):
        with contextlib.suppress(ValueError):
            return posix_zone(name)
    all_known = available_timezones()
    if not all_known:
        raise ValueError(f"found {name!r}, and this machine has no named zones; install them with `pip install tzdata`")
    for known in all_known:
        if known.lower() == name.lower():
            return ZoneInfo(known)
    raise ValueError(f"found {name!r}, expected a zone such as Europe/Berlin, UTC, +01:00 or local")


def moment_at(seconds: float) -> datetime:
    """Returns a time since the epoch in UTC. `datetime.fromtimestamp` would refuse years that the system lacks."""
    return _EPOCH + timedelta(seconds=seconds)


def offset_at(seconds: int, zone: tzinfo | None) -> timedelta:
    """Returns a zone's offset from UTC at a time since the epoch."""
    moment = moment_at(seconds)
    try:
        local = moment.astimezone(zone)
    except (OSError, OverflowError):
        local = in_known_year(moment).astimezone(zone)
    return local.utcoffset() or timedelta()


def change_between(before: int, after: int, zone: tzinfo | None) -> int:
    """Returns the second at which a zone's clocks were changed, given a second on either side of the change."""
    old = offset_at(before, zone)
    return before + bisect_left(range(before, after), True, key=lambda seconds: offset_at(seconds, zone) != old)


def both_readings(naive: datetime, zone: tzinfo | None) -> tuple[float, float]:
    """Returns a time in seconds since the epoch, by the offsets before and after a change of the clocks.

    The first number is smaller if the clocks showed the time twice, and larger if they skipped it.
    """
    return to_seconds(naive.replace(tzinfo=zone, fold=0)), to_seconds(naive.replace(tzinfo=zone, fold=1))


def first_moment(naive: datetime, zone: tzinfo | None) -> datetime:
    """Returns when a zone's clocks first showed a time or passed it, so that adjacent periods never overlap."""
    nearest = min(max(naive, datetime.min + _MARGIN), datetime.max - _MARGIN)
    first, second = both_readings(nearest, zone)
    if nearest != naive:
        return naive.replace(tzinfo=timezone(offset_at(int(first), zone)))
    if first > second:
        first = change_between(int(second), int(first), zone)
    return moment_at(first)


class LocalZone(tzinfo):
    """This machine's zone, for libraries that need an object."""

    def utcoffset(self, moment: datetime | None) -> timedelta | None:
        if moment is None:
            return None
        seconds = moment.replace(tzinfo=UTC).timestamp() - to_seconds(moment.replace(tzinfo=None))
        return timedelta(seconds=round(seconds))

    def fromutc(self, moment: datetime) -> datetime:
        offset = offset_at(int(moment.replace(tzinfo=UTC).timestamp()), None)
        local = moment + offset
        return local if local.utcoffset() == offset else local.replace(fold=1)

    def dst(self, _moment: datetime | None) -> None:
        return None

    def tzname(self, _moment: datetime | None) -> str:
        return "local time"

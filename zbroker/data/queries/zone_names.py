"""Sets DuckDB's time zone to the one that the user has chosen, or to the machine's local zone.

DuckDB knows zones only by name. It takes UTC for a POSIX rule in `TZ`, and drops the minutes of `UTC+05:30`, so days
and hours in a result would silently be wrong. So a zone without a name gets the name of a zone whose clocks show the
same times. To find it, the offsets of the two zones are compared from 1970 to a year ahead.

If no named zone has agreed for the last 15 years, the one that has agreed longest is taken, or else the present offset
as a fixed zone. If that differs from the chosen zone, the user gets a note.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from itertools import pairwise
from zoneinfo import ZoneInfo

import duckdb

from zbroker.data.queries.statement import literal
from zbroker.errors import InvalidRequest
from zbroker.formats.zones import change_between, offset_at, parse_zone

YEAR_S = 366 * 86_400
STEP_S = 20 * 86_400
"""Offsets are sampled at this distance. No zone changes its clocks twice within this time."""
AGREEMENT_S = 15 * YEAR_S
"""Differences older than this are not reported. Nearly every named zone once had other rules, unlike a POSIX rule."""

Offsets = list[tuple[int, timedelta]]
"""A zone's offsets at some times, the newest first."""


def set_named_zone(connection: duckdb.DuckDBPyConnection, name: str, note: Callable[[str], None]) -> None:
    """Sets a connection's zone as the user has written it. Raises `InvalidRequest` for an unknown zone."""
    try:
        zone = parse_zone(name)
    except ValueError as problem:
        # DuckDB brings its own zones, also to a machine that has none.
        known = "select name from pg_timezone_names() where lower(name) = lower(?)"
        if not connection.execute(known, [name]).fetchall():
            raise InvalidRequest(f"time zone: {problem}") from None
        connection.execute(f"set TimeZone = {literal(name)}")
    else:
        set_time_zone(connection, zone, note)


def set_time_zone(connection: duckdb.DuckDBPyConnection, zone: tzinfo | None, note: Callable[[str], None]) -> None:
    """Sets a connection's zone; None is the local zone. Calls `note` if DuckDB has no equal zone."""
    now = int(time.time())
    offsets = _offsets_of(zone, now + YEAR_S)
    current = _setting_of(connection)
    # Windows applies its present rule to all years. DuckDB knows the name of that zone, and so its history.
    if zone is None and _last_difference(current, offsets) < now - AGREEMENT_S:
        return
    known = [name for (name,) in connection.execute("select name from pg_timezone_names()").fetchall()]
    name = str(zone) if str(zone) in known else _closest_name(known, offsets, now, note)
    connection.execute(f"set TimeZone = {literal(name)}")


def name_of_zone(connection: duckdb.DuckDBPyConnection) -> str:
    """Returns a connection's zone as a name that means the same on every machine."""
    # `parse_zone` would read GMT+05:30 as a POSIX rule, which has the opposite sign.
    return re.sub(r"^GMT(?=[-+])|^Etc/(?=UTC$)", "", _setting_of(connection))


def _setting_of(connection: duckdb.DuckDBPyConnection) -> str:
    [(name,)] = connection.execute("select current_setting('TimeZone')").fetchall()
    return str(name)


def _closest_name(known: Iterable[str], offsets: Offsets, now: int, note: Callable[[str], None]) -> str:
    # Names without a region, such as EST or CET, do not mean the same to all libraries.
    difference, _, name = min(
        (_last_difference(name, offsets), "Etc/" not in name, name) for name in known if "/" in name
    )
    if difference < now - AGREEMENT_S:
        return name
    if difference < now and len({offset for _, offset in offsets}) > 1:
        day = datetime.fromtimestamp(difference + STEP_S, UTC).date()
        note(f"the SQL uses the time zone {name}, which differs from the chosen zone before {day}")
        return name
    present = next(offset for seconds, offset in offsets if seconds <= now)
    name = str(timezone(present)).replace("UTC", "GMT")
    if any(offset != present for _, offset in offsets):
        note(f"DuckDB has no such time zone, so the SQL uses {name} all year; name a zone such as Europe/Berlin")
    return name


def _offsets_of(zone: tzinfo | None, end: int) -> Offsets:
    """Returns a zone's offsets since 1970, at regular times and on both sides of each change."""
    offsets = {seconds: offset_at(seconds, zone) for seconds in range(STEP_S, end, STEP_S)}
    for before, after in pairwise(list(offsets)):
        if offsets[before] != offsets[after]:
            change = change_between(before, after, zone)
            offsets[change - 1] = offsets[before]
            offsets[change] = offset_at(change, zone)
    return sorted(offsets.items(), reverse=True)


def _last_difference(name: str, offsets: Offsets) -> int:
    """Returns the latest time at which a named zone has another offset, or -1."""
    with contextlib.suppress(KeyError, ValueError, OSError):
        zone = UTC if name in ("UTC", "Etc/UTC") else ZoneInfo(name)
        return next((seconds for seconds, offset in offsets if offset_at(seconds, zone) != offset), -1)
    return offsets[0][0]

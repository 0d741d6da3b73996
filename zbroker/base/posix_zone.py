"""Reads a time zone that is given as a POSIX rule, such as `CET-1CEST,M3.5.0,M10.5.0/3`.

The environment variable `TZ` may have such a rule in place of a zone's name, and so may an option that names a zone.
`zoneinfo` has no function that reads one.
"""

from __future__ import annotations

import functools
import io
import struct
from datetime import datetime, tzinfo

_EMPTY_TZIF = struct.pack(">5s15x6llBB4s", b"TZif3", 0, 0, 0, 0, 1, 4, 0, 0, 0, b"UTC") * 2
"""A zone file without transitions (RFC 8536). `zoneinfo` reads a POSIX rule only as the footer of such a file."""


@functools.lru_cache(maxsize=8)  # zones are compared by identity
def posix_zone(rule: str) -> tzinfo:
    """Returns the zone of a rule. Raises `ValueError` if the text is no rule."""
    from zoneinfo import ZoneInfo

    zone = ZoneInfo.from_file(io.BytesIO(b"%b\n%b\n" % (_EMPTY_TZIF, rule.encode())), rule)
    datetime.fromtimestamp(0, zone).utcoffset()  # refuses an offset of a day or more
    return zone

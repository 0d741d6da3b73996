"""Formats a timestamp as text in ISO 8601. Pure.

This is not in `text`, because code that may not import `datetime` uses that module.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta


def format_timestamp(milliseconds: int) -> str:
    """A time in ms since the epoch as ISO 8601 in UTC, or the number itself if it is beyond the year 9999.

    >>> format_timestamp(0), format_timestamp(-1), format_timestamp(2**62)
    ('1970-01-01T00:00:00.000Z', '1969-12-31T23:59:59.999Z', '4611686018427387904')
    """
    try:
        moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=milliseconds)
    except OverflowError:
        return str(milliseconds)
    return moment.replace(tzinfo=None).isoformat(timespec="milliseconds") + "Z"

"""Checks and converts the arguments of `send` and `send_many`.

This happens in the caller's thread, so that a mistake raises at the call that made it. Values of NumPy and pandas are
converted. Arguments that would silently give wrong records are refused, such as a time without a zone, or a string or a
data frame in place of a list.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from time import time_ns
from typing import Any

from zbroker.base.units import to_milliseconds
from zbroker.client.logger import log
from zbroker.client.python_values import FRAME_ADVICE, is_frame, to_python
from zbroker.client.serializers import ToBytes, to_bytes
from zbroker.errors import InvalidRequest
from zbroker.protocol.timestamps import CLOCK_SET_MS, LIKELY_SECONDS, TIMESTAMP_MAX, check_timestamp


def checked_partition(given: Any) -> int:
    """Returns a partition's number, or raises `InvalidRequest`."""
    partition = given if type(given) is int else to_python(given)
    if not isinstance(partition, int) or isinstance(partition, bool) or partition < 0:
        raise InvalidRequest(f"a partition is a number from 0 on, not {given!r}")
    return partition


def checked_timestamp(given: Any) -> int:
    """Returns a record's time in ms since the epoch, or raises `InvalidRequest` or `InvalidTimestamp`."""
    timestamp = given if type(given) is int else _convert_time(given)
    if timestamp is not None and CLOCK_SET_MS <= timestamp <= TIMESTAMP_MAX:
        return timestamp
    if timestamp is None or timestamp < 0:
        raise InvalidRequest(
            "a timestamp is milliseconds since the epoch, a whole number from 0 on, or a datetime with a time zone, "
            f"not {given!r}"
        )
    check_timestamp(timestamp, time_ns() // 1_000_000)
    return timestamp


def _convert_time(given: Any) -> int | None:
    time = given if type(given) is datetime else to_python(given)
    if not isinstance(time, datetime):
        return time if isinstance(time, int) and not isinstance(time, bool) else None
    if time.utcoffset() is None:
        raise InvalidRequest(
            f"the timestamp {given} has no time zone; add the zone with `.astimezone()` for a local datetime, or "
            'with `pandas.DatetimeIndex(times).tz_localize("Europe/Berlin")` for times of pandas and NumPy'
        )
    return to_milliseconds(time)


def checked_timestamps(times: Iterable[Any]) -> list[int]:
    """Returns the `timestamps` of `send_many` in ms since the epoch."""
    found = list(_items_of(times, "timestamp"))
    if set(map(type, found)) == {int} and min(found) >= LIKELY_SECONDS.stop:
        checked_timestamp(max(found))
        return found
    for index, time in enumerate(found):
        if to_python(time) is None:
            raise InvalidRequest(f"timestamps must have a time for each value, but has {time} at index {index}")
    return list(map(checked_timestamp, found))


def to_bytes_list(given: Iterable[Any], serialize: ToBytes | None, what: str) -> Sequence[bytes | None]:
    """Returns the values or the keys of `send_many` as bytes.

    Each item is converted before the next is taken, because a generator may change and yield one object again.
    """
    items = given if isinstance(given, list | tuple) else _items_of(given, what)
    if serialize is not None:
        return [serialize(item) for item in items]
    if isinstance(items, list | tuple) and set(map(type, items)) <= {bytes}:
        return items
    return [item if type(item) is bytes else to_bytes(item, what) for item in items]


def warn_of_unordered(*columns: Iterable[Any] | None) -> None:
    """Warns if a set is matched by position with another argument of `send_many`."""
    given = {id(column): column for column in columns if column is not None}
    if len(given) > 1 and any(isinstance(column, set | frozenset) and len(column) > 1 for column in given.values()):
        log.warning("send_many matches values, keys and timestamps by position, but a set has no order; pass lists")


def _items_of(given: Any, what: str) -> Iterator[Any]:
    """Returns one item for each record. Refuses what would yield letters or the names of fields instead."""
    expected = f"{what}s is a list with one for each {'record' if what == 'value' else 'value'}"
    found = f"{expected}, not a {type(given).__name__}"
    if is_frame(given):
        raise InvalidRequest(f"{found}; {FRAME_ADVICE if what == 'value' else 'pass one of its columns'}")
    # A dict's keys can be the keys or the times of its values, as in `send_many(topic, limits.values(), limits)`.
    has_fields = what == "value" and (isinstance(given, Mapping) or hasattr(given, "model_dump"))
    if not has_fields and not isinstance(given, str | bytes | bytearray | memoryview):
        try:
            items: Iterator[Any] = iter(given)
        except TypeError:
            pass
        else:
            return items
    advice = "use `send` for one record" if what == "value" else f"to repeat it, pass `[{what}] * len(values)`"
    raise InvalidRequest(f"{found}; {advice}")

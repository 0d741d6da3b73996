"""Removes the events with a null in their key from the input of a join.

If `.key()` finds None, the event gets the key `NULL_KEY`, so that all nulls form one group in an aggregate, as in SQL.
In a join, two such events would then match each other, whereas in SQL a null matches nothing. The same goes for a key
of several fields of which one is null, such as `["ann",null]`.
"""

from __future__ import annotations

import msgspec

from zbroker.formats.row_versions import NULL_KEY
from zbroker.streams.events import Events


def matchable(events: Events, *, has_parts: bool) -> Events:
    """Returns the events whose keys can match in a join. With `has_parts`, a key is a list of several fields."""
    nulls = {key for key in events.keys if key and _has_null_part(key)} if has_parts else set()
    if not nulls and NULL_KEY not in events.keys:
        return events
    return events.take([index for index, key in enumerate(events.keys) if key != NULL_KEY and key not in nulls])


def _has_null_part(key: bytes) -> bool:
    try:
        return b"null" in key and None in msgspec.json.decode(key, type=list)
    except (msgspec.DecodeError, UnicodeError):
        return False

"""Builds the ids that mark several results as versions of one row (`formats.row_versions`).

A window may correct its result, and a running total changes all the time. Readers and later steps must know which
earlier result a new one replaces, so all versions have the same id. It begins with a hash of the step's name, and for a
window also of its bounds, and ends with the `key_name` of the key.

An id depends on nothing else, so it stays the same across restarts, resets, and a change in the number of tasks.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b

from zbroker.formats.row_versions import key_name as key_name

DIGEST_BYTES = 12


def digest(name: bytes) -> bytes:
    """Returns a name's hash as text."""
    return blake2b(name, digest_size=DIGEST_BYTES).hexdigest().encode()


@lru_cache(1024)
def window_name(step: bytes, start: int, end: int) -> bytes:
    """Returns the beginning of the ids of a window's rows."""
    return digest(b"%b%d %d" % (step, start, end)) + b"-"


def total_name(step: bytes) -> bytes:
    """Returns the beginning of the ids of a running aggregate's rows."""
    return digest(step) + b"-"


def under_key(row: bytes, key: bytes | None) -> bytes:
    """Returns the id of a row that `.key()` has given a new key, or b"" for an event that is no row.

    The new key becomes a part of the id. So all versions with one id go to the same partition, and stay in order.
    """
    return row and b"%b.%b" % (row, key_name(key or b""))

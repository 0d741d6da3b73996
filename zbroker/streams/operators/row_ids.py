"""The ids by which readers and later steps know the versions of a row (`formats.row_versions`).

An id outlasts restarts, resets, and a change in the number of tasks.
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
    """Returns the id of a row that has got a new key. All versions with one id then take the same way, in order."""
    return row and b"%b.%b" % (row, key_name(key or b""))

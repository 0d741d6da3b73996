"""Tells loaded history, and the tombstones of an erasure, from live records. Pure.

A device's late upload is as old as a row of last year's file, so only the writer knows which is which. `zbroker
produce` says it with an attribute of the batch. A header on each record would make a load a sixth larger.
"""

from __future__ import annotations

from msgspec.structs import replace

from zbroker.protocol.batch import BatchHeader, Buffer, read_header

LOADED = 0x0200
"""Attribute of a batch that was loaded from a file, and has old rows. Readers may ignore it."""
ERASING = 0x0400
"""Attribute of a batch with the tombstones of an erasure. Readers may ignore it."""
AGE_MS = 3_600_000
_MARKS_AT = 7
"""The byte of a batch that has both attributes."""


def attributes_of_load(oldest: int, now: int) -> int:
    """Returns the attributes of a loaded batch, given its oldest timestamp.

    The loader's own clock decides, so the present rows of a machine whose clock is behind stay live.
    """
    return LOADED if now - oldest > AGE_MS else 0


def is_loaded_history(header: BatchHeader, own_time: int) -> bool:
    """Returns whether a batch's record was loaded from a file when it was over an hour old.

    Args:
        own_time: the time that the producer gave the record, also in a topic with `timestamp=append`. With the batch's
            `max_timestamp`, the result says whether all its records are history.
    """
    return bool(header.attributes & LOADED) and header.append_time - own_time > AGE_MS


def is_sign_of_life(batch: Buffer, now: int) -> bool:
    """Returns whether a producer's valid batch has a record that is neither loaded history nor part of an erasure."""
    if not batch[_MARKS_AT]:  # a node asks this for every batch
        return True
    header = replace(read_header(batch), append_time=now)
    return not (header.attributes & ERASING or is_loaded_history(header, header.max_timestamp))

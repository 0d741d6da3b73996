"""Tells live records from old rows that were loaded from a file, and from the tombstones of an erasure. Pure.

Loading last year's file must not look like news: the MQTT server should not deliver its rows as live messages, and a
node should not take them for a sign that a writer is alive. A record is *loaded history* if `zbroker produce` has
loaded it when it was more than an hour old.

A device's late upload is just as old, so only the writer knows which is which. It says so with an attribute of the
batch. A header on each record would make a load a sixth larger.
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

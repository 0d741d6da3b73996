"""Decides for all readers which errors mean that records can never be read, and which offsets those are."""

from __future__ import annotations

from zbroker.errors import DataDamaged, InvalidRecord, ZBrokerError


def unreadable_offsets(error: ZBrokerError, position: int | None = None) -> range | None:
    """Returns the offsets that a reader has to skip to get past damaged or malformed records, else None.

    A disk that fails to read may recover, and a newer version may know a batch's attributes. Such errors give None.

    Args:
        position: the reader's next offset, which may lie within the unreadable records.
    """
    if not isinstance(error, DataDamaged | InvalidRecord):
        return None
    first = error.details.get("first") if position is None else position
    following = error.details.get("next")
    if first is None or following is None:
        return None
    return range(first, following) or None


def describe_unreadable(topic: str, partition: int, offsets: range) -> str:
    """Returns the beginning of a message about unreadable records."""
    return f"offsets {offsets.start} to {offsets.stop - 1} of {topic}/{partition} cannot be read"

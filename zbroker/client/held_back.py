"""What readers say when an open transaction keeps them from a partition's end."""

from __future__ import annotations


def open_transaction(topic: str, partition: int, offset: int) -> str:
    """Names the transaction by its first offset, which is all that a fetch tells of it."""
    return f"the transaction that is open at offset {offset} of {topic}/{partition} (see `zbroker transaction list`)"

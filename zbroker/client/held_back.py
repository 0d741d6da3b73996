"""Words the part of a reader's message that names the open transaction for which it waits.

Ordinary readers get no record from the first offset of an open transaction on, and would seem to hang there.
"""

from __future__ import annotations


def open_transaction(topic: str, partition: int, offset: int) -> str:
    """Names the transaction by its first offset, which is all that a fetch tells of it."""
    return f"the transaction that is open at offset {offset} of {topic}/{partition} (see `zbroker transaction list`)"

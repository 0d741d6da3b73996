"""How far a committed offset is behind its partition. Nodes and clients report the same numbers."""

from __future__ import annotations


def lag_and_deleted(offset: int, log_start: int, high_watermark: int) -> tuple[int, int]:
    """Returns how many records from `offset` on can still be read, and how many have been deleted."""
    first_kept = max(offset, log_start)
    return max(0, high_watermark - first_kept), first_kept - offset

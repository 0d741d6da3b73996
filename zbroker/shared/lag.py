"""Computes how far a group's committed offset is behind its partition, so that nodes and clients show the same lag.

It also has the constants by which both recognize groups whose lag means something special.
"""

from __future__ import annotations

from zbroker.shared.topics import is_repartition_topic

WAIT_RENEWAL_MS = 300_000
WAIT_BELIEVED_MS = 3 * WAIT_RENEWAL_MS
"""For how long a commit's `waits_until` is trusted. Without a renewal in that time, the reader is taken for dead.

With `waits_until`, a reader such as an archive says that it leaves records uncommitted on purpose. It repeats that
every `WAIT_RENEWAL_MS`.
"""
BY_HAND_NOTE = "stream app, started by hand"
"""The metadata of the offsets of a stream app that is to keep running, and that no node would start again."""
LOAD_PREFIX = "once:"
"""Begins the name of a load's group, which stores how much of a file is loaded. It reads nothing, and has no lag."""


def lag_and_deleted(topic: str, offset: int, log_start: int, high_watermark: int) -> tuple[int, int]:
    """Returns how many records from `offset` on can still be read, and how many have been deleted."""
    first_kept = max(offset, log_start)
    # A stream app deletes what it has processed, and reports its position only seconds later.
    deleted = 0 if is_repartition_topic(topic) else first_kept - offset
    return max(0, high_watermark - first_kept), deleted

"""How far a committed offset is behind its partition. Nodes and clients report the same numbers."""

from __future__ import annotations

from zbroker.shared.topics import is_repartition_topic

WAIT_RENEWAL_MS = 300_000
WAIT_BELIEVED_MS = 3 * WAIT_RENEWAL_MS
"""A commit's `waits_until` is repeated so often, and believed for so long. Then its reader is taken for dead."""
BY_HAND_NOTE = "stream app, started by hand"
"""The metadata of the offsets of a stream app that is to keep running, and that no node would start again."""
LOAD_PREFIX = "once:"
"""Of the group in which `produce --once` notes how much of a file is loaded. It reads nothing, and so has no lag."""


def lag_and_deleted(topic: str, offset: int, log_start: int, high_watermark: int) -> tuple[int, int]:
    """Returns how many records from `offset` on can still be read, and how many have been deleted."""
    first_kept = max(offset, log_start)
    # A stream app deletes what it has processed, and reports its position only seconds later.
    deleted = 0 if is_repartition_topic(topic) else first_kept - offset
    return max(0, high_watermark - first_kept), deleted

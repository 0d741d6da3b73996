"""The settings of one partition's log, and their defaults."""

from __future__ import annotations

from typing import Literal

import msgspec

from zbroker.core.log.storage import Lane

DAY_MS = 86_400_000
WRITE_BACK_MS = 30_000
"""After so long, Linux by default writes a changed file to the disk by itself."""
SMALL_SEGMENT = 1 << 20
"""A segment below this size is not worth its files and its share of each start."""
FIRST_SEGMENT = 4 << 20
SEGMENT_GROWTH = 8
"""Where segments grow with their log, each has `FIRST_SEGMENT` bytes, or this fraction of the segments before it."""


class LogSettings(msgspec.Struct, frozen=True):
    """The settings of one log. Sizes are in bytes, times in ms. Ages are counted in run time.

    Attributes:
        fsync: `always` flushes every write before it counts, `interval` every `fsync_interval`.
        segment_size: a segment is rolled before it grows larger.
        segment_age: a segment is rolled once it is older; None: never by age.
        spares_small: a small segment is rolled by age only as far as `retention` needs that.
        grows_segments: a segment is rolled before it is a large part of the log, since it is deleted only as a whole.
        retention: a segment is deleted this long after its last append; None: never by age.
        retention_size: the oldest segments are deleted while the others have at least this size; None: never by size.
        index_interval: bytes of log between two entries of the sparse index.
        checkpoint_interval: the least time between recovery checkpoints while much is written.
        producer_expiry: an idle producer is forgotten after this.
        compact: keep only the newest record of each key.
        min_dirty: percent of the sealed segments' bytes that have to be new before a compaction.
        rolls_when_dirty: the active segment is rolled, to be compacted, once it is `min_dirty` percent of the log.
        tombstone_grace: a tombstone is removed this long after its first compaction.
        defer_flush: batches whose flush nobody waits for may be flushed later, even with `fsync: always`.
        is_replicated: other nodes have copies, from which records that may be lost here can be copied again.
        is_restoring: a backup is being restored into the log, as fast as its segments are packed.
        lane: `metadata` for the metadata log.
    """

    fsync: Literal["always", "interval", "never"] = "always"
    fsync_interval: int = 1000
    segment_size: int = 128 << 20
    segment_age: int | None = 7 * DAY_MS
    spares_small: bool = False
    grows_segments: bool = False
    retention: int | None = 7 * DAY_MS
    retention_size: int | None = None
    index_interval: int = 16384
    checkpoint_interval: int = 5000
    producer_expiry: int = 7 * DAY_MS
    compact: bool = False
    min_dirty: int = 50
    rolls_when_dirty: bool = False
    tombstone_grace: int = DAY_MS
    defer_flush: bool = True
    is_replicated: bool = False
    lane: Lane = "write"
    is_restoring: bool = False

    def is_too_old(self, size: int, age: int) -> bool:
        """Returns whether an active segment of a size is rolled for the age of its first batch."""
        if self.segment_age is None or age <= self.segment_age:
            return False
        if size >= SMALL_SEGMENT or not self.spares_small:
            return True
        return self.retention is not None and age > self.retention // 4

    def is_too_large(self, size: int, sealed_size: int) -> bool:
        """Returns whether an active segment must not grow to a size, behind segments of `sealed_size` in all."""
        if size > FIRST_SEGMENT and self.grows_segments and size * SEGMENT_GROWTH > sealed_size:
            return True
        return size > self.segment_size

    @property
    def shares_flushes(self) -> bool:
        """Whether the flushes by `fsync_interval` are shared with other logs, through the journal.

        A long interval gains nothing: the system writes the segment anyway, and the journal would be a second copy.
        """
        return self.fsync == "interval" and self.fsync_interval < WRITE_BACK_MS

"""Defines a gateway's position in a partition, and the gaps that make a reader jump to another position. Pure.

A gateway's client keeps its own position, and may come back with it much later. By then the offset may mean another
record, as after a start from an old disk image. So a position also has a fingerprint of the last record that was read.
"""

from __future__ import annotations

import zlib
from typing import Literal

import msgspec

from zbroker.client.records import Record

NONE = -1
CHECKSUM_BITS = 16

GapReason = Literal["deleted", "damaged", "diverged", "topic_deleted", "topic_changed"]


class Gap(msgspec.Struct, frozen=True):
    """Why a reader could not go on exactly where it was. `partition` is None if that concerns the whole topic."""

    topic: str
    partition: int | None
    reason: GapReason
    detail: str


class Position(msgspec.Struct, frozen=True, gc=False):
    """The next offset to read.

    An old disk image gives offsets to other records. So a position also has a fingerprint of the last record that was
    read: its timestamp, and a checksum of its value.

    Attributes:
        since: the offsets between that record and `offset`, such as those of transaction markers.
        epoch: a leader epoch that reached at least up to `offset`. It is kept only if there is no fingerprint, or if
            compaction may remove the fingerprint's record.
        excused_below: the reader needs no tombstone below this offset, since what they delete was gone when it began.
            NONE: it begins here, and its first fetch tells.
    """

    offset: int
    fingerprint: int = NONE
    since: int = 0
    epoch: int = NONE
    excused_below: int = 0

    @classmethod
    def behind(cls, record: Record, epoch: int = NONE, excused_below: int = 0) -> Position:
        """Returns the position that follows a record."""
        checksum = zlib.crc32(record.value or b"") % (1 << CHECKSUM_BITS)
        return cls(record.offset + 1, max(0, record.timestamp) << CHECKSUM_BITS | checksum, 0, epoch, excused_below)

    @property
    def record_offset(self) -> int:
        """The offset of the fingerprint's record."""
        return self.offset - 1 - self.since

    @property
    def timestamp(self) -> int:
        """The timestamp of the fingerprint's record."""
        return self.fingerprint >> CHECKSUM_BITS

    def follows(self, record: Record) -> bool:
        """Returns whether a record has this position's fingerprint."""
        return Position.behind(record).fingerprint == self.fingerprint

    def moved_to(self, offset: int, epoch: int) -> Position:
        """Returns the position behind further offsets that have no records."""
        if self.fingerprint == NONE:
            return Position(offset, epoch=epoch, excused_below=self.excused_below)
        return Position(offset, self.fingerprint, self.since + offset - self.offset, epoch, self.excused_below)

    def format(self) -> bytes:
        """Returns its part of a bookmark."""
        if self.fingerprint == NONE:
            text = b"%d" % self.offset
        elif self.since:
            text = b"%dk%xm%d" % (self.offset, self.fingerprint, self.since)
        else:
            text = b"%dk%x" % (self.offset, self.fingerprint)
        if self.epoch != NONE:
            text += b"l%d" % self.epoch
        return b"%br%d" % (text, self.excused_below) if self.excused_below > self.offset else text

"""The events that `Log.on_event` returns: the results of what the log was asked to do.

Writes and flushes have no events: after every completion, look at the log's offsets.
"""

from __future__ import annotations

from typing import Any

import msgspec

from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import Buffer


class LogOpened(msgspec.Struct):
    """The log is open.

    Attributes:
        clean: the log had been closed, or is new.
        torn_bytes: bytes of a torn tail that were truncated.
        scanned_bytes: how much had to be read to find the log's end.
    """

    clean: bool = True
    torn_bytes: int = 0
    scanned_bytes: int = 0


class LogFailed(msgspec.Struct):
    """The log has failed for good: the disk failed, or a newer version of zbroker wrote the log."""

    error: ZBrokerError


class AppendFailed(msgspec.Struct):
    """A full disk, or another limit: batches from `from_offset` on are lost, and the log ends there again."""

    from_offset: int
    error: ZBrokerError


class EpochBegun(msgspec.Struct):
    """The epoch's entry is on disk, unless the log has no files yet."""

    epoch: int


class ReadDone(msgspec.Struct):
    """Batches that were read, back to back: the offsets from `base_offset` to before `next_offset`."""

    token: Any
    base_offset: int
    next_offset: int
    chunk: Buffer
    error: ZBrokerError | None = None


class ReadDelayed(msgspec.Struct):
    """The disk has failed to read. The request is repeated, and its own event comes later."""

    error: ZBrokerError


class OffsetFound(msgspec.Struct):
    """The first record with the timestamp or a later one; offset `limit` and timestamp -1 where there is none."""

    token: Any
    offset: int
    timestamp: int
    error: ZBrokerError | None = None


class LogStartMoved(msgspec.Struct):
    """The new log start offset is on disk."""

    token: Any
    start_offset: int
    error: ZBrokerError | None = None


class LogTruncated(msgspec.Struct):
    """The truncation is on disk, and the log ends at `end_offset`."""

    token: Any
    end_offset: int
    error: ZBrokerError | None = None


class PackingDelayed(msgspec.Struct):
    """A segment could not be packed. It stays as it is, and is tried again."""

    reason: str


class CompactionDone(msgspec.Struct):
    """The log is compacted up to `first_dirty_offset`.

    Attributes:
        bytes_read, bytes_written: bytes of the old segments and of the new ones.
        removed_records: how many records were removed.
        tombstone_count: how many tombstones wait for the end of their grace.
    """

    first_dirty_offset: int
    bytes_read: int
    bytes_written: int
    removed_records: int
    tombstone_count: int


class LogClosed(msgspec.Struct):
    """The log is closed; `clean`: the next opening has nothing to scan."""

    clean: bool = True


LogEvent = (
    LogOpened | LogFailed | AppendFailed | EpochBegun | ReadDone | OffsetFound | LogStartMoved | LogTruncated
    | CompactionDone | LogClosed | ReadDelayed | PackingDelayed
)  # fmt: skip

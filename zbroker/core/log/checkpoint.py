"""The recovery checkpoint: how much of a log was on disk, so that recovery scans only what follows.

Without a checkpoint, recovery scans every segment. Nothing else is lost, except that the log start offset falls back to
the first segment's base offset, and the time of the removed records is forgotten.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from zbroker.core.log import durable_file, file_names
from zbroker.core.log.files import Files
from zbroker.core.log.segment import Segment

MAGIC = b"ZBCP"


class SegmentInfo(msgspec.Struct, array_like=True, gc=False):
    """One segment as it was at the checkpoint.

    `packed_size` and `stays_plain` spare a start the reading of sealed segments.
    """

    base_offset: int
    size: int
    last_run_time: int
    max_timestamp: int
    packed_size: int = 0
    stays_plain: bool = False


class Checkpoint(msgspec.Struct, array_like=True):
    """The checkpoint's body.

    Attributes:
        clean: the log was closed, and ends at `recovery_point`.
        start_offset: log start offset.
        recovery_point: everything below it was on disk.
        last_run_time: run time of the last batch before `recovery_point`.
        producer_snapshot: offset of the producer snapshot with the state at `recovery_point`, -1 for an empty state.
        segments: in order.
        damaged: ranges of offsets that are known to be unreadable, [first, next).
        id: ties an entry of `flushed_ends` to this checkpoint; 0 for none.
        removed_until: the newest timestamp below `start_offset` (`removed_times`); None if it is not known.
    """

    clean: bool
    start_offset: int
    recovery_point: int
    last_run_time: int
    producer_snapshot: int
    segments: list[SegmentInfo]
    damaged: list[tuple[int, int]]
    id: int = 0
    removed_until: int | None = None

    def encode(self) -> bytes:
        """The checkpoint file's bytes."""
        return durable_file.encode(MAGIC, msgspec.msgpack.encode(self))

    def restore_segments(self) -> list[Segment]:
        """The segments as the log knows them; each ends where the next begins, the last at `recovery_point`."""
        ends = [*(info.base_offset for info in self.segments[1:]), self.recovery_point]
        return [
            Segment(
                info.base_offset, info.size, end, -1, info.last_run_time, info.max_timestamp,
                stays_plain=info.stays_plain,
            )
            for info, end in zip(self.segments, ends, strict=False)
        ]  # fmt: skip


def describe_segments(segments: Iterable[Segment]) -> list[SegmentInfo]:
    """The segments as a checkpoint has them."""
    return [
        SegmentInfo(s.base_offset, s.size, s.last_run_time, s.max_timestamp, s.packed_size, s.stays_plain)
        for s in segments
    ]


_decode = msgspec.msgpack.Decoder(Checkpoint).decode


def load(files: Files, folder: str) -> Checkpoint | None:
    """The checkpoint in a folder, None where it is missing or damaged.

    Raises:
        UnsupportedVersion: a newer version of zbroker wrote it.
    """
    return durable_file.load_as(files, f"{folder}/{file_names.CHECKPOINT}", MAGIC, _decode)

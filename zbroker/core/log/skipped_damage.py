"""Continues a follower's log behind records that it cannot copy, because they are damaged at its leader.

Otherwise the follower would wait at the damage for ever, and none of the later records would get their copy. If its log
ends at 50, and the leader cannot read 50 to 59, it begins a new segment at 60.

The result is what recovery makes of a segment that has lost its end: the offsets stay in the log, and count as damaged.
So readers are told of them, and the log is repaired like any other once a replica with these records leads.
"""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from zbroker.core.log import durable_file, file_names, inventory, os_errors, unused_space
from zbroker.core.log.checkpoint import Checkpoint, describe_segments
from zbroker.core.log.damage import merge_ranges
from zbroker.core.log.derived_state import UNSAVED
from zbroker.core.log.files import Files
from zbroker.core.log.index import Index
from zbroker.core.log.leader_epochs import LeaderEpochs
from zbroker.core.log.segment import Segment
from zbroker.core.log.storage import DiskEvidence, StorageRequest
from zbroker.core.log.write_requests import TruncationResult
from zbroker.errors import StorageFailed


class SkipDamage(StorageRequest):
    """Begins a new segment at `offset`, and records the offsets between the log's end and that segment as damaged.

    The checkpoint comes before the segment's file. Otherwise recovery would take the hole for a torn write.

    Attributes:
        checkpoint: describes the log before the request, as if `flush` were done.
        segments: copies of the log's segments.
        flush: base offsets of the segments that are not flushed yet.
        epochs: the epoch table, with the epochs that begin in the hole.
        snapshots: offsets of the producer snapshots on disk.
    """

    token: Any
    offset: int
    checkpoint: Checkpoint
    segments: list[Segment]
    flush: list[int]
    epochs: LeaderEpochs
    snapshots: list[int]
    index_interval: int

    disk_evidence: ClassVar[DiskEvidence] = "work"

    def run(self, files: Files) -> TruncationResult:
        """Returns the longer log.

        Raises:
            DiskFull, LimitReached: the log still ends where it did.
            StorageFailed: a later step failed. The next opening creates the segment.
        """
        hole = (self.checkpoint.recovery_point, self.offset)
        self._flush_segments(files)
        # Offsets before the first segment would look deleted to this log's later followers.
        *sealed, last = self.segments or [Segment(hole[0])]
        active = Segment(self.offset, end_offset=self.offset, index=Index(self.offset, self.index_interval))
        segments = [*sealed, msgspec.structs.replace(last, end_offset=self.offset, filled_size=0), active]
        checkpoint = msgspec.structs.replace(
            self.checkpoint, recovery_point=self.offset, producer_snapshot=UNSAVED,
            segments=describe_segments(segments), damaged=merge_ranges([*self.checkpoint.damaged, hole]),
        )  # fmt: skip
        durable_file.save_or_refuse(files, self.owner, file_names.LEADER_EPOCHS, self.epochs.encode())
        durable_file.save_or_refuse(files, self.owner, file_names.CHECKPOINT, checkpoint.encode())
        self._create_files(files, segments[len(self.segments) :])
        run_time = checkpoint.last_run_time
        return TruncationResult(
            self.offset, segments, self.epochs, True, None, run_time, self.snapshots, self.offset, damaged=[hole]
        )

    def _flush_segments(self, files: Files) -> None:
        inventory.create_folder(files, self.owner)
        if self.segments and (last := self.segments[-1]).has_unused_space:
            unused_space.trim(files, self.owner, self._path(last.base_offset), last.size)
        for base in self.flush:
            durable_file.flush_or_refuse(files, self.owner, self._path(base))

    def _create_files(self, files: Files, segments: list[Segment]) -> None:
        try:
            with os_errors.raising_limits(self.owner):
                for segment in segments:
                    files.write(self._path(segment.base_offset), 0, [])
        except os_errors.LIMIT_ERRORS as error:
            raise StorageFailed(f"{self.owner} could not be continued behind its damaged records: {error}") from error
        durable_file.flush_folder(files, self.owner)

    def _path(self, base_offset: int) -> str:
        return file_names.path(self.owner, base_offset, file_names.LOG)

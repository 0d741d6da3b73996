"""Finds the offset of a source partition at which a bridge from topic to topic goes on.

The group's offset is not enough: it trails the writes after a kill, and is ahead of a sink that has lost records. But
each copied record has a *label*, a header that names its original. So the sink is read backwards, and the newest copy
says where to go on. If it is the copy of offset 41, and the source still has that same record, the bridge goes on at
42. The group's offset counts where the copies cannot tell: the sink has none, or its newest ones may have been erased.
A sink that has never had a record gets the records from `--from` on.
"""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.lineage import NO_END
from zbroker.client.positions import Position, digest_of
from zbroker.data.bridge.copy.labels import source_label
from zbroker.data.bridge.endpoint import BridgeRun, Stopped
from zbroker.data.bridge.outbound.resuming import offset_of_start, resume

SEARCHED_FOR_NEW_SOURCE = 10_000
"""How many other records in a row end the search for the copies of a source that seems to be new."""


class CopyPosition:
    """Finds the first offset of a source partition that its sink lacks.

    Args:
        committed: the group's offset. It only counts where the sink's copies cannot tell.
        sink_end: the sink's records from this offset on are not looked at.
    """

    def __init__(
        self, job: BridgeRun, source: PartitionHistory, sink: PartitionHistory, committed: int | None, sink_end: int
    ) -> None:
        self._job = job
        self._source = source
        self._sink = sink
        self._committed = committed
        self._sink_end = sink_end
        self._has_progress = committed is not None and committed > source.start
        self._has_other_writers = False
        self._newest_copy = -1
        self._source_place = f"{source.topic.name}/{source.partition}"
        self._sink_place = f"{sink.topic.name}/{sink.partition}"

    def find(self) -> int | None:
        """Returns the offset, or None for the group's offset, or else `--from`."""
        offset = resume(self._job, self._source, self._positions())
        if self._committed is not None and self._may_have_erased_copies():
            return max(offset or 0, self._committed)
        if offset is not None:
            if self._has_other_writers and self._committed is not None:
                # Records that had come from the sink left no copy, and are not missing once they are deleted.
                return max(offset, min(self._committed, self._source.start))
            return offset
        if (offset := self._shared_end()) is not None:
            return offset
        if self._sink_end == 0:
            return self._start_of_new_sink()
        self._warn_of_no_copy()
        return None

    @property
    def is_first_run(self) -> bool:
        """After `find`: whether neither the group nor the sink shows that the partition has been copied before."""
        return self._committed is None and self._newest_copy < 0

    def _may_have_erased_copies(self) -> bool:
        """Returns whether erased records follow the newest copy. After a restore, the sink may also lack copies."""
        erased = max(self._sink.last_erased.values(), default=-1)
        return erased > self._newest_copy and self._sink.lineage.first_written_in(erased) == self._sink.topic.topic_id

    def _positions(self) -> Iterator[Position]:
        """Yields the position behind each copy of the source, the newest first."""
        lineage = self._source.lineage
        seems_new = not (lineage.is_restored or self._has_progress)
        others = 0
        for record in self._sink.records_before(self._sink_end):
            if self._job.stopping.is_set():
                raise Stopped
            label = source_label(record)
            if label is None or label.topic_id not in lineage.shared_ends or label.partition != record.partition:
                self._has_other_writers = True
                others += 1
                if seems_new and others >= SEARCHED_FOR_NEW_SOURCE:
                    return
                continue
            others = 0
            self._newest_copy = max(self._newest_copy, record.offset)
            timestamp = None if self._sink.has_append_time(record) else record.timestamp
            yield Position(label.topic_id, label.offset + 1, digest_of(record), timestamp, newest=timestamp)
            backup_end = lineage.shared_ends[label.topic_id]
            if label.offset >= backup_end >= (self._committed or 0):
                return  # nothing was copied since the restore, so the copies of lost records need not be read

    def _shared_end(self) -> int | None:
        """Returns how far both topics have the same records, if one was restored from a backup of the other."""
        for restored, original in ((self._sink, self._source), (self._source, self._sink)):
            end = restored.lineage.shared_ends.get(original.topic.topic_id, NO_END)
            if end != NO_END:
                return min(end, original.end)
        return None

    def _start_of_new_sink(self) -> int | None:
        """Returns where `--from` points, since the group's offset was reached with another sink."""
        if self._committed is None:
            return None
        start = self._job.settings.start
        problem = (
            f"the sink {self._sink_place} has never had a record, although the group has come to offset "
            f"{self._committed} of {self._source_place}"
        )
        if start == "latest":
            if self._has_progress:
                self._job.warn(f"{problem}; it gets only later records, and with `--from earliest` all")
            return None
        offset = offset_of_start(start, self._source)
        if offset >= self._committed:
            return None
        self._job.warn(f"{problem}; it gets the records from offset {offset} on")
        return offset

    def _warn_of_no_copy(self) -> None:
        """Warns if the source still has records that the sink may have got or not."""
        problem = f"the sink {self._sink_place} has no copy of a record of {self._source_place} to continue from"
        if self._has_progress:
            self._job.warn(
                f"{problem}, so the bridge trusts its group's offset, {self._committed}; to copy the earlier records "
                "too, run the bridge with a new topic as its sink and `--from earliest`"
            )
        elif self._committed is None and self._sink.start == self._sink.end and self._source.start < self._source.end:
            self._job.warn(f"{problem}, and the group has no offset; records that the sink once had may be repeated")

"""Plans which offsets of a partition a query has to read from the log, and collects the gaps that it has to warn of.

A query sees a partition's archived files, if there are any, together with its log. `LivePartition` finds where the log
continues the files (`continuation`), and which holes in the files the log can fill (`coverage`). The result is `reads`,
without the offsets before the queried period. While the query reads them, it adds the damaged and the compacted offsets
to `gaps`.

The base class estimates a gap's times from the neighbouring files, to decide whether the gap concerns the period. This
class also asks the log.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.log_ends import may_hold_back
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.expiry import find_newest_before
from zbroker.client.periods import EARLIEST, LATEST, Period
from zbroker.client.positions import find_resumption
from zbroker.client.records import Record
from zbroker.data.archive.continuation import ArchiveEnd, Continuation, generations_before
from zbroker.data.archive.coverage import Gap, Log, cover, may_have_holes
from zbroker.data.archive.files import DataFile
from zbroker.data.archive.folders import TopicFiles
from zbroker.data.archive.gaps import NEIGHBOURS, FileGaps
from zbroker.data.archive.log_reader import LogReader, append_time_at
from zbroker.formats.times import now_ms
from zbroker.protocol.batch import BatchHeader


class LivePartition(FileGaps):
    """A partition's files and its log.

    Args:
        held: the offsets that open transactions held back when the query began. Reading ends at their start.

    Attributes:
        generation: that of the records behind the files.
        reads: the offsets to read, each with their generation.
        gaps: those of all periods, as far as the log has been read.
        needs_versions: whether records that compaction has removed could change the answer.
    """

    def __init__(
        self,
        client: BatchClient,
        history: PartitionHistory,
        held: range,
        folder: TopicFiles | None,
        files: Sequence[DataFile],
        *,
        period: Period,
        all_versions: bool,
    ) -> None:
        super().__init__(folder, files)
        self.history = history
        self.notes: list[str] = []
        self._client = client
        self._end = held.start
        self._period = period
        self._is_newest_only = history.compacts and not all_versions
        self._known_times: dict[Gap, tuple[int, int]] = {}
        self.needs_versions = not self._is_newest_only or self._first_later() < self._end
        log = self._find_log()
        self.generation = log.generation
        present = log.generation.number
        generations = []
        if folder and files and (may_have_holes(files) or files[-1].generation != present):
            generations = generations_before(present, folder, files, history.lineage)
        self._in_log, self.gaps = cover(history.partition, files, generations, log)
        first = self._find_start()
        self.reads = [(range(max(one.start, first), min(one.stop, self._end)), number) for one, number in self._in_log]
        if held:
            self.gaps.append(Gap(history.partition, log.generation.number, held, "open_transaction"))

    def has_records(self, offsets: range) -> bool:
        """Returns whether some offsets of the log have a record of the period."""
        history = self.history
        period = self._period
        reader = LogReader(self._client, history.topic, history.partition, offsets.start, lambda _: None, period=period)
        return any(map(period.select, reader.pieces(offsets.stop)))

    def add_damage_gap(self, offsets: range, generation: int, header: BatchHeader | None) -> None:
        """Adds the gap of offsets that cannot be read. `header` is that of their batch, if it can be read."""
        gap = Gap(self.history.partition, generation, offsets, "damaged")
        self.gaps.append(gap)
        if header is not None:
            first = header.timestamp_of(0)
            self._known_times[gap] = (first, max(first, header.max_timestamp))

    def add_compacted_gap(self, offsets: range, generation: int) -> bool:
        """Adds the gap of offsets in which compaction has removed records, if that matters. Returns whether it does."""
        if self.needs_versions:
            self.gaps.append(Gap(self.history.partition, generation, offsets, "compacted"))
        return self.needs_versions

    @property
    def end(self) -> int:
        """The offset at which reading ends."""
        return self._end

    def complete_from(self) -> int:
        """Returns the time from which neither the files nor the log have lost a record."""
        lost = [gap for gap in self.gaps if gap.reason in ("expired", "no_file", "not_archived")]
        if not lost:
            return EARLIEST
        newest = max(map(self._newest_in, lost))
        return (self._after_all_gaps() if newest == LATEST else newest) + 1

    def _after_all_gaps(self) -> int:
        """Returns a time by which all missing records had arrived. It is for gaps whose times are not known."""
        history = self.history
        if history.lineage.is_restored:  # its records keep their arrivals, which may be older than the gap
            return now_ms()
        behind_files, _ = self._in_log[-1]
        return append_time_at(self._client, history.topic, history.partition, behind_files.start) or now_ms()

    def _find_log(self) -> Log:
        history = self.history
        continuation = Continuation(None, 0, 1)
        if self._folder is not None:
            end = ArchiveEnd(self._folder, self._files, history)
            found = find_resumption(end.positions(), history)
            offset = None if found is None else found.offset
            if found is not None and offset is None:
                offset = history.first_newer(found.last.newest or 0)
                self.notes.append(
                    f"{history.topic.name}/{history.partition} has lost records that the archive has, and it is not "
                    f"known where the new records begin; it is read from offset {offset}, behind the records that are "
                    "not newer than the archive's"
                )
            continuation = end.continued_at(offset)
        generation = continuation.generation_up_to(continuation.covered, history.lineage)
        return Log(range(history.start, self._end), generation, continuation.offset or 0)

    def _find_start(self) -> int:
        if self._period.since == EARLIEST:
            return 0
        first = self.history.first_newer(self._period.since - 1)
        if self.history.compacts and self.needs_versions:  # the period's first records may have been removed
            return next((record.offset + 1 for record in self.history.records_before(first)), 0)
        return first

    def _first_later(self) -> int:
        until = self._period.until
        return self._end if until == LATEST else min(self._end, self.history.first_newer(until - 1))

    def _concerns(self, gap: Gap, period: Period) -> bool:
        if gap.reason == "open_transaction":
            topic = self.history.topic
            return run_operation(self._client, lambda: may_hold_back(topic, gap.partition, gap.offsets, period))
        known = self._known_times.get(gap)
        return super()._concerns(gap, period) if known is None else period.overlaps(*known)

    def _newest_in(self, gap: Gap) -> int:
        history = self.history
        ends_at_start = (gap.generation, gap.offsets.stop) == (self.generation.number, history.start)
        if gap.reason != "compacted" and (ends_at_start or self._ends_in_log(gap)):
            return run_operation(
                self._client, lambda: find_newest_before(history.topic, gap.partition, gap.offsets.stop)
            )
        return super()._newest_in(gap)

    def _ends_in_log(self, gap: Gap) -> bool:
        return any(number == gap.generation and gap.offsets.stop in read for read, number in self._in_log)

    def _times_before(self, gap: Gap) -> Iterable[int]:
        if any(number == gap.generation and gap.offsets.start - 1 in read for read, number in self._in_log):
            return (record.timestamp for record in self.history.records_before(gap.offsets.start))
        return super()._times_before(gap)

    def _times_after(self, gap: Gap) -> Iterable[int]:
        if self._ends_in_log(gap):
            found = map(self.history.record_at, range(gap.offsets.stop, self._end)[:NEIGHBOURS])
            return (record.timestamp for record in found if isinstance(record, Record))
        return super()._times_after(gap)

"""Writes one partition's records to the Parquet files of an archive, and removes erased rows from those files.

Each file begins where the archive ends. That end is read from the store just before, and checked against the topic,
since another bridge may have added a file, and the topic may have been restored or created again. A file is added by a
conditional write, so only one of two bridges succeeds. Offsets that left the topic before they were archived are
reported as lost.

A *generation* is a series of files whose offsets belong to one history of the partition. A new one begins when offsets
are used again, as after a restore. In a view's archive, a row is *void* if an erasure of the view's input has deleted
it from the view.

The sink calls `write_file` whenever `is_due` says that a file is due. In between, it calls `erase` for a short while at
a time. For example, the files have offsets up to 499, and the log has 520 to 899. Then 500 to 519 are reported as lost,
and the next file has 520 to 899, or fewer if it reaches its size limit.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from zbroker.base.wait_reasons import ARCHIVE, Reason
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.lineage import Lineage
from zbroker.client.outcomes import reportable
from zbroker.client.positions import Position
from zbroker.client.records import PartitionDescription, TopicPartition
from zbroker.data.archive import files
from zbroker.data.archive.columns import COLUMNS_MAX, RAW_COLUMNS, Layout, declared_types
from zbroker.data.archive.continuation import (
    ArchiveEnd,
    Continuation,
    generations_before,
    generations_of,
    is_newer_than_archive,
    positions_after,
)
from zbroker.data.archive.conversion import Converter, describe_misfits
from zbroker.data.archive.coverage import continued, deleted_behind
from zbroker.data.archive.erased_rows import ErasedRows, marks_of
from zbroker.data.archive.file_writer import Spool
from zbroker.data.archive.files import DataFile, Footer, Generation, encoding_of, schema_digest
from zbroker.data.archive.folders import TopicArchive, is_archive
from zbroker.data.archive.later_erasures import check_with_leader
from zbroker.data.archive.log_reader import LogReader, append_time_at
from zbroker.data.archive.store import Store
from zbroker.data.archive.void_rows import VoidRows, find_void_keys, last_compaction
from zbroker.data.bridge.endpoint import BridgeRun, HeldBack, NeedsRepair, Stopped
from zbroker.data.bridge.outbound.resuming import describe_loss, find_open_topic, resume
from zbroker.data.bridge.outbound.shared_group import describe_copy
from zbroker.data.bridge.outbound.topic_reader import report_deleted
from zbroker.data.bridge.parquet.erasing import erase_files
from zbroker.data.bridge.parquet.schedule import Limits, bytes_behind
from zbroker.errors import UnknownGroup
from zbroker.formats.times import now_ms
from zbroker.protocol import copies
from zbroker.protocol.erasures import Rule, last_erasure_id
from zbroker.protocol.messages import Followed, Topic
from zbroker.protocol.unreadable import VOID, describe_unreadable
from zbroker.shared.schemas.foreign_values import ADVICE

CLOCK_TOLERANCE_S = 60.0
"""If a record seems to be further in the future than this, its age is unknown, and its file is due at once."""
COLUMN_WARNING_S = 3600.0
UNREADABLE_RETRY_S = 600.0
"""After so long, an erasure is tried again in the files that the store has not handed out."""


class Waiting(NamedTuple):
    """The offsets of a partition that no file had at the last look."""

    topic: Topic
    offsets: range


@dataclass
class NextFile:
    """Where a partition's next file begins.

    Attributes:
        offset: where reading begins.
        first: the first offset that the file covers, by its name. It is higher than `offset` if the last file's name
            already covers the offsets in between.
    """

    history: PartitionHistory
    continuation: Continuation
    number: int
    offset: int
    first: int
    generations: list[Generation]
    earlier_until: int | None
    files: list[DataFile]

    def footer(self, reader: LogReader, positions: tuple[Position, ...], misfits: Counter[str]) -> Footer:
        """Returns the file's footer, once its records have been read."""
        latest = self.continuation.generation_up_to(reader.offset, self.history.lineage)
        removed = (max(reader.removed.start, self.first), reader.removed.stop)
        generations = continued(self.generations, latest)
        encoding = encoding_of(self.history.topic)
        partitions = len(self.history.topic.partitions)
        earlier_until = None if reader.damage_end else self.earlier_until  # nothing tells the damaged records' times
        return Footer(
            positions, self.history.compacts, dict(misfits), generations, removed, reader.arrival, encoding, partitions,
            earlier_until, now_ms(), schema_digest(self.history.topic.schema), marks_of(self.history.topic),
        )  # fmt: skip


class PartitionArchiver:
    """Archives one partition. Methods raise `OSError` if the store fails.

    Args:
        start: `--from`, for a partition that has no file and no committed offset.
        is_new_archive: whether this run has created the archive.

    Attributes:
        offset: the files have all records before it that they will ever have; None until the store was asked.
        topic: the topic to which `offset` refers.
    """

    def __init__(
        self, job: BridgeRun, admin: BatchClient, store: Store, tp: TopicPartition, start: Any, *, is_new_archive: bool
    ) -> None:
        self.offset: int | None = None
        self.topic = Topic(name=tp.topic, topic_id="")
        self._job = job
        self._admin = admin
        self._tp = tp
        self._start = start
        self._is_new_archive = is_new_archive
        self._archive = TopicArchive(store, tp.topic)
        self._since = 0.0
        """The monotonic time from which records may be waiting."""
        self._log_size = 0
        self._grown = 0
        """Bytes that the log has got since the last file, as far as looks have shown."""
        self._erasing: Iterator[str] | None = None
        """The search for erased rows that `erase` continues at each call; None between searches."""
        self._erased_for: object = None
        """The topic's erasures and the archive's end, when erased rows were last looked for."""
        self._erases_again_at = math.inf
        self._problem = ""
        """Why that search has left a file as it was."""
        self.followed: Followed | None = None
        """How far the files have followed the topic's erasures; None until the bridge has looked."""
        self._wanted_end = 0
        """The records below this offset are due, since a view's void rows can go only once they are in the files."""
        self._warnings: set[str] = set()
        self._verifying_job = BridgeRun(job.settings, job.say, self._warn_once)
        """A job that logs each warning only once. The archive's end is checked against the log before each file, which
        would otherwise repeat the warning about a log that has lost records.
        """

    def is_due(self, topic_id: str, part: PartitionDescription, limits: Limits) -> bool:
        """Returns whether the next file is to be written now."""
        if self.offset is None or topic_id != self.topic.topic_id:
            self._since = time.monotonic() - self._age_of_backlog(self._find_next_file())
            self._log_size = part.size or 0
            self._grown = 0
        assert self.offset is not None
        self._grown += max(0, (part.size or 0) - self._log_size)
        self._log_size = part.size or 0
        is_full = max(self._grown, bytes_behind(part, self.offset)) >= limits.file_bytes
        return is_full or self.offset < self._wanted_end or time.monotonic() >= self._since + limits.every_s

    def write_file(self, end: int | None = None) -> bool:
        """Writes the next file, if there are records. Returns False if another file has to follow at once.

        Args:
            end: the offset that has to be reached; if None, the end of the committed records.
        """
        began = time.monotonic()
        planned = self._find_next_file()
        history = planned.history
        check_with_leader(self._admin, history.topic, history.partition)  # the footer has to list all earlier erasures
        size_max = Limits.of(history.topic.settings, None).file_bytes
        target = history.end if end is None else min(end, history.end)
        # Queries learn from the files' names which offsets are missing, so no file may span damaged offsets.
        reader = LogReader(
            self._admin, history.topic, history.partition, planned.offset, self._report_damage, stops_at_damage=True
        )
        with contextlib.closing(Spool()) as spool:
            if not self._write(planned, reader, spool, target, size_max):
                return False
        self.offset = max(reader.offset, planned.first)
        self._grown = 0
        if reader.offset >= target:
            self._since = began
            return True
        if reader.size >= size_max or reader.is_at_damage:
            return False
        # An open transaction holds the other records back.
        if end is not None:
            raise HeldBack(f"an open transaction holds back {self._place} at offset {reader.offset}")
        if reader.offset > planned.offset:
            self._since = began
        return True

    def erase(self, topic: Topic, deadline: float) -> bool:
        """Removes erased rows from the files until a monotonic time. Returns False if more has to follow at once."""
        if self._erasing is None:
            if time.monotonic() >= self._erases_again_at and deadline < math.inf:  # a single run has to end
                self._erased_for, self._erases_again_at = None, math.inf
            # Another bridge may add a file that it has read before an erasure, so the offset counts too.
            if not topic.erasures or self._erased_for == self._erasing_state(topic):
                return self._note_followed(topic)
            self._erasing, self._problem = self._erase_files(), ""
        try:
            for problem in self._erasing:
                if problem:
                    self._problem = problem
                    self._erases_again_at = time.monotonic() + UNREADABLE_RETRY_S
                self._job.note_call_progress()
                if time.monotonic() > deadline:
                    return False
        except BaseException:
            self._erasing = self._erased_for = None
            raise
        self._erasing = None
        return self._erased_for == self._erasing_state(topic) and self._note_followed(topic)

    def _note_followed(self, topic: Topic) -> bool:
        if (self.offset or 0) >= self._wanted_end or self._problem:  # else a view's tombstones are yet to be archived
            name = describe_copy(self._job.settings)
            self.followed = Followed(
                copies.ARCHIVE, name, last_erasure_id(topic.erasures), obstacle=reportable(self._problem)
            )
        return True

    def _erasing_state(self, topic: Topic) -> object:
        return topic.topic_id, last_erasure_id(topic.erasures), self.offset

    def _erase_files(self) -> Iterator[str]:
        topic_id, offset = self.topic.topic_id, self.offset
        planned = self._find_next_file()
        history, continuation = planned.history, planned.continuation
        if topic_id == self.topic.topic_id:  # the offset may have passed erased records, which get no file
            self.offset = max(offset or 0, planned.first)
        self._erased_for = self._erasing_state(history.topic)
        if not planned.files:
            self._archive.delete_unclaimed_drafts(history.partition)
        else:
            present = continuation.generation_up_to(continuation.covered, history.lineage)
            erased = ErasedRows(self._archive, history.topic, planned.files, present)
            yield from erase_files(self._job, self._archive, planned.files, erased)
            if (void := self._find_void_rows(history, planned.files, present)) is not None:
                yield from erase_files(self._job, self._archive, planned.files, void)
        # An earlier topic of this name may have had more partitions, which no bridge owns now.
        for number, found in self._archive.partitions().items() if history.partition == 0 else ():
            if number >= len(history.topic.partitions):
                erased = ErasedRows(self._archive, history.topic, found, None)
                yield from erase_files(self._job, self._archive, found, erased)

    def _find_void_rows(
        self, history: PartitionHistory, found: Sequence[DataFile], present: Generation | None
    ) -> VoidRows | None:
        """Returns the rows that a view has made void, once the files have all records up to its last compaction."""
        topic, number = history.topic, history.partition
        if (compaction := last_compaction(topic)) is None:
            return None
        self._wanted_end = min(Rule(compaction, number).end, history.end)
        void = VoidRows(self._archive, topic, compaction, found, present)
        if (self.offset or 0) < self._wanted_end or not void.unfinished:
            return None
        reader = LogReader(self._admin, topic, number, history.start, lambda _damaged: None)
        void.keys = find_void_keys(reader.pieces(history.end))
        return void

    def report_lost(self, waiting: Waiting, *, is_replaced: bool) -> None:
        """Warns about the offsets that were waiting in an earlier topic of this name, unless they have survived."""
        topic, partition = self._tp
        topic_id = waiting.topic.topic_id
        found = self._archive.partitions().get(partition, [])
        self._check_mounted()
        ends = [min(one.end, one.shared_ends.get(topic_id, 0)) for one in generations_of(self._archive, found)]
        present = Lineage(find_open_topic(self._admin, topic), partition) if is_replaced else None
        if present is not None:
            earlier = Lineage(waiting.topic, partition)  # it may have been restored from the same backup
            ends += [min(end, present.shared_ends.get(one, 0)) for one, end in earlier.shared_ends.items()]
        lost = deleted_behind(max([waiting.offsets.start, *ends]), waiting.offsets.stop)
        if not lost:
            return
        offsets = f"at least offsets {lost.start} to {lost.stop - 1} of {self._place}"
        self._mark_lost(found, topic_id, lost.stop)
        if present is None:
            self._job.warn(
                f"{topic} was deleted or lost, and {offsets} were not archived; after a restore, the bridge archives "
                "the records that the backup has"
            )
        elif present.is_restored:  # the cluster has lost these records, so the bridge does not count them as dropped
            self._job.warn(
                f"{topic} was restored from a backup that lacks {offsets}, which were not archived either; the bridge "
                "goes on with the records that have these offsets now"
            )
        else:
            event = f"{topic} was replaced by a new topic"
            self._job.note_dropped(len(lost), f"{event} before its last records were archived")
            self._job.warn(
                f"{event}, and {offsets} were not archived; run the bridge with --until-end before you delete a topic"
            )

    @property
    def _place(self) -> str:
        return f"{self._tp.topic}/{self._tp.partition}"

    # Where the archive ends ---

    def _find_next_file(self) -> NextFile:
        archive = self._archive
        topic, partition = self._tp
        self._check_mounted()
        archive.make_folders()
        found, number = archive.settle(partition, archive.partitions().get(partition, []))
        self._check_mounted()  # or a share that was lost just now would look like an archive without files
        history = PartitionHistory(self._admin, find_open_topic(self._admin, topic), partition)
        if history.topic.topic_id != self.topic.topic_id:
            self.topic = history.topic
            self.offset = None
            self._warnings.clear()
        archive_end = ArchiveEnd(archive, found, history)
        continuation = archive_end.continued_at(resume(self._verifying_job, history, archive_end.positions()))
        offset = continuation.offset
        if offset is None:
            offset = 0 if found else self._first_offset(history)
        if found and history.lineage.is_restored:
            self._report_repeated_restore(history, continuation)
        first = max(offset, continuation.covered)
        if first < history.start and history.removed_until != VOID:
            self._report_deleted(found, first, history.start)
        self.offset = max(first, history.start)
        generations = generations_before(continuation.generation, archive, found, history.lineage)
        earlier_until = archive_end.earlier_until(self.offset)
        offset = max(offset, history.start)
        return NextFile(history, continuation, number, offset, self.offset, generations, earlier_until, found)

    def _check_mounted(self) -> None:
        store = self._archive.store
        if not is_archive(store):
            sentence = f"{store.location} no longer holds the archive; mount the share"
            raise NeedsRepair(sentence, Reason("not_mounted", ARCHIVE))

    def _first_offset(self, history: PartitionHistory) -> int:
        """Returns where the first file of a partition begins."""
        known = self._known_offset()
        archive = self._archive
        if known is None and is_newer_than_archive(archive, archive.partitions(), history.partition, history):
            return 0
        if self._start in (None, "earliest"):
            return history.start if known is None else min(history.start, known)
        if known is not None:
            return known
        if isinstance(self._start, int):
            return min(max(self._start, history.start), history.end)
        first = self._admin.offsets(self._tp.topic, self._start, [self._tp.partition])[self._tp.partition]
        if self._start == "latest" and first > history.start and not self._is_new_archive:
            self._job.warn(
                f"{self._place} is new to the archive, and --from latest leaves out its offsets {history.start} to "
                f"{first - 1}; to archive them, run the bridge without --from before the partition has a file"
            )
        return first

    def _known_offset(self) -> int | None:
        """Returns how far this bridge or its group has dealt with the partition."""
        return self._committed_offset() if self.offset is None else self.offset

    def _committed_offset(self) -> int | None:
        assert self._job.settings.group is not None
        with contextlib.suppress(UnknownGroup):
            for one in self._admin.committed(self._job.settings.group):
                if (one.topic_id, one.partition) == (self.topic.topic_id, self._tp.partition):
                    return one.offset
        return None

    def _report_repeated_restore(self, history: PartitionHistory, continuation: Continuation) -> None:
        """Warns if the files end with records that the backup's topic never had, so that `resume` does not see them."""
        if continuation.positions[-1].topic_id not in history.lineage.shared_ends:
            self._warn_once(describe_loss(self._job, history, continuation.covered, is_restore=True))

    def _report_deleted(self, found: list[DataFile], first: int, start: int) -> None:
        """Reports the records between the files and the log, but not those that were reported before."""
        if deleted := deleted_behind(first, start, self._known_offset()):
            report_deleted(self._job, self._tp, deleted)
            self._mark_lost(found, self.topic.topic_id, deleted.stop)

    def _mark_lost(self, found: list[DataFile], topic_id: str, end: int) -> None:
        """Keeps a loss known to queries, even if the topic is deleted before the partition gets another file."""
        # A full store is a likely cause of the loss, and must not delay or repeat the bridge's own warning.
        with contextlib.suppress(OSError):
            if found and self._archive.footer(found[-1]).positions[-1].topic_id == topic_id:
                self._archive.mark_lost(found[-1], end)

    def _age_of_backlog(self, planned: NextFile) -> float:
        """Returns for how many seconds records have waited, so that a bridge which restarts often still writes."""
        history = planned.history
        if planned.first >= history.end:
            return 0.0
        append_time = append_time_at(self._admin, history.topic, history.partition, planned.first)
        if append_time is None:
            return 0.0
        age = time.time() - append_time / 1000
        return inf if age < -CLOCK_TOLERANCE_S else max(0.0, age)

    def _warn_once(self, warning: str) -> None:
        if warning not in self._warnings:
            self._warnings.add(warning)
            self._job.warn(warning)

    # A file ---

    def _write(self, planned: NextFile, reader: LogReader, spool: Spool, end: int, size_max: int) -> bool:
        """Returns False if another bridge has written the file first."""
        if planned.offset >= end:
            return True
        raw = not self._job.settings.no_raw
        generation = planned.continuation.generation
        positions = planned.continuation.positions
        layout = self._archive.add_columns({}, raw=raw)
        schema = planned.history.topic.schema
        add_columns = partial(self._archive.add_columns, arrival=True)
        # A column lasts for good, so names that are really data, such as times, must leave half of them to others.
        converter = Converter(
            layout, add_columns, declared_types(schema), raw=raw, schema=schema, rare_max=COLUMNS_MAX // 2
        )
        first_record = None
        newest = 0
        count = 0
        for records in reader.pieces(end, size_max):
            if self._job.stopping.is_set():
                raise Stopped
            for table in converter.tables(records, generation):
                spool.add(table)
                newest = max(newest, pc.max(table["_timestamp"]).value)
            positions = positions_after(positions, records, planned.history)
            first_record = first_record or records[0]
            count += len(records)
            self._job.note_call_progress()
        if first_record is None:
            return True
        file = DataFile(
            files.day_of(files.naming_time(first_record.timestamp, newest, now_ms())),
            self._tp.partition,
            planned.number,
            generation,
            max(min(planned.first, first_record.offset), reader.damage_end),
            reader.offset,
            bool(converter.misfits),
        )
        footer = files.encode(planned.footer(reader, positions, converter.misfits))
        schema = converter.layout.schema(raw=raw)
        file_layout = converter.layout
        if converter.has_ambiguous_keys:
            schema = schema.append(pa.field("_raw_key", RAW_COLUMNS["_raw_key"]))
            file_layout = self._archive.add_columns({}, raw=True)
        if converter.has_rows:
            file_layout = self._archive.add_columns({}, has_rows=True)
        write = partial(spool.write_to, schema=schema, footer=footer, on_progress=self._job.note_call_progress)
        if not self._archive.add_file(file, file_layout, write, spool.times):
            return False
        self._job.messages += count
        self._report_columns(converter.layout, len(layout.columns), converter.misfits)
        # Said only with a new archive's first columns. Other binary data, such as pictures, is archived on purpose.
        if not layout.columns and converter.foreign_format and converter.foreign_format != "binary":
            self._warn_once(f"topic {layout.topic}: {ADVICE[converter.foreign_format]}")
        return True

    def _report_columns(self, layout: Layout, known: int, misfits: Counter[str]) -> None:
        for column in layout.columns[known:]:
            if column.name != column.field:
                self._job.warn(f"the field {column.field!r} of {layout.topic} is in the column {column.name!r}")
        for name, count in misfits.items():
            self._job.warn_seldom(f"{layout.topic} {name}", describe_misfits(layout, name, count), COLUMN_WARNING_S)

    def _report_damage(self, offsets: range) -> None:
        warning = f"{describe_unreadable(*self._tp, offsets)}, and are not archived"
        if warning not in self._warnings:
            # No file covers an unreadable tail, so every run meets it again.
            counted_end = self._committed_offset() or 0
            self._job.note_dropped(len(range(max(offsets.start, counted_end), offsets.stop)), warning)
        self._warn_once(warning)

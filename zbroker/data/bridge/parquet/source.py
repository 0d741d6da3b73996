"""Implements the source `parquet:`, which replays the records of an archived topic into a topic, byte for byte.

The source is one topic's folder in an archive. All files of the chosen period are checked first, and are then sent day
by day, with the records' own keys, headers and timestamps. Rows that the archived topic has erased are left out, if
this cluster has that topic.

The command can be repeated after a failure. It first reads which records of the period the sink has, and skips those. A
compacted sink gets all records again, since skipping a key's newest value would let an older one win. A warning says
where the result may differ from the archived topic, for example because the archive has gaps.
"""

from __future__ import annotations

import contextlib
import hashlib
import heapq
import os
from collections.abc import Generator, Iterator
from operator import attrgetter
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from zbroker.base.system.claims import claiming
from zbroker.base.text import format_count
from zbroker.base.wait_reasons import ARCHIVE, Reason
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.periods import Period
from zbroker.client.records import Headers
from zbroker.data.archive.continuation import generations_of
from zbroker.data.archive.coverage import cover
from zbroker.data.archive.erased_rows import ErasedRows, without_hits
from zbroker.data.archive.files import DataFile
from zbroker.data.archive.folders import TopicArchive, TopicFiles, is_archive, open_store
from zbroker.data.archive.gaps import FileGaps, describe_gaps
from zbroker.data.archive.locations import is_s3
from zbroker.data.archive.topic_folders import archived_folders, topic_of
from zbroker.data.bridge.endpoint import Away, BridgeError, BridgeRun, Stopped
from zbroker.data.bridge.inbound.source import Source
from zbroker.data.bridge.inbound.topic_writer import TopicWriter
from zbroker.data.bridge.parquet.present_records import PresentRecords, fingerprint, read_sink
from zbroker.data.bridge.parquet.replay_checks import (
    MovedKeys,
    find_erased,
    spans_a_replacement,
    target_warnings,
    unarchived_warnings,
)
from zbroker.errors import Forbidden, ZBrokerError
from zbroker.formats.record_json import VALUE
from zbroker.protocol.messages import Topic
from zbroker.protocol.timestamps import LIKELY_SECONDS
from zbroker.shared.topics import closest_names

BATCH_ROWS = 5000

_COLUMNS = ["_raw_key", "_raw", "_headers", "_timestamp", "_partition"]


class ParquetSource(Source):
    """Each partition's records keep their order. The bridge skips those that the sink has, and ends behind the last."""

    _target: Topic

    def __init__(self, job: BridgeRun) -> None:
        settings = job.settings
        self._job = job
        self._period = Period.between(settings.start, ("time", settings.until))
        self._folder = TopicFiles(open_store(settings.source.address), "")
        address = settings.source.address
        self._topic = topic_of(os.path.basename(address.rstrip("/") if is_s3(address) else os.path.realpath(address)))
        self._writer: TopicWriter | None = None
        self._partitions = self._folder.partitions()
        self._erased: dict[int, ErasedRows] = {}
        self._encodings: set[str] = set()
        self._moved_keys: MovedKeys | None = None
        self._present: PresentRecords | None = None
        self._resources = contextlib.ExitStack()
        self._skipped = 0
        self._extended: set[int] = set()
        """The archived partitions of which this run has sent a record."""
        self._is_out_of_order = False
        # All files are checked first, so that a replay does not fail halfway.
        plan = [file for file in self._files() if self._check(file, self._period)]
        self._batches = self._read(plan, self._period)
        self._spans_a_replacement = spans_a_replacement(self._folder, plan)
        if plan and self._topic == settings.sink.address:
            job.warn(
                f"if {settings.sink} is archived to this folder or queried with it, the replayed records count twice; "
                "queries read the archive without a replay, so use another topic, or give this topic a new archive"
            )

    def ask_cluster(self, admin: BatchClient) -> None:
        settings = self._job.settings
        target = find_topic(admin, settings.sink.address)
        warnings = list(target_warnings(target, self._encodings))
        with self._job.calling("source"):
            warnings += unarchived_warnings(admin, self._topic, self._folder, self._partitions, self._period)
            self._erased = find_erased(admin, self._topic, self._in_archive(), self._partitions)
        is_table = target.settings["cleanup"] != "delete"
        if is_table and self._spans_a_replacement:
            warnings.append(
                f"{self._topic} was restored or created again within the period, so {settings.sink} also gets the "
                "keys and values that were lost then; to leave them out, replay with a later --from"
            )
        for warning in warnings:
            self._job.warn(warning)
        merges_partitions = settings.partition is not None or max(self._partitions) >= len(target.partitions)
        if merges_partitions and is_table:
            self._moved_keys = MovedKeys()
        self._target = target

    def open(self, writer: TopicWriter) -> None:
        self._writer = writer
        self._job.unfinished = "the replay was stopped before its end"
        self._job.ready()
        # A table needs every record: a key's older value would win if only its newest were skipped.
        if self._target.settings["cleanup"] == "delete":
            with contextlib.suppress(Stopped):  # no step follows then
                self._job.persist(self._claim_sink, "claim")
                self._find_present()

    def _claim_sink(self) -> None:
        """Keeps other runs on this machine waiting, since each would miss what the other has yet to store."""
        settings = self._job.settings
        name = hashlib.sha256(ascii((self._topic, self._target.topic_id)).encode()).hexdigest()
        with contextlib.ExitStack() as claim:
            if not claim.enter_context(claiming(f"zbroker-archive-{name}")):
                sentence = f"another bridge on this machine copies the archive of {self._topic} to {settings.sink}"
                raise Away(sentence, Reason("in_use", ARCHIVE))
            self._resources.push(claim.pop_all())

    def _find_present(self) -> None:
        job = self._job
        present = self._resources.enter_context(contextlib.closing(PresentRecords()))
        is_by_key = job.settings.partition == "key"
        try:
            for records in read_sink(job, self._period):
                present.add([
                    fingerprint(None if is_by_key else one.partition, one.timestamp, one.key, one.value, one.headers)
                    for one in records
                ])  # fmt: skip
        except Forbidden as error:  # a replay needs no right to read its sink
            job.warn(f"records that {job.settings.sink} has already are stored again, since it cannot be read: {error}")
        self._present = present

    def step(self) -> None:
        assert self._writer is not None
        with self._job.calling("source"):
            batch = next(self._batches, None)
        if batch is None:
            self._writer.flush()
            self._job.unfinished = ""
            self._job.stop()
            return
        columns = [column.to_pylist() for column in batch.columns]
        for key, value, headers, timestamp, partition in zip(*columns, strict=True):
            if self._moved_keys is not None and self._moved_keys.goes_back(key, partition, timestamp):
                self._moved_keys = None
                self._job.warn(
                    f"a key is in several archived partitions, so {self._job.settings.sink} may keep an older value; "
                    f"replay without --partition into a topic with {max(self._partitions) + 1} partitions"
                )
            pairs = tuple((header["name"], header["value"]) for header in headers or ())
            if self._take_present(partition, timestamp, key, value, pairs):
                self._skipped += 1
                self._is_out_of_order |= partition in self._extended
                continue
            if timestamp in LIKELY_SECONDS:
                self._job.warn_seldom(
                    "timestamp",
                    "records of January 1970 get the time of their replay, and a repeated command stores them again",
                )
                timestamp = None
            self._extended.add(partition)
            self._writer.send(key, value, pairs, timestamp, partition)

    def _take_present(
        self, partition: int, timestamp: int, key: bytes | None, value: bytes | None, headers: Headers
    ) -> bool:
        """Returns whether the sink has a copy of an archived record that stands for no earlier record."""
        assert self._writer is not None
        if not self._present:
            return False
        return self._present.take(fingerprint(self._writer.partition_for(partition), timestamp, key, value, headers))

    def finish(self) -> None:
        assert self._writer is not None
        self._writer.flush()

    def close(self) -> None:
        self._batches.close()
        self._resources.close()
        self._tell_of_skipped()

    def _tell_of_skipped(self) -> None:
        job = self._job
        sink = job.settings.sink
        if self._skipped:
            job.say(f"skipped {format_count(self._skipped, 'record')} that {sink} has already")
        if self._is_out_of_order and job.messages:
            job.warn(
                f"{sink} now has earlier records behind later records, and a replay sends them in that order; "
                "for the archive's order, repeat the command with a new topic"
            )

    def _files(self) -> Iterator[DataFile]:
        store = self._folder.store
        partitions = self._partitions
        for found in partitions.values():
            self._folder.check_no_overlap(found)
            self._warn_of_gaps(found)
        if partitions:
            return heapq.merge(*partitions.values(), key=attrgetter("day"))
        if is_archive(store):
            topics = closest_names(self._job.settings.sink.address, archived_folders(store))
            raise BridgeError(f"{store.location} is a whole archive; add the folder of one of its topics: {topics}")
        parent, _, name = store.location.replace(os.sep, "/").rstrip("/").rpartition("/")
        if parent and not parent.endswith("/") and (topics := _closest_topics(parent, name)):
            raise BridgeError(f"{store.location} has no archived records; choose one of the archive's topics: {topics}")
        raise BridgeError(f"{store.location} has no archived records; name a topic's folder, or mount the share")

    def _warn_of_gaps(self, files: list[DataFile]) -> None:
        finder = FileGaps(self._folder, files)
        gaps = cover(files[0].partition, files, generations_of(self._in_archive(), files), None).gaps
        gaps += finder.compacted(self._period)
        for note in describe_gaps(self._topic, finder.of_period(gaps, self._period)):
            self._job.warn(note)

    def _in_archive(self) -> TopicFiles:
        """Returns the folder as a part of its archive, which knows of purged files. A copy has no archive around it."""
        own = self._folder.store
        root = (
            own.location.rstrip("/").rpartition("/")[0] if is_s3(own.location) else os.path.realpath(f"{own.root}/..")
        )
        with contextlib.suppress(OSError, ZBrokerError):
            if not root.endswith(":/") and is_archive(store := open_store(root)):
                return TopicArchive(store, self._topic)
        return self._folder

    def _check(self, file: DataFile, period: Period) -> bool:
        """Returns whether a file may have records of a period. Raises an error if they cannot be replayed."""
        self._job.note_call_progress()
        footer = self._folder.footer(file)  # refuses a later format
        with self._folder.reading(file.name) as source:
            groups = _row_groups(source, period)
            if groups and footer.encoding and (footer.encoding == "protobuf" or VALUE in source.schema_arrow.names):
                self._encodings.add(footer.encoding)
            if groups and "_raw" not in source.schema_arrow.names:
                raise BridgeError(
                    f"{self._folder.describe(file.name)} was written with --no-raw, and lacks the records' bytes; "
                    "choose another period with --from and --until"
                )
        return bool(groups)

    def _read(self, plan: list[DataFile], period: Period) -> Generator[Any, None, None]:
        for file in plan:
            hits = self._erased[file.partition].find_hits(file) if self._erased else []
            with self._folder.reading(file.name) as source:
                for group in _row_groups(source, period):  # a bridge may have removed erased rows since the check
                    table = source.read_row_group(group, [*_COLUMNS, "_key", "_offset"] if hits else _COLUMNS)
                    table = without_hits(table, hits).select(_COLUMNS)
                    times = table["_timestamp"].cast(pa.int64())
                    table = table.set_column(_COLUMNS.index("_timestamp"), "_timestamp", times)
                    is_wanted = pc.and_(pc.greater_equal(times, period.since), pc.less(times, period.until))
                    yield from table.filter(is_wanted).to_batches(BATCH_ROWS)


def _row_groups(source: pq.ParquetFile, period: Period) -> list[int]:
    """Returns the row groups of a file that may have records of a period."""
    column = source.schema.names.index("_timestamp")
    ranges = [source.metadata.row_group(at).column(column).statistics for at in range(source.num_row_groups)]
    return [at for at, one in enumerate(ranges) if period.overlaps(one.min_raw, one.max_raw)]


def _closest_topics(location: str, name: str) -> str:
    """Returns an archive's topics that are closest to a name; nothing if there is no archive that can be read."""
    with contextlib.suppress(OSError, ZBrokerError):
        store = open_store(location)
        if is_archive(store):
            return closest_names(name, archived_folders(store))
    return ""

"""The source `parquet:`: replays the records of an archived topic, byte for byte."""

from __future__ import annotations

import contextlib
import heapq
import os
from collections.abc import Generator, Iterable, Iterator
from operator import attrgetter
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from zbroker.archive.continuation import generations_of
from zbroker.archive.coverage import cover
from zbroker.archive.files import DataFile
from zbroker.archive.folders import TopicArchive, TopicFiles, is_archive, open_store
from zbroker.archive.gaps import FileGaps, describe_gaps
from zbroker.archive.locations import is_s3
from zbroker.archive.topic_folders import archived_folders, topic_of
from zbroker.bridge.endpoint import BridgeError, BridgeRun
from zbroker.bridge.inbound.source import Source
from zbroker.bridge.inbound.topic_writer import TopicWriter
from zbroker.bridge.parquet.replay_checks import (
    MovedKeys,
    first_of_period,
    spans_a_replacement,
    target_warnings,
    unarchived_warnings,
)
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.periods import Period
from zbroker.client.records import Record
from zbroker.errors import ZBrokerError
from zbroker.formats.record_json import VALUE
from zbroker.protocol.timestamps import LIKELY_SECONDS
from zbroker.topics import closest_names

BATCH_ROWS = 5000

_COLUMNS = ["_raw_key", "_raw", "_headers", "_timestamp", "_partition"]


class ParquetSource(Source):
    """Each partition's records keep their order. The bridge ends behind the last record."""

    def __init__(self, job: BridgeRun) -> None:
        settings = job.settings
        self._job = job
        self._period = Period.between(settings.start, ("time", settings.until))
        self._folder = TopicFiles(open_store(settings.source.address), "")
        address = settings.source.address
        self._topic = topic_of(os.path.basename(address.rstrip("/") if is_s3(address) else os.path.realpath(address)))
        self._writer: TopicWriter | None = None
        self._partitions = self._folder.partitions()
        self._encodings: set[str] = set()
        self._moved_keys: MovedKeys | None = None
        # All files are checked first, so that a replay does not fail halfway.
        plan = self._plan(self._files(), self._period)
        self._planned_files = [file for file, _ in plan]
        self._batches = self._read(plan, self._period)
        self._spans_a_replacement = spans_a_replacement(self._folder, self._planned_files)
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
        is_table = target.settings["cleanup"] != "delete"
        if is_table and self._spans_a_replacement:
            warnings.append(
                f"{self._topic} was restored or created again within the period, so {settings.sink} also gets the "
                "keys and values that were lost then; to leave them out, replay with a later --from"
            )
        # The archived topic has its own warning, and creating it anew would delete records that no file has.
        is_copy = not is_table and self._topic != settings.sink.address
        if is_copy and self._is_archived(first_of_period(self._job, self._period)):
            warnings.append(
                f"{settings.sink} has records of this period from the archive already, and gets them a second time; "
                "for a single copy, create that topic anew, and repeat the command"
            )
        for warning in warnings:
            self._job.warn(warning)
        merges_partitions = settings.partition is not None or max(self._partitions) >= len(target.partitions)
        if merges_partitions and is_table:
            self._moved_keys = MovedKeys()

    def _is_archived(self, record: Record | None) -> bool:
        """Returns whether the replay has a record with the same time, key and value."""
        if record is None:
            return False
        moment = Period(record.timestamp, record.timestamp + 1)
        with self._job.calling("source"):
            batches = self._read(self._plan(self._planned_files, moment), moment)
            rows = [(row["_raw_key"], row["_raw"]) for batch in batches for row in batch.to_pylist()]
        return (record.key, record.value) in rows

    def open(self, writer: TopicWriter) -> None:
        self._writer = writer
        self._job.unfinished = "the replay was stopped before its end"
        self._job.ready()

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
            if timestamp in LIKELY_SECONDS:
                self._job.warn_seldom("timestamp", "records of January 1970 get the time of their replay")
                timestamp = None
            pairs = tuple((header["name"], header["value"]) for header in headers or ())
            self._writer.send(key, value, pairs, timestamp, partition)

    def finish(self) -> None:
        assert self._writer is not None
        self._writer.flush()

    def close(self) -> None:
        self._batches.close()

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

    def _plan(self, files: Iterable[DataFile], period: Period) -> list[tuple[DataFile, list[int]]]:
        return [(file, groups) for file in files if (groups := self._row_groups(file, period))]

    def _row_groups(self, file: DataFile, period: Period) -> list[int]:
        """Returns the row groups of a file that may have records of a period."""
        self._job.note_call_progress()
        footer = self._folder.footer(file)  # refuses a later format
        with self._folder.reading(file.name) as source:
            column = source.schema.names.index("_timestamp")
            ranges = [source.metadata.row_group(at).column(column).statistics for at in range(source.num_row_groups)]
            groups = [at for at, one in enumerate(ranges) if period.overlaps(one.min_raw, one.max_raw)]
            if groups and footer.encoding and (footer.encoding == "protobuf" or VALUE in source.schema_arrow.names):
                self._encodings.add(footer.encoding)
            if groups and "_raw" not in source.schema_arrow.names:
                raise BridgeError(
                    f"{self._folder.describe(file.name)} was written with --no-raw, and lacks the records' bytes; "
                    "choose another period with --from and --until"
                )
        return groups

    def _read(self, plan: list[tuple[DataFile, list[int]]], period: Period) -> Generator[Any, None, None]:
        for file, groups in plan:
            with self._folder.reading(file.name) as source:
                for group in groups:
                    table = source.read_row_group(group, _COLUMNS).select(_COLUMNS)
                    times = table["_timestamp"].cast(pa.int64())
                    table = table.set_column(_COLUMNS.index("_timestamp"), "_timestamp", times)
                    is_wanted = pc.and_(pc.greater_equal(times, period.since), pc.less(times, period.until))
                    yield from table.filter(is_wanted).to_batches(BATCH_ROWS)


def _closest_topics(location: str, name: str) -> str:
    """Returns an archive's topics that are closest to a name; nothing if there is no archive that can be read."""
    with contextlib.suppress(OSError, ZBrokerError):
        store = open_store(location)
        if is_archive(store):
            return closest_names(name, archived_folders(store))
    return ""

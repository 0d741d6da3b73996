"""Looks up single records of a partition by their offsets, or says why an offset has no record.

A program that has stored a position, such as a bridge, uses this to check that the partition still has the record that
it read last; see `zbroker.client.positions`. The records of the last fetch are kept, since lookups lie close together,
and often go backwards.
"""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.client.admin import operations
from zbroker.client.admin.admin import Admin, run_operation
from zbroker.client.batch_records import records_of
from zbroker.client.lineage import Lineage
from zbroker.client.positions import Absence, absence_in
from zbroker.client.records import Record
from zbroker.errors import CorruptBatch, DataDamaged, InvalidRecord, NotReady, OffsetOutOfRange
from zbroker.protocol import messages
from zbroker.protocol.batch import APPEND_TIME, NO_PRODUCER, BatchHeader
from zbroker.protocol.chunks import Batch
from zbroker.protocol.erasures import last_erasure_id
from zbroker.protocol.restored_writers import writer_of
from zbroker.protocol.timestamps import TIMESTAMP_MAX
from zbroker.protocol.unreadable import find_gap, unreadable_offsets

FETCH_BYTES = 256 << 10
STEP_BACK_MAX = 8192
"""How many offsets before the wanted offset a fetch begins at most, while records are looked up backwards."""


def find_topic(client: Admin, name: str) -> messages.Topic:
    """Returns a topic's metadata, with its ancestors. Raises `UnknownTopic`."""
    return run_operation(client, lambda: operations.find_topic(name))[1]


class PartitionHistory:
    """A `History` that asks the partition's leader.

    Attributes:
        start, end: the log start offset and the high watermark, when they were last seen.
        removed_until: the newest time of the records before `start`; None if the log does not know it.
        last_erased: by producer id, the highest erased offset that was fetched so far.
    """

    def __init__(self, client: Admin, topic: messages.Topic, partition: int) -> None:
        self.topic = topic
        self.partition = partition
        self.lineage = Lineage(topic, partition)
        self.compacts = "compact" in str(topic.settings["cleanup"])
        self._client = client
        self._reader = operations.reader_of(
            topic, partition, size=FETCH_BYTES, last_erasure=lambda: last_erasure_id(topic.erasures)
        )
        self.start = self.end = 0
        self.removed_until: int | None = None
        self.last_erased: dict[int, int] = {}
        self._refresh_ends()
        self._fetched = range(0)
        self._records: dict[int, Record] = {}
        self._stamped: set[int] = set()
        self._headers: list[BatchHeader] = []
        self._is_readable = True
        self._step_back = 0

    def record_at(self, offset: int) -> Record | Absence:
        """Returns the record at an offset, or why there is none."""
        if offset >= self.end:
            self._refresh_ends()
        if offset >= self.end:
            return "unwritten"
        if offset >= self.start and offset not in self._fetched:
            self._fetch_around(offset)
        if offset < self.start:
            return "deleted"
        if not self._is_readable:
            return "unreadable"
        return self._records[offset] if offset in self._records else absence_in(self._headers, offset)

    def first_newer(self, timestamp: int) -> int:
        """Returns the offset of the first record with a higher timestamp, or else the end."""
        wanted = min(timestamp + 1, TIMESTAMP_MAX)
        return run_operation(self._client, lambda: self._reader.offsets(at="time", timestamp=wanted)).offset

    def records_before(self, end: int) -> Iterator[Record]:
        """Yields the records before an offset, the newest first."""
        offset = min(end, self.end) - 1
        while self.record_at(offset) != "deleted":
            yield from (record for record in reversed(self._records.values()) if record.offset <= offset)
            offset = self._fetched.start - 1

    def writer_at(self, offset: int) -> int:
        """Returns the id of the producer that has written an offset, even before a restore, or else `NO_PRODUCER`."""
        self.record_at(offset)
        found = (header for header in self._headers if header.base_offset <= offset < header.next_offset)
        return next(map(writer_of, found), NO_PRODUCER)

    def has_append_time(self, record: Record) -> bool:
        """Returns whether the leader has replaced the timestamp of the record that was returned last."""
        return record.offset in self._stamped

    def _refresh_ends(self) -> None:
        reply = run_operation(self._client, self._reader.offsets)
        self.start = reply.log_start_offset
        self.end = reply.offset
        self.removed_until = reply.removed_until

    def _fetch_around(self, offset: int) -> None:
        is_backwards = offset < self._fetched.start
        self._step_back = min(4 * self._step_back + 16, STEP_BACK_MAX) if is_backwards else 0
        while offset >= self.start and offset not in self._fetched:
            self._fetch(max(self.start, offset - self._step_back))
            if offset not in self._fetched:
                self._step_back = min(self._step_back // 2, max(0, len(self._fetched) - 1))

    def _fetch(self, first: int) -> None:
        self._fetched = range(0)
        self._records = {}
        self._stamped = set()
        self._headers = []
        try:
            reply, batches = run_operation(self._client, lambda: self._reader.fetch(first))
            for batch in batches:
                self._decode(batch, first)
        except OffsetOutOfRange as error:
            if (gap := find_gap(error, first)) is None:
                raise NotReady(f"{self.topic.name}/{self.partition} has just lost records") from None
            self.start = gap.offsets.stop
            self.removed_until = None
            return
        except (DataDamaged, CorruptBatch, InvalidRecord) as error:
            unreadable = unreadable_offsets(error)
            if self._records and unreadable is not None:  # the batches before a malformed batch are intact
                self._is_readable = True
                self._fetched = range(first, unreadable.start)
                return
            self._records = {}
            self._is_readable = False
            self._fetched = unreadable_offsets(error, first) or range(first, first + 1)
            return
        if reply.next_offset <= first:
            raise NotReady(f"offset {first} of {self.topic.name}/{self.partition} is behind an open transaction")
        self._is_readable = True
        self._fetched = range(first, reply.next_offset)

    def _decode(self, batch: Batch, first: int) -> None:
        self._headers.append(batch.header)
        for record in records_of(batch, self.topic.name, self.partition, first):
            self._records[record.offset] = record
            if batch.header.stamp_attributes & APPEND_TIME:
                self._stamped.add(record.offset)
        header = batch.header
        if self.topic.erasures and absence_in([header], header.base_offset) == "erased":
            offsets = range(max(first, header.base_offset), header.next_offset)
            if erased := [offset for offset in offsets if offset not in self._records]:
                writer = writer_of(header)
                self.last_erased[writer] = max(erased[-1], self.last_erased.get(writer, 0))

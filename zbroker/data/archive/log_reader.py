"""Reads a range of one partition's committed records from the cluster, in pieces of a bounded size.

Archives, queries and views read long ranges, and must neither hold them in memory nor miss records silently. Unlike a
consumer, this reader has no group and does not wait for new records. It reports the damaged offsets that it skips, and
the offsets in which compaction has removed records, so that its caller can store or show what is missing.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.batch_records import records_of, records_of_run
from zbroker.client.expiry import find_arrival
from zbroker.client.periods import ALWAYS, Period
from zbroker.client.records import Record
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import BatchHeader
from zbroker.protocol.chunks import Batch
from zbroker.protocol.markers import is_blank
from zbroker.protocol.runs import Run, join_runs
from zbroker.protocol.unreadable import unreadable_offsets

FETCH_BYTES = 1 << 20
PIECE_RECORDS = 10_000
PIECE_BYTES = 4 << 20
"""A piece ends with the batch or the run of small batches that reaches one of these limits."""


class LogReader:
    """Reads committed records from an offset on.

    Args:
        on_damage: gets the offsets of damaged or malformed records, which are skipped.
        stops_at_damage: stop before damaged offsets that follow a record, instead of skipping them.
        period: batches without a record of this period are passed over.

    Attributes:
        offset: all records before it have been yielded.
        size: the bytes that they have in the log, without packing.
        arrival: when the leader got the first of these records, in ms; None before that record.
        stable_end: where the committed records ended at the last fetch.
        damage_end: the offset after the last damaged offset that was skipped, or 0.
        is_at_damage: whether the reader has stopped before damaged offsets.
        removed: the offsets from the first to the last record that compaction has removed.
        compacted_below: as of the last fetch.
        tombstones_removed_below: as of the last fetch.
        malformed: during `on_damage`, the header of the batch if only its records cannot be decoded.
    """

    def __init__(
        self,
        client: BatchClient,
        topic: messages.Topic,
        partition: int,
        offset: int,
        on_damage: Callable[[range], None],
        *,
        stops_at_damage: bool = False,
        period: Period = ALWAYS,
    ) -> None:
        self.offset = offset
        self.size = 0
        self.arrival: int | None = None
        self.stable_end = offset
        self.damage_end = 0
        self.is_at_damage = False
        self.removed = range(0)
        self.compacted_below = 0
        self.tombstones_removed_below = 0
        self.malformed: BatchHeader | None = None
        self._compacts = topic.settings["cleanup"] != "delete"
        self._stops_at_damage = stops_at_damage
        self._client = client
        self._period = period
        self._topic = topic
        self._partition = partition
        self._on_damage = on_damage
        self._epoch = -1

    def pieces(self, end: int, size_max: float = math.inf, deadline: float = math.inf) -> Iterator[list[Record]]:
        """Yields the records before an offset, or up to an open transaction, or until `size` has reached a limit.

        Args:
            deadline: the monotonic time after which no further fetch follows, since `size` does not count the batches
                that are passed over.

        Raises:
            OffsetOutOfRange, Diverged, TopicChanged: the log has changed since the offset was chosen.
        """
        piece: list[Record] = []
        piece_bytes = 0
        for records, size in self._batches(end, size_max, deadline):
            piece += records
            piece_bytes += size
            if len(piece) >= PIECE_RECORDS or piece_bytes >= PIECE_BYTES:
                if piece:
                    yield piece
                piece = []
                piece_bytes = 0
        if piece:
            yield piece

    def find(self, end: int, deadline: float = math.inf) -> int | None:
        """Returns where the first batch with a record of the period begins. None if there is none before `offset`."""
        return next((records[0].offset for records, _ in self._batches(end, math.inf, deadline) if records), None)

    def _batches(self, end: int, size_max: float, deadline: float) -> Iterator[tuple[list[Record], int]]:
        """Yields each batch's records, and its uncompressed size."""
        while self.offset < end and self.size < size_max:
            first = self.offset
            try:
                yield from self._fetch(end, int(min(FETCH_BYTES, size_max - self.size)))
            except ZBrokerError as error:
                unreadable = unreadable_offsets(error, self.offset)
                if unreadable is None:
                    raise
                self._epoch = -1
                if self._stops_at_damage and self.arrival is not None:
                    self.is_at_damage = True
                    return
                self.offset = unreadable.stop
                self.damage_end = unreadable.stop
                self._on_damage(unreadable)
            if self.offset == first or time.monotonic() > deadline:
                return

    def _fetch(self, end: int, size: int) -> Iterator[tuple[list[Record], int]]:
        """Yields the batches of one fetch. If a batch is malformed, `offset` stays at its beginning."""
        first = self.offset
        self.malformed = None
        read = partial(self._client.read, self._topic, self._partition, first, self._epoch, size=size, packs=True)
        reply, batches = read(period=self._period)
        if not batches and first < min(reply.compacted_below, reply.next_offset):
            reply, batches = read()  # only the batches show what compaction has removed
        self.stable_end = reply.high_watermark
        self.compacted_below = reply.compacted_below
        self.tombstones_removed_below = reply.tombstones_removed_below
        if reply.next_offset <= first:
            return
        expected = first
        for header, batch in self._decode_runs(batches, first, end):
            if header.base_offset >= end:
                break
            self.offset = max(first, header.base_offset)
            self._extend_removed(expected, header.base_offset)
            expected = min(header.next_offset, end)
            if not isinstance(batch, Batch):
                records = batch
            elif self._period.needs(batch):
                records = self._decode(batch, expected)
            else:
                continue
            if records and self.arrival is None:
                self.arrival = records[0].arrival
            if self.arrival is not None:  # or erased records alone could use up a file's size, again and again
                self.size += header.plain_size
            yield records, header.uncompressed_size
        self.offset = min(reply.next_offset, end)
        self._epoch = reply.last_fetched_epoch if reply.next_offset <= end else -1
        self._extend_removed(expected, self.offset)

    def _decode_runs(
        self, batches: Sequence[Batch], first: int, end: int
    ) -> Iterator[tuple[BatchHeader, Batch | list[Record]]]:
        """Yields the records of each run that is wanted as a whole, and all other batches as they are."""
        chunk = batches[0].chunk if batches else b""
        for found in join_runs(chunk, ((at, header) for _, at, header in batches)):
            if not isinstance(found, Run):
                yield found.header, found
            elif (records := self._decode_run(found, first, end)) is not None:
                yield found.header, records
            else:
                yield from ((batch.header, batch) for batch in found.batches())

    def _decode_run(self, run: Run, first: int, end: int) -> list[Record] | None:
        """Returns a run's records, and of a pack only those of the period; None if each batch has to be looked at."""
        is_pack = run.header.is_pack
        if run.header.base_offset < first or run.header.next_offset > end:
            return None
        may_skip_batches = self._period != ALWAYS and not is_pack
        if may_skip_batches and not all(header.timestamp_of(0) in self._period for header in run.headers):
            return None
        if (columns := run.decode()) is None:
            return None
        records = records_of_run(columns, self._topic.name, self._partition)
        may_be_compacted = len(records) < run.header.span and (self._compacts or first < self.compacted_below)
        if may_be_compacted and len(records) + sum(one.span for one in run.headers if is_blank(one)) < run.header.span:
            return None  # `_decode` finds the missing records
        return self._period.select(records) if is_pack else records

    def _decode(self, batch: Batch, end: int) -> list[Record]:
        """Returns a batch's records from `offset` to before `end`, and adds the compacted ones to `removed`."""
        header = batch.header
        try:
            records = records_of(batch, self._topic.name, self._partition, self.offset)
        except ZBrokerError:
            self.malformed = header
            raise
        if header.next_offset > end:
            records = [record for record in records if record.offset < end]
        if len(records) < end - self.offset and not header.is_control and not is_blank(header):
            absent = set(range(self.offset, end)).difference(record.offset for record in records)
            self._extend_removed(min(absent), max(absent) + 1)
        return records

    def _extend_removed(self, first: int, end: int) -> None:
        """Extends `removed` by some offsets without records, if compaction may be the cause."""
        if first < end and (self._compacts or first < self.compacted_below):
            self.removed = range(self.removed.start if self.removed else first, end)


def append_time_at(client: BatchClient, topic: messages.Topic, partition: int, offset: int) -> int | None:
    """Returns when the leader got the record at an offset, in ms, or None if there is no such record."""
    return run_operation(client, lambda: find_arrival(topic, partition, offset))

"""Defines what an outbox's file holds, and encodes its saved records as batches. Pure.

A record is saved in a `Chunk`, which here is a list of records of one topic, not a fetch's reply. It has no partition,
since the number of partitions is unknown while the device is offline. When the cluster can be reached, the record moves
into a `Batch`, which stays in the file until the leader has stored it. A record that the cluster will never take
becomes `Refused`. A `Change` has all such moves of one topic in one SQLite transaction.

An ordinary producer numbers its batches with sequence numbers, so that each batch depends on the one before it. Here
each batch has sequence 0, and a producer epoch that is one higher than that of the partition's previous batch with the
same producer id. So its leader recognises it whenever it is repeated, and a refused batch leaves no gap in a sequence.
These epochs are far higher than other producers', which tells the leader to remember the outbox for a year.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import repeat
from zlib import crc32

import msgspec

from zbroker.client.network.metadata import TopicView
from zbroker.client.producer.accumulator import record_too_large
from zbroker.client.producer.delivery import ProducerBatch
from zbroker.client.producer.misfits import misfit_errors
from zbroker.client.producer.partitioner import partition_of
from zbroker.client.records import Headers
from zbroker.errors import InvalidRecord, ZBrokerError, is_schema_refusal, no_partition
from zbroker.protocol.batch import NO_PRODUCER, decode_records, encode_batch, payload_intact, read_header

BATCHES_MAX = 2**28 - 2**24
"""After so many batches, a new producer id is needed. There is room for 2**28 epochs, and one round may take many."""


class SavedRecord(msgspec.Struct, array_like=True, gc=False):
    """A record as the file has it. It has a `partition` only if the application has chosen one."""

    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: Headers = ()
    partition: int | None = None


_decode_records = msgspec.msgpack.Decoder(list[SavedRecord]).decode


class Chunk(msgspec.Struct):
    """Records of one topic that were saved together. A topic's records are numbered, and `number` is the first's."""

    count: int
    crc: int
    data: bytes
    number: int = 0

    @classmethod
    def of(cls, batch: ProducerBatch) -> Chunk:
        """Returns the chunk for a sealed batch of the producer's buffer."""
        keys = batch.keys or repeat(None)
        records = list(map(SavedRecord, batch.timestamps(), keys, batch.values, batch.headers or repeat(())))
        for index, partition in (batch.chosen_partitions or {}).items():
            records[index].partition = partition
        data = msgspec.msgpack.encode(records)
        return cls(len(records), crc32(data), data)

    def records(self) -> list[SavedRecord]:
        """Returns the records, or none if the chunk is damaged. SQLite has no checksums of its own."""
        return _decode_records(self.data) if crc32(self.data) == self.crc else []


class Batch(msgspec.Struct):
    """An encoded batch, with the place for which it was encoded.

    Attributes:
        id: its row in the file. Later batches have higher ids.
        chosen: the indexes of the records whose partition the application has chosen.
        may_be_stored: whether the log may have it. That is true of every batch that an earlier run has left.
    """

    id: int
    partition: int
    cluster_id: str
    topic_id: str
    count: int
    chosen: list[int]
    data: bytes | bytearray
    may_be_stored: bool = True

    @property
    def is_intact(self) -> bool:
        """Whether its bytes match their checksum."""
        try:
            return payload_intact(self.data, 0, read_header(self.data))
        except ZBrokerError:
            return False

    def records(self) -> list[SavedRecord]:
        """Returns its records."""
        header = read_header(self.data)
        rows = filter(None, decode_records(self.data, 0, header))
        records = [SavedRecord(header.base_timestamp + delta, *rest) for delta, *rest in rows]  # type: ignore[arg-type]
        for index in self.chosen:
            records[index].partition = self.partition
        return records


class Refused(msgspec.Struct):
    """A record that the cluster will never take."""

    record: SavedRecord
    reason: str


class Backlog(msgspec.Struct):
    """What the file has of a topic: its batches, and then the waiting records from number `first` to before `end`."""

    first: int = 0
    end: int = 0
    batches: list[Batch] = []

    @property
    def count(self) -> int:
        """The number of records."""
        return self.end - self.first + sum(batch.count for batch in self.batches)


class Change(msgspec.Struct):
    """What one transaction does to a topic.

    Attributes:
        first: the number of the first record that still waits afterwards.
        end: the number that the next saved record will get.
        removed: the ids of batches that are stored or replaced.
        damaged: the number of waiting records that could not be read.
    """

    topic: str
    first: int
    end: int
    removed: list[int] = []
    saved: list[Chunk] = []
    added: list[Batch] = []
    refused: list[Refused] = []
    damaged: int = 0


class BatchEncoder:
    """Adds records to a `Change` as batches, and gives out their ids and epochs.

    Attributes:
        first_epoch: the epoch of a producer id's first batch in each partition (see `protocol.outbox_epochs`).
        batch_count: how many batches have this producer id.
    """

    def __init__(self, codec: int, first_partition: int) -> None:
        self.producer_id = NO_PRODUCER
        self.cluster_id = ""
        self.first_epoch = 0
        self.batch_count = 0
        self.next_id = 1
        self._epochs_used: Counter[tuple[str, int]] = Counter()
        """By topic id and partition."""
        self._codec = codec
        self._keyless_partition = first_partition

    @property
    def is_ready(self) -> bool:
        """Whether it has a producer id with epochs left."""
        return self.producer_id != NO_PRODUCER and self.batch_count < BATCHES_MAX

    def use_producer_id(self, producer_id: int) -> None:
        """Gives later batches a new producer id, whose epochs begin anew."""
        self.producer_id = producer_id
        self.batch_count = 0
        self._epochs_used.clear()

    def spread(self, records: Sequence[SavedRecord], view: TopicView, change: Change) -> None:
        """Adds records to their partitions. Those without a key go to the next partition in turn."""
        count = len(view.leaders)
        self._keyless_partition += 1
        keyless = self._keyless_partition % count
        shares: defaultdict[int, list[SavedRecord]] = defaultdict(list)
        for record in records:
            if record.partition is not None:
                shares[record.partition].append(record)
            else:
                shares[keyless if record.key is None else partition_of(record.key, count)].append(record)
        for partition, share in shares.items():
            if partition < count:
                self.add(share, partition, view, change)
            else:
                reason = no_partition(view.name, count, partition).message
                change.refused += [Refused(record, reason) for record in share]

    def add(self, records: Sequence[SavedRecord], partition: int, view: TopicView, change: Change) -> None:
        """Adds records to one partition, within `max_batch`. A node would not answer a batch that is far larger."""
        if not records:
            return
        base = records[0].timestamp
        epoch = self.first_epoch + self._epochs_used[view.topic_id, partition]
        data = encode_batch(
            [(record.timestamp - base, record.key, record.value, record.headers) for record in records],
            base_timestamp=base, max_timestamp=max([record.timestamp for record in records]), codec=self._codec,
            producer_id=self.producer_id, producer_epoch=epoch, base_sequence=0,
        )  # fmt: skip
        size = read_header(data).uncompressed_size
        if size <= view.max_batch:
            chosen = [index for index, record in enumerate(records) if record.partition is not None]
            ids = (self.cluster_id, view.topic_id)
            change.added.append(Batch(self.next_id, partition, *ids, len(records), chosen, data, may_be_stored=False))
            self.next_id += 1
            self.batch_count += 1
            self._epochs_used[view.topic_id, partition] += 1
        elif len(records) == 1:
            change.refused.append(Refused(records[0], str(record_too_large(size, view.max_batch, view.name))))
        else:
            self._add_halves(records, partition, view, change)

    def add_without_culprits(self, batch: Batch, refusal: ZBrokerError, view: TopicView, change: Change) -> None:
        """Sets aside the records that have caused a batch's refusal, and adds the others again.

        If the error does not show which records are to blame, adds the batch's two halves. Repeated halving finds them.
        """
        records = batch.records()
        reasons = _culprits(records, refusal, view.name)
        change.refused += [Refused(records[index], reason) for index, reason in reasons.items()]
        others = [record for index, record in enumerate(records) if index not in reasons]
        add = self.add if reasons else self._add_halves
        add(others, batch.partition, view, change)

    def _add_halves(self, records: Sequence[SavedRecord], partition: int, view: TopicView, change: Change) -> None:
        middle = len(records) // 2
        self.add(records[:middle], partition, view, change)
        self.add(records[middle:], partition, view, change)


def _culprits(records: Sequence[SavedRecord], refusal: ZBrokerError, topic: str) -> dict[int, str]:
    """Returns, by index, why records are to blame for their batch's refusal, as far as that is known."""
    reasons: dict[int, str] = {}
    if is_schema_refusal(refusal):
        reasons = {index: str(error) for index, error in misfit_errors(topic, refusal, len(records)).items()}
    elif isinstance(refusal, InvalidRecord):  # the only other rule for records is that of compacted topics
        reason = f"the record has no key, which the compacted topic {topic!r} requires"
        reasons = {index: reason for index, record in enumerate(records) if record.key is None}
    return reasons or ({0: str(refusal)} if len(records) == 1 else {})

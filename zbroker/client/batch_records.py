"""The records of a whole batch, for readers that fetch without a `Consumer`. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from zbroker.client.records import Record
from zbroker.protocol.batch import BatchHeader, PayloadRecord
from zbroker.protocol.chunks import Batch


def records_of(batch: Batch, topic: str, partition: int, first: int) -> Iterator[Record]:
    """Yields a batch's records from an offset on, as a consumer gets them."""
    if not batch.header.is_control:
        offsets, rows = batch.records(first)
        yield from to_records(batch.header, topic, partition, offsets, rows)


def to_records(
    header: BatchHeader, topic: str, partition: int, offsets: Iterable[int], rows: Iterable[PayloadRecord]
) -> list[Record]:
    """Converts decoded rows of a batch to records."""
    return [
        Record(topic, partition, offset, header.timestamp_of(row.timestamp_delta), row.key, row.value, row.headers)
        for offset, row in zip(offsets, rows, strict=True)
    ]

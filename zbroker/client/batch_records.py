"""The records of a whole batch, for readers that fetch without a `Consumer`. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.client.records import Record
from zbroker.protocol.batch import APPEND_TIME, BatchHeader, PayloadRecord
from zbroker.protocol.chunks import Batch
from zbroker.protocol.runs import Columns


def records_of(batch: Batch, topic: str, partition: int, first: int) -> list[Record]:
    """Returns a batch's records from an offset on, as a consumer gets them."""
    if batch.header.is_control:
        return []
    offsets, rows = batch.records(first)
    return to_records(batch.header, topic, partition, offsets, rows)


def records_of_run(columns: Columns, topic: str, partition: int) -> list[Record]:
    """Converts a decoded run to records."""
    return [
        Record(topic, partition, offset, timestamp, row.key, row.value, row.headers, arrival)
        for offset, timestamp, row, arrival in zip(*columns, strict=True)
    ]


def to_records(
    header: BatchHeader, topic: str, partition: int, offsets: Iterable[int], rows: Iterable[PayloadRecord]
) -> list[Record]:
    """Converts decoded rows of a batch to records."""
    base = header.timestamp_of(0)
    arrival = header.append_time
    if header.stamp_attributes & APPEND_TIME:
        return [
            Record(topic, partition, offset, base, row.key, row.value, row.headers, arrival)
            for offset, row in zip(offsets, rows, strict=True)
        ]
    return [
        Record(topic, partition, offset, base + row.timestamp_delta, row.key, row.value, row.headers, arrival)
        for offset, row in zip(offsets, rows, strict=True)
    ]

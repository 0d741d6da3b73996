"""Turns Kafka's record batches into zbroker's and back. aiokafka and msgspec do it in compiled code.

The two formats encode records differently, so each record is decoded and encoded again, which is called *transcoding*.
Offsets stay the same. A producer's batch is not trusted: it is checked, decompressed only up to a limit, and decoded in
slices. Towards consumers, offsets without a record need a stand-in, or the consumer would not move past them: a control
batch, or a batch without records.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from itertools import chain, groupby, islice
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple

import msgspec
from aiokafka.errors import CorruptRecordException
from aiokafka.record.default_records import DefaultRecordBatch, DefaultRecordBatchBuilder

from zbroker.errors import InvalidTimestamp
from zbroker.gateways.kafka import codecs
from zbroker.gateways.kafka.errors import Code, KafkaError
from zbroker.protocol import batch as native
from zbroker.protocol.batch import BatchHeader, Buffer, crc32c
from zbroker.protocol.chunks import HEADERS_MAX, SLICE_BYTES, Batch
from zbroker.protocol.markers import is_blank
from zbroker.protocol.messages import LeasedJob
from zbroker.protocol.runs import Columns, Run
from zbroker.protocol.timestamps import TIMESTAMP_MAX, check_timestamp_max

HEADER = struct.Struct(">qiibIhiqqqhii")
MAGIC = 2
LENGTH_END, MAGIC_AT, CRC_AT, CRC_END = 12, 16, 17, 21
CODEC_MASK, APPEND_TIME, TRANSACTIONAL, CONTROL = 0x07, 0x08, 0x10, 0x20
RECORD_ERRORS_MAX = 1000
ANY_TIME = range(TIMESTAMP_MAX + 1)
SHORT_BYTES = 64 << 10
"""Of records, uncompressed, that are transcoded within a turn of the event loop."""
JOINED_MS_MAX = 2**31 - 1
"""How far apart the timestamps of joined batches may be, so that their deltas need no more than 32 bits."""

_LENGTH = struct.Struct(">8xi")
"""Of a header: the bytes that follow this field."""
_OFFSETS = struct.Struct(">q15xi")
"""Of a header: the base offset and the last offset's delta."""
_TIME_AND_COUNT = struct.Struct(">27xq22xi")
"""Of a header: the base timestamp and the record count."""
_PADDING = bytes(32)
"""aiokafka checks the bounds of only a varint's first byte, so it may read a few bytes beyond hostile records."""
_COMMIT_RECORD = struct.pack(">hh", 0, 1), bytes(6)
"""The key has a version and the type; the value has a version and the coordinator's epoch."""
_fields_of = attrgetter("timestamp", "key", "value", "headers")


class KafkaHeader(NamedTuple):
    """The header of a Kafka batch."""

    base_offset: int
    length: int
    leader_epoch: int
    magic: int
    crc: int
    attributes: int
    last_offset_delta: int
    base_timestamp: int
    max_timestamp: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    record_count: int


class _StoredRecord(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """Like `PayloadRecord`, with the list of headers that aiokafka needs."""

    timestamp_delta: int
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]


_decode_stored = msgspec.msgpack.Decoder(list[_StoredRecord | None]).decode
_encode_stored = msgspec.msgpack.Encoder().encode


def has_old_format(data: memoryview) -> bool:
    """Returns whether a producer has sent records in a format from before Kafka 0.11."""
    return len(data) > MAGIC_AT and data[MAGIC_AT] < MAGIC


def read_header(data: memoryview) -> KafkaHeader:
    """Checks that a producer has sent exactly one intact batch. Raises `KafkaError`."""
    if len(data) < HEADER.size or data[MAGIC_AT] != MAGIC:
        raise KafkaError(Code.INVALID_RECORD, "expected a record batch with magic 2, the format since Kafka 0.11")
    header = KafkaHeader._make(HEADER.unpack_from(data))
    if header.length != len(data) - LENGTH_END:
        raise KafkaError(Code.INVALID_RECORD, "expected exactly one record batch for the partition")
    if crc32c(data[CRC_END:]) != header.crc:
        raise KafkaError(Code.CORRUPT_MESSAGE, "the batch does not match its CRC")
    if header.attributes & CONTROL:
        raise KafkaError(Code.INVALID_RECORD, "a producer may not write a control batch")
    if not 0 < header.record_count == header.last_offset_delta + 1:
        raise KafkaError(Code.INVALID_RECORD, "the batch is empty, or its offsets do not match its record count")
    return header


def from_kafka(
    data: memoryview,
    header: KafkaHeader,
    *,
    sequence: int,
    limit: int,
    wall: int,
    times: range | None = ANY_TIME,
) -> bytearray:
    """zbroker's batch for one that has passed `read_header`.

    Args:
        sequence: the base sequence without Kafka's wrap-around.
        limit: most bytes of the decompressed records, in Kafka's encoding and in zbroker's.
        wall: the timestamp for records without one, ms since the epoch.
        times: the timestamps that the topic takes; None if it ignores them for the time of the append.

    Raises:
        KafkaError, InvalidTimestamp: the records are malformed or too large.
    """
    try:
        return _encode(_decode(data, header, limit), header, sequence, limit, wall, times or ANY_TIME)
    except InvalidTimestamp:
        if times is not None:
            raise
    slices = ([(0, *row[1:]) for row in rows] for rows in _decode(data, header, limit))
    return _encode(slices, header._replace(base_timestamp=wall), sequence, limit, wall, ANY_TIME)


def _encode(
    slices: Iterator[list[Any]], header: KafkaHeader, sequence: int, limit: int, wall: int, allowed: range
) -> bytearray:
    batch, base, latest = bytearray(native.HEADER_SIZE) + native.array_head(header.record_count), -1, -1
    for rows in slices:
        if base < 0:
            (base,) = _times(rows[:1], header.base_timestamp, wall)
        deltas = set(map(itemgetter(0), rows))
        if base != header.base_timestamp or None in deltas or base + min(deltas) < 0:
            times = _times(rows, header.base_timestamp, wall)
            rows[:] = [(time - base, *row[1:]) for time, row in zip(times, rows, strict=True)]
            deltas = set(map(itemgetter(0), rows))
        latest = max(latest, base + max(deltas))  # some clients put a wrong one into the header
        check_timestamp_max(latest)
        if (earliest := base + min(deltas)) not in allowed or latest not in allowed:
            raise InvalidTimestamp(
                f"found timestamps from {earliest} to {latest}, and the topic takes {allowed[0]} to {allowed[-1]} "
                "(message.timestamp.before.max.ms, message.timestamp.after.max.ms)"
            )
        batch += memoryview(_encode_stored(rows))[len(native.array_head(len(rows))) :]
        codecs.check_size(len(batch), limit)
    producer = (header.producer_id, header.producer_epoch, sequence) if header.producer_id >= 0 else (-1, -1, -1)
    codec = codecs.STORED_AS[header.attributes & CODEC_MASK]
    return native.finish_batch(
        batch, header.record_count, base_timestamp=base, max_timestamp=latest, codec=codec,
        producer_id=producer[0], producer_epoch=producer[1], base_sequence=producer[2],
    )  # fmt: skip


def indexes_of(is_wrong: Callable[[Any], bool], data: memoryview, header: KafkaHeader, *, limit: int) -> list[int]:
    """The indexes of a batch's first wrong records. Raises `KafkaError`."""
    rows = chain.from_iterable(_decode(data, header, limit))
    return list(islice((index for index, row in enumerate(rows) if is_wrong(row)), RECORD_ERRORS_MAX))


def has_no_key(row: Any) -> bool:
    """For `indexes_of`."""
    return row[1] is None


def has_wrong_time(header: KafkaHeader, times: range | None, row: Any) -> bool:
    """For `indexes_of`. `times` is that of `from_kafka`."""
    time: int = header.base_timestamp + (-1 if row[0] is None else row[0])
    return time != -1 and time not in (times or ANY_TIME)


def _decode(data: memoryview, header: KafkaHeader, limit: int) -> Iterator[list[Any]]:
    """The records in slices, as (timestamp delta, key, value, headers). A delta of -1 comes out as None."""
    pieces = codecs.decompress(header.attributes & CODEC_MASK, data[HEADER.size :], limit)
    try:
        for count, part in _cut(memoryview(pieces[0] if len(pieces) == 1 else b"".join(pieces)), header.record_count):
            # Behind a base timestamp of 0, aiokafka's timestamps are the deltas, which saves Python code for a record.
            plain = b"".join((HEADER.pack(0, 0, 0, MAGIC, 0, 0, 0, 0, 0, -1, -1, -1, count), part, _PADDING))
            yield list(map(_fields_of, DefaultRecordBatch(memoryview(plain)[: -len(_PADDING)])))
    except (CorruptRecordException, ValueError, IndexError, OverflowError, MemoryError) as error:
        raise KafkaError(Code.INVALID_RECORD, f"the records are malformed: {error}") from None


def _cut(data: memoryview, count: int) -> Iterator[tuple[int, memoryview]]:
    """Runs of whole records of about `SLICE_BYTES`, each with their number. aiokafka checks what is in them."""
    while len(data) > SLICE_BYTES:
        at = body = taken = 0
        while at < SLICE_BYTES:
            if (low := data[at]) < 0x80:  # the usual lengths, without a call
                size, body = low >> 1, at + 1
            elif (high := data[at + 1]) < 0x80:
                size, body = high << 6 | (low & 0x7F) >> 1, at + 2
            else:
                size, body = _length(data, at)
            at = body + size
            taken += 1
        if at - body > SLICE_BYTES and (headers := _count_headers(data[body:at])) > HEADERS_MAX:
            raise KafkaError(Code.MESSAGE_TOO_LARGE, f"a record has {headers:,} headers, and may have {HEADERS_MAX:,}")
        if taken > count or (taken == count and at != len(data)):
            raise ValueError("other bytes follow the last record")
        yield taken, data[:at]
        data, count = data[at:], count - taken
    if count:
        yield count, data


def _count_headers(record: memoryview) -> int:
    at = 1  # behind the attributes
    for _ in ("timestamp", "offset"):
        _, at = _length(record, at)
    for _ in ("key", "value"):
        at = sum(_length(record, at))
    return _length(record, at)[0]


def _length(data: memoryview, at: int) -> tuple[int, int]:
    """A signed varint, or 0 if it is negative, and the position behind it."""
    value = 0
    for index in range(10):
        value |= (data[at + index] & 0x7F) << 7 * index
        if data[at + index] < 0x80:
            return 0 if value & 1 else value >> 1, at + index + 1
    raise ValueError("a varint has more than 10 bytes")


def _times(rows: list[Any], base: int, wall: int) -> list[int]:
    """The records' timestamps. Those that have none get the time `wall`."""
    times = [base + (-1 if row[0] is None else row[0]) for row in rows]
    if min(times) < -1:
        raise InvalidTimestamp(f"found the timestamp {min(times)}, expected none before 1970")
    return [wall if time == -1 else time for time in times]


def to_kafka(chunk: Buffer, at: int, header: BatchHeader, codec: int = codecs.NONE) -> bytearray:
    """Kafka's batch for the stored one at a position. Raises `ZBrokerError` if its records are malformed.

    The batch keeps its last offset even if compaction has removed that record, or all: consumers go on from there.
    """
    if not header.max_timestamp and is_blank(header):
        return control_batch(header.next_offset - 1)
    builder = _new_builder()
    # Some clients ignore the flag for append times, so each record gets the time that consumers are to see.
    append, timestamp_of = builder.append, header.timestamp_of
    try:
        for first, rows in Batch(chunk, at, header).decode_slices(_decode_stored):
            for index, row in enumerate(rows, first - header.base_offset):
                if row is not None:
                    append(index, timestamp_of(row.timestamp_delta), row.key, row.value, row.headers)
    except (OverflowError, *native.DECODE_ERRORS) as error:
        raise native.malformed_records(header, error) from None
    attributes = APPEND_TIME if header.stamp_attributes & native.APPEND_TIME else 0
    return _finish(builder, header.base_offset, header.span, header.visible_max_timestamp, attributes, codec)


def run_to_kafka(run: Run, codec: int) -> bytearray | None:
    """Returns Kafka's batches for a run, back to back; None if `to_kafka` has to take the batches one by one.

    A run usually becomes one batch. But a batch of Kafka has only one append time, and a blank needs a control batch.
    """
    columns = run.decode()
    if columns is None:
        return None
    oldest, newest = min(columns.timestamps, default=0), max(columns.timestamps, default=0)
    if oldest < 0 or newest > TIMESTAMP_MAX:
        return None
    has_blanks = len(columns.rows) < run.header.span and any(map(is_blank, run.headers))
    if has_blanks or newest - oldest > JOINED_MS_MAX or any(header.stamp_attributes for header in run.headers):
        if run.header.is_pack:
            batches = list(_each_time_to_kafka(run.header, columns, codec))
        else:
            batches = list(_each_to_kafka(run.headers, columns, codec))
    else:
        batches = [_columns_to_kafka(columns, newest, 0, codec)] if columns.rows else []
    if not batches or next_offset(batches[-1]) < run.header.next_offset:  # the last record is erased
        batches.append(control_batch(run.header.next_offset - 1))
    return batches[0] if len(batches) == 1 else bytearray().join(batches)


def _columns_to_kafka(columns: Columns, max_timestamp: int, attributes: int, codec: int) -> bytearray:
    """Returns a Kafka batch that reaches from the first of some records to the last."""
    builder = _new_builder()
    append, first = builder.append, columns.offsets[0]
    for offset, timestamp, row in zip(columns.offsets, columns.timestamps, columns.rows, strict=True):
        append(offset - first, timestamp, row.key, row.value, [*row.headers])
    return _finish(builder, first, columns.offsets[-1] + 1 - first, max_timestamp, attributes, codec)


def _each_to_kafka(headers: list[BatchHeader], columns: Columns, codec: int) -> Iterator[bytearray]:
    """Yields a Kafka batch for each batch of a decoded run."""
    for header in headers:
        if not header.max_timestamp and is_blank(header):
            yield control_batch(header.next_offset - 1)
        elif (own := columns.between(header.base_offset, header.next_offset)).rows:
            attributes = APPEND_TIME if header.stamp_attributes & native.APPEND_TIME else 0
            yield _columns_to_kafka(own, header.visible_max_timestamp, attributes, codec)


def _each_time_to_kafka(header: BatchHeader, columns: Columns, codec: int) -> Iterator[bytearray]:
    """Yields a Kafka batch for each series of a pack's records with the same timestamp."""
    attributes = APPEND_TIME if header.stamp_attributes & native.APPEND_TIME else 0
    first = 0
    for timestamp, series in groupby(columns.timestamps):
        end = first + len(list(series))
        yield _columns_to_kafka(Columns._make(column[first:end] for column in columns), timestamp, attributes, codec)
        first = end


def to_kafka_within(chunk: Buffer, at: int, header: BatchHeader, limit: int, *, reads_zstd: bool) -> bytearray:
    """Returns Kafka's batch for a batch that is stored compressed, compressed again to fit into `limit` if it can.

    Every client reads gzip without another library. The stored codec is used only where it fits and gzip does not.
    """
    batch = to_kafka(chunk, at, header, codecs.GZIP)
    stored_codec = codecs.SENT_AS[header.compression]
    if len(batch) <= limit or (stored_codec == codecs.ZSTD and not reads_zstd):
        return batch
    as_stored = to_kafka(chunk, at, header, stored_codec)
    return as_stored if len(as_stored) <= limit else batch


def control_batch(offset: int) -> bytearray:
    """Returns the batch for a marker, or an aborted or removed record. It names no producer, so it ends nothing.

    A batch without records would do for Java. But librdkafka's position and commits pass only a control record: its
    groups would lag for ever, and programs that read up to the high watermark would wait for ever.
    """
    builder = _new_builder()
    builder.append(0, 0, *_COMMIT_RECORD, [])
    return _finish(builder, offset, 1, 0, CONTROL, codecs.NONE)


def jobs_to_kafka(jobs: list[LeasedJob], is_append_time: bool, codec: int) -> bytearray:
    """Kafka's batch for jobs with consecutive offsets."""
    builder = _new_builder()
    for index, job in enumerate(jobs):
        builder.append(index, job.timestamp, job.key, job.value, list(job.headers))
    attributes = APPEND_TIME if is_append_time else 0
    return _finish(builder, jobs[0].offset, len(jobs), max(job.timestamp for job in jobs), attributes, codec)


def _new_builder() -> Any:
    return DefaultRecordBatchBuilder(MAGIC, codecs.NONE, 0, -1, -1, -1, 2**31 - 1)


def _finish(builder: Any, offset: int, span: int, max_timestamp: int, attributes: int, codec: int) -> bytearray:
    batch: bytearray = builder.build()
    base_timestamp, record_count = _TIME_AND_COUNT.unpack_from(batch)
    if codec and record_count:
        batch[HEADER.size :] = codecs.compress(codec, memoryview(batch)[HEADER.size :])
        attributes |= codec
    HEADER.pack_into(
        batch, 0, offset, len(batch) - LENGTH_END, -1, MAGIC, 0, attributes, span - 1,
        base_timestamp, max_timestamp, -1, -1, -1, record_count,
    )  # fmt: skip
    return _sealed(batch)


def gap(start: int, end: int) -> bytearray:
    """A batch without records, which takes a consumer over offsets whose batches compaction has removed."""
    start = max(start, end - native.MAX_SPAN)
    last = end - start - 1
    return _sealed(
        bytearray(HEADER.pack(start, HEADER.size - LENGTH_END, -1, MAGIC, 0, 0, last, -1, -1, -1, -1, -1, 0))
    )


def lacks_records(batch: Buffer) -> bool:
    """Returns whether compaction has removed records from a Kafka batch."""
    _, last_offset_delta = _OFFSETS.unpack_from(batch)
    _, record_count = _TIME_AND_COUNT.unpack_from(batch)
    return bool(record_count <= last_offset_delta)


def next_offset(batches: Buffer) -> int:
    """Returns the offset behind one Kafka batch, or several that lie back to back."""
    at = 0
    while (behind := at + LENGTH_END + _LENGTH.unpack_from(batches, at)[0]) < len(batches):
        at = behind
    base_offset, last_offset_delta = _OFFSETS.unpack_from(batches, at)
    return int(base_offset + last_offset_delta + 1)


def _sealed(batch: bytearray) -> bytearray:
    struct.pack_into(">I", batch, CRC_AT, crc32c(memoryview(batch)[CRC_END:]))
    return batch

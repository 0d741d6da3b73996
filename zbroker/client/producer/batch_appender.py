"""Appends records to an open batch, as fast as Python can.

An appender is a closure, which takes a token for each call instead of waiting for a lock. A second thread or a signal's
handler finds no token, and gets an `IndexError`. The accumulator then seals the batch and opens another batch, so that
no thread ever waits for an appender.

An appender must not be a generator. Python lets a second thread resume a generator while a debugger traces its `yield`,
and then crashes.

A batch has two appenders, which share the token. `ProducerBatch.appender` takes one record without headers, whose
arguments are already checked and converted. `ProducerBatch.append_prepared` takes records of any kind, under the lock.

An appender raises `BatchEnded` if its batch is full or sealed. After any exception, even `KeyboardInterrupt`, the token
is gone, and the batch is sent with what it has. A record's value is added last, and a key, headers, a timestamp or a
callback without a value do not count.

Timestamps: the appender reads the clock for each of a batch's first records, and after that every few records. It reads
it as well once the client's thread has set `ProducerBatch.must_check`, so that timestamps are at most a few
milliseconds old.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Sequence
from itertools import repeat

import msgspec

from zbroker.client.producer.delivery import Delivery, OnDelivery, ProducerBatch
from zbroker.client.records import Headers

RECORD_OVERHEAD = 16
"""Bytes that a record takes in addition to its key, value and headers, by estimate."""
EXACT_CLOCK_RECORDS = 64
"""For so many records of a batch the clock is read each time."""
COARSE_CLOCK_BYTES = 8192
"""Bytes of records between two readings after that."""

LOCK_FREE: bool = getattr(sys, "_is_gil_enabled", lambda: True)()
"""Whether appenders may be used without the lock. Sealing relies on the GIL to order it with an append."""


class PreparedRecords(msgspec.Struct, gc=False):
    """One or more records whose arguments were checked."""

    values: Sequence[bytes | None]
    keys: Sequence[bytes | None] | None
    headers: Headers
    """The headers of each record."""
    timestamp: int | None
    size: int
    """Bytes of the buffer that they take."""
    length: int = -1
    """The length of every value; -1 if they differ or one is None."""
    timestamps: Sequence[int] | None = None
    """One for each record, in place of `timestamp`."""


class BatchEnded(Exception):
    """A batch takes no more records.

    Attributes:
        delivery: None if the batch is full. If the batch was sealed during the append, this is the record's delivery,
            and `Accumulator.contains` tells whether the batch has the record.
    """

    def __init__(self, delivery: Delivery | None = None) -> None:
        self.delivery = delivery


def closed_appender(*_record: object) -> None:
    """Appends nothing, in place of the appender of a sealed batch."""


def open_appender(batch: ProducerBatch) -> None:
    """Gives a batch its appenders; see the module."""
    values, marks, callbacks = batch.values, batch.timestamp_marks, batch.callbacks
    keys: list[bytes | None] | None = None
    index = size = next_check = 0
    length = -1
    token = deque([None])

    def append(value: bytes, key: bytes | None, timestamp: int | None, on_delivery: OnDelivery | None) -> Delivery:
        nonlocal keys, index, size, next_check, length
        token.pop()
        added = len(value) if key is None else len(value) + len(key)
        size += added + RECORD_OVERHEAD
        if size >= next_check:
            if size >= batch.max_bytes and index:
                raise BatchEnded
            if timestamp is None:
                batch.mark_time(index)
            if index >= EXACT_CLOCK_RECORDS:
                next_check = min(size + COARSE_CLOCK_BYTES, batch.max_bytes)
                if not batch.coarse_clock:
                    batch.owner.on_coarse_clock(batch)
            batch.size = size if size > next_check else next_check
        if keys is not None:
            keys.append(key)
        elif key is not None:
            keys = batch.keys = [*repeat(None, index), key]
        elif added != length:
            if index:
                batch.mixed_lengths = True
            length = added
        if timestamp is not None:
            marks[index] = timestamp
            batch.next_tick = None
        elif batch.next_tick is None:
            batch.mark_time(index)
        if on_delivery is not None:
            callbacks[index] = on_delivery
        values.append(value)
        delivery = Delivery(batch, index)
        if batch.must_check:
            batch.must_check = False
            if batch.sealed:
                raise BatchEnded(delivery)
            if timestamp is None:
                batch.mark_time(index)
        index += 1
        token.append(None)
        return delivery

    def append_prepared(records: PreparedRecords) -> Delivery:
        nonlocal keys, index, size, next_check, length
        token.pop()
        count = len(records.values)
        size += records.size
        if size >= batch.max_bytes and index:
            raise BatchEnded
        if records.timestamps is not None:
            batch.mark_timestamps(index, records.timestamps)
        elif records.timestamp is not None:
            batch.mark_timestamps(index, (records.timestamp,))
        else:
            batch.mark_time(index)
        next_check = 0
        batch.size = size
        if records.length < 0 or (index and records.length != length):
            batch.mixed_lengths = True
        length = records.length
        if keys is None and records.keys is not None:
            keys = batch.keys = [None] * index
        if keys is not None:
            keys += [None] * count if records.keys is None else records.keys
        if records.headers:
            headers = batch.headers = batch.headers or []
            headers += [()] * (index - len(headers))
            headers += [records.headers] * count
        values.extend(records.values)
        delivery = Delivery(batch, index)
        if batch.sealed:
            raise BatchEnded(delivery)
        index += count
        token.append(None)
        return delivery

    batch.appender = append
    batch.append_prepared = append_prepared

"""Appends records to an open batch, as fast as Python can.

An appender is a closure, which takes a token for each call instead of waiting for a lock. A second thread or a signal's
handler finds no token, and gets an `IndexError`. The accumulator then seals the batch and opens another batch, so that
no thread ever waits for an appender.

An appender must not be a generator. Python lets a second thread resume a generator while a debugger traces its `yield`,
and then crashes.

================= ==================================== ===================================================
argument          appends                              returns
================= ==================================== ===================================================
bytes             a value without key or headers       its `Delivery`
`KeyedRecord`     a value with a key                   its `Delivery`; None if one of the two is not bytes
`PreparedRecords` records of any kind, the lock held   the `Delivery` of the first
anything else     nothing                              None
================= ==================================== ===================================================

An appender raises `BatchEnded` if its batch is full or sealed. After any exception, even `KeyboardInterrupt`, the token
is gone, and the batch is sent with what it has. Keys and headers are added before their value, and surplus ones do not
count.

Timestamps: the appender reads the clock for each of a batch's first records, and after that every few records. It reads
it as well once the client's thread has set `ProducerBatch.must_check`, so that timestamps are at most a few
milliseconds old.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Sequence
from typing import Any

import msgspec

from zbroker.client.producer.delivery import Delivery, ProducerBatch
from zbroker.client.records import Headers

RECORD_OVERHEAD = 16
"""Bytes that a record takes in addition to its key, value and headers, by estimate."""
EXACT_CLOCK_RECORDS = 64
"""For so many records of a batch the clock is read each time."""
COARSE_CLOCK_BYTES = 8192
"""Bytes of records between two readings after that."""

LOCK_FREE: bool = getattr(sys, "_is_gil_enabled", lambda: True)()
"""Whether appenders may be used without the lock. Sealing relies on the GIL to order it with an append."""


class KeyedRecord(msgspec.Struct, gc=False):
    """A value with its key, both as the application gave them."""

    key: Any
    value: Any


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


def closed_appender(_record: Any) -> None:
    """The appender of a sealed batch: appends nothing."""
    return


def open_appender(batch: ProducerBatch) -> None:
    """Gives a batch its appender; see the module."""
    values, max_bytes = batch.values, batch.max_bytes
    keys: list[bytes | None] | None = None
    headers: list[Headers] | None = None  # never without keys
    index = size = next_check = 0
    length = -1
    token = deque([None])

    def append_records(record: Any) -> Delivery | None:
        nonlocal keys, headers, index, size, next_check, length
        token.pop()
        if type(record) is bytes:
            added = len(record)
            size += added + RECORD_OVERHEAD
            if size >= next_check:
                if size >= max_bytes and index:
                    raise BatchEnded
                batch.mark_time(index)
                if index >= EXACT_CLOCK_RECORDS:
                    next_check = min(size + COARSE_CLOCK_BYTES, max_bytes)
                    if not batch.coarse_clock:
                        batch.owner.on_coarse_clock(batch)
                batch.size = size if size > next_check else next_check
            if added != length:
                if index:
                    batch.mixed_lengths = True
                length = added
            if keys is not None:
                keys.append(None)
                if headers is not None:
                    headers.append(())
            values.append(record)
            if batch.must_check:
                batch.must_check = False
                if batch.sealed:
                    raise BatchEnded(Delivery(batch, index))
                batch.mark_time(index)
            delivery = Delivery(batch, index)
            index += 1
        elif type(record) is KeyedRecord:
            key, value = record.key, record.value
            if type(key) is not bytes or type(value) is not bytes:
                token.append(None)
                return None
            size += len(key) + len(value) + RECORD_OVERHEAD
            if size >= next_check:
                if size >= max_bytes and index:
                    raise BatchEnded
                batch.mark_time(index)
                if index >= EXACT_CLOCK_RECORDS:
                    next_check = min(size + COARSE_CLOCK_BYTES, max_bytes)
                    if not batch.coarse_clock:
                        batch.owner.on_coarse_clock(batch)
                batch.size = size if size > next_check else next_check
            if keys is None:
                keys = batch.keys = [None] * index
            keys.append(key)
            if headers is not None:
                headers.append(())
            values.append(value)
            if batch.must_check:
                batch.must_check = False
                if batch.sealed:
                    raise BatchEnded(Delivery(batch, index))
                batch.mark_time(index)
            delivery = Delivery(batch, index)
            index += 1
        elif type(record) is PreparedRecords:
            new = record.values
            size += record.size
            if size >= max_bytes and index:
                raise BatchEnded
            if record.timestamps is not None:
                batch.mark_timestamps(index, record.timestamps)
            elif record.timestamp is None:
                batch.mark_time(index)
            else:
                batch.mark_timestamp(index, record.timestamp)
            next_check = 0
            batch.size = size
            if record.length < 0 or (index and record.length != length):
                batch.mixed_lengths = True
            length = record.length
            if record.headers and headers is None:
                headers = batch.headers = [()] * index
            if keys is None and (record.keys is not None or headers is not None):
                keys = batch.keys = [None] * index
            if keys is not None:
                keys += [None] * len(new) if record.keys is None else record.keys
            if headers is not None:
                headers += [record.headers] * len(new)
            values.extend(new)
            if batch.sealed:
                raise BatchEnded(Delivery(batch, index))
            delivery = Delivery(batch, index)
            index += len(new)
        else:
            delivery = None
        token.append(None)
        return delivery

    batch.appender = append_records

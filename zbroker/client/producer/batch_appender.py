"""Appends records to an open batch, as fast as Python can.

An appender resumes a generator that handles one call per iteration. A generator's state is in local variables, which
are much faster than attributes. The appender takes the generator out of its slot for the call, so a second thread or a
signal's handler gets an `IndexError`. The accumulator then seals the batch and opens another batch, so that no thread
ever waits for an appender.

================= ==================================== ===================================================
argument          appends                              returns
================= ==================================== ===================================================
bytes             a value without key or headers       its `Delivery`
`KeyedRecord`     a value with a key                   its `Delivery`; None if one of the two is not bytes
`PreparedRecords` records of any kind, the lock held   the `Delivery` of the first
anything else     nothing                              None
================= ==================================== ===================================================

An appender ends with `StopIteration`, whose value is None if the batch is full. If the batch was sealed during the
append, the value is the record's `Delivery`, and `Accumulator.contains` tells whether the batch has the record. An
exception such as `KeyboardInterrupt` also ends the appender; the batch is then sent with what it has. Keys and headers
are added before their value, and surplus ones do not count.

Timestamps: the appender reads the clock for each of a batch's first records, and after that every few records. It reads
it as well once the client's thread has set `ProducerBatch.must_check`, so that timestamps are at most a few
milliseconds old.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Generator, Sequence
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


def closed_appender(_record: Any) -> None:
    """The appender of a sealed batch: appends nothing."""
    return


def append_records(batch: ProducerBatch) -> Generator[Delivery | None, Any, Delivery | None]:
    """The generator behind an appender; see the module. Needs one `next` first."""
    values, max_bytes = batch.values, batch.max_bytes
    keys: list[bytes | None] | None = None
    headers: list[Headers] | None = None  # never without keys
    index = size = next_check = 0
    length = -1
    delivery: Delivery | None = None
    while True:
        record = yield delivery
        if type(record) is bytes:
            added = len(record)
            size += added + RECORD_OVERHEAD
            if size >= next_check:
                if size >= max_bytes and index:
                    return None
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
                    return Delivery(batch, index)
                batch.mark_time(index)
            delivery = Delivery(batch, index)
            index += 1
        elif type(record) is KeyedRecord:
            key, value = record.key, record.value
            if type(key) is not bytes or type(value) is not bytes:
                delivery = None
                continue
            size += len(key) + len(value) + RECORD_OVERHEAD
            if size >= next_check:
                if size >= max_bytes and index:
                    return None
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
                    return Delivery(batch, index)
                batch.mark_time(index)
            delivery = Delivery(batch, index)
            index += 1
        elif type(record) is PreparedRecords:
            new = record.values
            size += record.size
            if size >= max_bytes and index:
                return None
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
            values += new
            if batch.sealed:
                return Delivery(batch, index)
            delivery = Delivery(batch, index)
            index += len(new)
        else:
            delivery = None


def open_appender(batch: ProducerBatch) -> None:
    """Gives a batch its appender."""
    generator = append_records(batch)
    next(generator)
    # Python's own check, "generator already executing", does not protect a generator: a debugger's or a profiler's
    # callback for `yield` runs when the generator already counts as suspended. Resuming it then crashes Python.
    slot = deque([generator.send])

    def append(record: Any) -> Delivery | None:
        resume = slot.pop()
        delivery = resume(record)
        slot.append(resume)
        return delivery

    batch.appender = append

"""Appends records to an open batch without a lock, because a lock would be a large part of the cost of a `send`.

Several threads may send at once, and a signal's handler may send in the middle of another `send`. So each call first
takes the appender's *token*, by deleting the attribute `_token`, and puts it back at the end. That is atomic, and
cheaper than any call. A second thread or a handler finds no token, and gets `BatchEnded`. The accumulator then seals
the batch and opens another batch, so that no thread ever waits for an appender.

An appender must not be a generator. Python lets a second thread resume a generator while a debugger traces its `yield`,
and then crashes.

An appender raises `BatchEnded` if its batch is full or sealed. After any exception, even `KeyboardInterrupt`, the token
is gone, and the batch is sent with what it has. A record's value is added last, and a key, headers, a timestamp or a
callback without a value do not count.

Timestamps: the appender reads the clock for each of a batch's first records, and after that every few records. It reads
it as well once the client's thread has set `ProducerBatch.must_check`, so that timestamps are at most a few
milliseconds old.

Neighbouring records mostly share their timestamp and headers. So these are stored as *marks*: a dict from a record's
index to the value that holds from that record on. `{0: 1000, 3: 1001}` gives the first three records the time 1000.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import repeat

import msgspec

from zbroker.client.producer.delivery import Delivery, OnDelivery, ProducerBatch
from zbroker.client.records import Headers

RECORD_OVERHEAD = 16
"""Bytes that a record takes in addition to its key, value and headers, by estimate."""
HEADER_OVERHEAD = 8
"""Bytes that a header takes in addition to its name and content, by estimate."""
EXACT_CLOCK_RECORDS = 64
"""For so many records of a batch the clock is read each time."""
COARSE_CLOCK_BYTES = 8192
"""Bytes of records between two readings of the clock, once a batch has `EXACT_CLOCK_RECORDS` records."""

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
        delivery: None if the batch is full or in use. If the batch was sealed during the append, this is the record's
            delivery, and `Accumulator.contains` tells whether the batch has the record.
    """

    def __init__(self, delivery: Delivery | None = None) -> None:
        self.delivery = delivery


def headers_size(headers: Headers) -> int:
    """Returns the bytes of the buffer that a record's headers take."""
    size = 0
    for name, content in headers:
        size += len(name) + HEADER_OVERHEAD + (0 if content is None else len(content))
    return size


def closed_appender(*_record: object) -> Delivery:
    """Raises `LookupError`, in place of the appender of a sealed batch."""
    raise LookupError("no batch is open")


class BatchAppender:
    """Appends records to one batch; see the module.

    It keeps its own references to the batch's columns, so that a late append cannot change the sealed batch's copies.
    """

    __slots__ = (
        "_batch", "_callbacks", "_header_marks", "_headers", "_index", "_keys", "_length", "_marks", "_next_check",
        "_overhead", "_size", "_token", "_values",
    )  # fmt: skip

    def __init__(self, batch: ProducerBatch) -> None:
        self._batch = batch
        self._values = batch.values
        self._keys = batch.keys
        self._header_marks: dict[int, Headers] = {0: ()}
        self._headers: Headers = ()
        """The headers of the last record."""
        self._overhead = RECORD_OVERHEAD
        """Bytes that a record with these headers takes in addition to its key and value."""
        self._marks = batch.timestamp_marks
        self._callbacks = batch.callbacks
        self._index = 0
        self._size = 0
        self._next_check = 0
        """The size from which on the batch's limit and the clock are checked again."""
        self._length = -1
        """The length of the last value, as long as no record has a key."""
        self._token = True

    def append(
        self, value: bytes, key: bytes | None, timestamp: int | None, on_delivery: OnDelivery | None, headers: Headers
    ) -> Delivery:
        """Appends a record. The caller has checked the arguments, and need not hold the lock."""
        try:
            del self._token
        except AttributeError:
            raise BatchEnded from None
        batch = self._batch
        index = self._index
        if headers is not self._headers and headers != self._headers:
            self._mark_headers(headers)
        added = len(value) if key is None else len(value) + len(key)
        size = self._size = self._size + (added + self._overhead)
        if size >= self._next_check:
            self._check_size()
            if timestamp is None:
                batch.mark_time(index)
        if self._keys is not None:
            self._keys.append(key)
        elif key is not None:
            self._keys = batch.keys = [*repeat(None, index), key]
        elif added != self._length:
            if index:
                batch.mixed_lengths = True
            self._length = added
        if timestamp is not None:
            self._marks[index] = timestamp
            batch.next_tick = None
        elif batch.next_tick is None:
            batch.mark_time(index)
        if on_delivery is not None:
            self._callbacks[index] = on_delivery
        self._values.append(value)
        if batch.must_check:
            batch.must_check = False
            if batch.sealed:
                raise BatchEnded(Delivery(batch, index))
            if timestamp is None:
                batch.mark_time(index)
        self._index = index + 1
        self._token = True
        return Delivery(batch, index)

    def _mark_headers(self, headers: Headers) -> None:
        """Gives these headers to the records from the next one on."""
        self._headers = self._header_marks[self._index] = headers
        self._overhead = RECORD_OVERHEAD + headers_size(headers)
        self._batch.header_marks = self._header_marks

    def _check_size(self) -> None:
        """Raises `BatchEnded` if the new record does not fit. Otherwise sets the size at which to check again."""
        batch, size = self._batch, self._size
        if size >= batch.max_bytes and self._index:
            raise BatchEnded
        if self._index >= EXACT_CLOCK_RECORDS:
            size = self._next_check = min(size + COARSE_CLOCK_BYTES, batch.max_bytes)
            if not batch.coarse_clock:
                batch.owner.on_coarse_clock(batch)
        batch.size = size

    def append_prepared(self, records: PreparedRecords) -> Delivery:
        """Appends records of any kind, and returns the delivery of the first record. The lock is held."""
        try:
            del self._token
        except AttributeError:
            raise BatchEnded from None
        batch, index, count = self._batch, self._index, len(records.values)
        self._size += records.size
        if self._size >= batch.max_bytes and index:
            raise BatchEnded
        batch.size = self._size
        self._next_check = 0
        if records.timestamps is not None:
            batch.mark_timestamps(index, records.timestamps)
        elif records.timestamp is not None:
            batch.mark_timestamps(index, (records.timestamp,))
        else:
            batch.mark_time(index)
        if records.length < 0 or (index and records.length != self._length):
            batch.mixed_lengths = True
        self._length = records.length
        if self._keys is None and records.keys is not None:
            self._keys = batch.keys = [None] * index
        if self._keys is not None:
            self._keys += [None] * count if records.keys is None else records.keys
        if records.headers != self._headers:
            self._mark_headers(records.headers)
        self._values.extend(records.values)
        if batch.sealed:
            raise BatchEnded(Delivery(batch, index))
        self._index = index + count
        self._token = True
        return Delivery(batch, index)

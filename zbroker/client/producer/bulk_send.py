"""`send_many`: appends a list of values to batches, a slice at a time.

Owns which values are still to be appended. When the buffer is full, the caller waits, in a thread or in an event loop,
and then continues with the rest. Never waits itself.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf
from time import monotonic
from typing import Any

from zbroker.client.producer.accumulator import Accumulator, PartitionsChanged, record_size
from zbroker.client.producer.batch_appender import PreparedRecords
from zbroker.client.producer.delivery import DeliveryGroup, OnDelivery
from zbroker.client.producer.partitioner import crc32
from zbroker.client.records import Headers
from zbroker.errors import BufferFull, InvalidRequest

SLICE_MAX = 512
"""Most values in a slice."""
SLICES_A_BATCH = 4
"""About how many slices fill a batch."""
CLOCK_CHECK_INTERVAL = 64
"""Values between two checks of the time, when they are appended one by one."""
SORTED_AT_ONCE = 4096
"""Values that are grouped by partition at a time."""


class BulkSend:
    """One `send_many` under way."""

    def __init__(
        self,
        accumulator: Accumulator,
        topic: str,
        values: Sequence[bytes | None],
        keys: Sequence[bytes | None] | None,
        partition: int | None,
        timestamp: int | None,
        headers: Headers,
        on_delivery: OnDelivery | None,
        timestamps: Sequence[int] | None = None,
    ) -> None:
        if keys is not None and len(keys) != len(values):
            raise InvalidRequest(
                f"send_many takes a key for each value; found {len(keys)} keys and {len(values)} values"
            )
        if timestamps is not None and len(timestamps) != len(values):
            raise InvalidRequest(
                f"send_many takes a timestamp for each value; found {len(timestamps)} and {len(values)} values"
            )
        self._timestamps = timestamps
        self.group = DeliveryGroup(len(values))
        self._accumulator = accumulator
        self._topic = topic
        self._values = values
        self._keys = keys
        self._partition = partition
        self._timestamp = timestamp
        self._headers = headers
        self._on_delivery = on_delivery
        self._record_overhead = record_size(None, None, headers)
        self.buffer_full = False
        """Whether `advance` ended because the buffer was full."""
        self._steps = self._run()
        plain = timestamp is None and on_delivery is None and (partition is None or keys is None)
        self._plain = plain and (keys is None or None not in keys)

    def advance(self, until: float = inf) -> bool:
        """Appends as many values as the buffer takes, until a monotonic time; True if none are left."""
        self.buffer_full = False
        return all(not self.buffer_full and monotonic() < until for _ in self._steps)

    def _run(self) -> Iterator[None]:
        """Yields after each slice, and whenever the buffer is full (`buffer_full`)."""
        if not self._plain:
            yield from self._one_by_one(range(len(self._values)))
        elif self._keys is None:
            length = self._slice_length(self._values)
            for first in range(0, len(self._values), length):
                part = self._values[first : first + length]
                yield from self._without_keys(part, range(first, first + len(part)))
        else:
            for first in range(0, len(self._values), SORTED_AT_ONCE):
                yield from self._by_key(first)

    def _without_keys(self, values: Sequence[bytes | None], positions: range) -> Iterator[None]:
        if self._partition is None:
            return self._append_slice(None, None, values, None, positions)
        with self._accumulator.lock:
            batches = self._accumulator.batches_of(self._topic)
        if not batches.partitions_known:  # until then, the batch has to remember each record's partition
            return self._one_by_one(positions)
        return self._append_slice(batches, self._partition, values, None, positions)

    def _slice_length(self, values: Sequence[bytes | None]) -> int:
        """How many values make a slice, judging by the size of the first."""
        size = self._record_overhead + (len(values[0] or b"") if values else 0)
        most = self._accumulator.max_batch(self._topic)
        return max(1, min(SLICE_MAX, most // SLICES_A_BATCH // size))

    def _by_key(self, first: int) -> Iterator[None]:
        assert self._keys is not None
        keys = self._keys[first : first + SORTED_AT_ONCE]
        values = self._values[first : first + SORTED_AT_ONCE]
        accumulator = self._accumulator
        with accumulator.lock:
            batches = accumulator.batches_of(self._topic)
        count = batches.partition_count
        if count == 1:
            groups = [(0, list(range(first, first + len(values))))]
        else:
            indexes: list[list[int]] = [[] for _ in range(count)]
            adders = [one.append for one in indexes]
            for index, key in enumerate(keys, first):
                adders[crc32(key) % count](index)  # type: ignore[arg-type]
            groups = [(place, found) for place, found in enumerate(indexes) if found]
        all_keys, all_values = self._keys, self._values
        for partition, indexes_found in groups:
            length = self._slice_length(values)
            for at in range(0, len(indexes_found), length):
                positions = indexes_found[at : at + length]
                part_keys = [all_keys[index] for index in positions]
                part = [all_values[index] for index in positions]
                yield from self._append_slice(batches, partition, part, part_keys, positions)

    def _append_slice(
        self,
        batches: Any,
        partition: int | None,
        values: Sequence[bytes | None],
        keys: Sequence[bytes | None] | None,
        positions: Sequence[int],
    ) -> Iterator[None]:
        accumulator = self._accumulator
        length = _common_length(values) if keys is None else -1
        size = self._record_overhead * len(values) + (
            length * len(values) if length >= 0 else _total(values) + (0 if keys is None else _total(keys))
        )
        if size > accumulator.max_batch(self._topic) // 2:
            if len(values) == 1:
                yield from self._one_by_one(positions)
                return
            middle = len(values) // 2
            for cut in (slice(0, middle), slice(middle, None)):
                yield from self._append_slice(
                    batches, partition, values[cut], None if keys is None else keys[cut], positions[cut]
                )
            return
        records = PreparedRecords(values, keys, self._headers, None, size, length)
        if self._timestamps is not None:
            records.timestamps = [self._timestamps[position] for position in positions]
            records.timestamp = records.timestamps[0]  # a lone record may be sent without an appender
        while True:
            try:
                first = accumulator.append_prepared(self._topic, batches, partition, records)
            except PartitionsChanged:
                yield from self._one_by_one(positions)
                return
            self.buffer_full = first is None
            if first is not None:
                self.group.add(first._batch, first._index, positions)
            yield
            if first is not None:
                return

    def _one_by_one(self, positions: Sequence[int]) -> Iterator[None]:
        for position in positions:
            key = None if self._keys is None else self._keys[position]
            timestamp = self._timestamp if self._timestamps is None else self._timestamps[position]
            while True:
                try:
                    delivery = self._accumulator.append(
                        self._topic, self._values[position], key, self._partition, timestamp,
                        self._headers, self._on_delivery, block=0,
                    )  # fmt: skip
                except BufferFull:
                    self.buffer_full = True
                    yield
                    continue
                break
            self.group.add(delivery._batch, delivery._index, (position,))
            if position % CLOCK_CHECK_INTERVAL == 0:
                yield


def _common_length(items: Sequence[bytes | None]) -> int:
    """The length of every item, or -1."""
    try:
        lengths = set(map(len, items))  # type: ignore[arg-type]
    except TypeError:
        return -1
    return lengths.pop() if len(lengths) == 1 else -1


def _total(items: Sequence[bytes | None]) -> int:
    try:
        return sum(map(len, items))  # type: ignore[arg-type]
    except TypeError:
        return sum(len(item) for item in items if item is not None)

"""Carries out `send_many`: appends a list of values to the producer's batches, many at a time.

Appending a *slice* of up to `SLICE_MAX` values in one call is much faster than appending each. The module never waits.
When the buffer is full, `advance` returns, and the caller waits in its thread or event loop and calls again.

After each step, the appended values are exactly the first values of the list. So `BufferFull` can say how many were
accepted. Values with keys go to different partitions. A *run* here is a stretch of the list that is grouped by
partition, and all its slices are appended in one step, or none. With a callback, a common timestamp, some missing keys,
or both keys and a partition, the values are appended one by one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from math import inf
from time import monotonic
from typing import NamedTuple

from zbroker.client.producer.accumulator import Accumulator, PartitionsChanged, TopicBatches, record_size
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
RUN_MAX = 4096
"""Most values in a run."""
RUNS_A_BUFFER = 4
"""A run takes at most this part of the buffer, which is free when a wait for the buffer ends."""


class _Slice(NamedTuple):
    """Records of a run for one batch, and their positions in the list."""

    partition: int
    records: PreparedRecords
    positions: Sequence[int]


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
        self._run_bytes = accumulator.buffer_bytes // RUNS_A_BUFFER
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
        """Yields after each slice or run, and whenever the buffer is full (`buffer_full`)."""
        if not (self._plain and self._values):
            yield from self._one_by_one(range(len(self._values)))
        elif self._keys is None:
            length = self._slice_length(0)
            for first in range(0, len(self._values), length):
                part = self._values[first : first + length]
                yield from self._without_keys(part, range(first, first + len(part)))
        else:
            positions = range(len(self._values))
            while positions:
                length = self._run_length(positions[0])
                yield from self._by_key(positions[:length])
                positions = positions[length:]

    def _without_keys(self, values: Sequence[bytes | None], positions: range) -> Iterator[None]:
        if self._partition is None:
            return self._append_slice(None, None, values, positions)
        with self._accumulator.lock:
            batches = self._accumulator.batches_of(self._topic)
        if not batches.partitions_known:  # until then, the batch has to remember each record's partition
            return self._one_by_one(positions)
        return self._append_slice(batches, self._partition, values, positions)

    def _slice_length(self, first: int) -> int:
        """How many values make a slice, judging by the size of the record at a position."""
        most = self._accumulator.max_batch(self._topic)
        return max(1, min(SLICE_MAX, most // SLICES_A_BATCH // self._size_at(first)))

    def _run_length(self, first: int) -> int:
        """Returns how many values make a run, judging by the record at a position. Leaves room for larger values."""
        return max(1, min(RUN_MAX, self._run_bytes * 3 // 4 // self._size_at(first)))

    def _size_at(self, position: int) -> int:
        return record_size(self._values[position], None if self._keys is None else self._keys[position], self._headers)

    def _by_key(self, positions: range) -> Iterator[None]:
        """Appends values with keys as one run, or as several if they are too large for that."""
        accumulator = self._accumulator
        while len(positions) > 1:
            with accumulator.lock:
                batches = accumulator.batches_of(self._topic)
            slices = self._slices_by_key(positions, batches.partition_count)
            sizes = [each.records.size for each in slices]
            if sum(sizes) > self._run_bytes or max(sizes) > batches.record_max:
                middle = len(positions) // 2
                yield from self._by_key(positions[:middle])
                yield from self._by_key(positions[middle:])
                return
            with contextlib.suppress(PartitionsChanged):  # nothing is appended yet, so the values are grouped again
                yield from self._append_run(batches, slices)
                return
        yield from self._one_by_one(positions)

    def _slices_by_key(self, positions: range, partition_count: int) -> list[_Slice]:
        assert self._keys is not None
        groups: list[list[int]] = [[] for _ in range(partition_count)]
        if partition_count == 1:
            groups[0] += positions
        else:
            adders = [group.append for group in groups]
            for position, key in enumerate(self._keys[positions.start : positions.stop], positions.start):
                adders[crc32(key) % partition_count](position)  # type: ignore[arg-type]
        length = self._slice_length(positions[0])
        slices: list[_Slice] = []
        for partition, group in enumerate(groups):
            for at in range(0, len(group), length):
                slices += self._keyed_slices(partition, group[at : at + length])
        return slices

    def _keyed_slices(self, partition: int, positions: list[int]) -> list[_Slice]:
        """Returns one slice, or several if the records would take more than half a batch."""
        all_keys, all_values = self._keys, self._values
        assert all_keys is not None
        keys = [all_keys[position] for position in positions]
        values = [all_values[position] for position in positions]
        size = self._record_overhead * len(values) + _total(values) + _total(keys)
        if len(values) > 1 and size > self._accumulator.max_batch(self._topic) // 2:
            middle = len(values) // 2
            return self._keyed_slices(partition, positions[:middle]) + self._keyed_slices(partition, positions[middle:])
        records = PreparedRecords(values, keys, self._headers, None, size)
        self._add_timestamps(records, positions)
        return [_Slice(partition, records, positions)]

    def _append_run(self, batches: TopicBatches, slices: list[_Slice]) -> Iterator[None]:
        shares = [(each.partition, each.records) for each in slices]
        while (firsts := self._accumulator.append_together(batches, shares)) is None:
            self.buffer_full = True
            yield
        for first, each in zip(firsts, slices, strict=True):
            self.group.add(first._batch, first._index, each.positions)
        yield

    def _add_timestamps(self, records: PreparedRecords, positions: Sequence[int]) -> None:
        if self._timestamps is not None:
            records.timestamps = [self._timestamps[position] for position in positions]
            records.timestamp = records.timestamps[0]  # a lone record may be sent without an appender

    def _append_slice(
        self, batches: TopicBatches | None, partition: int | None, values: Sequence[bytes | None], positions: range
    ) -> Iterator[None]:
        """Appends values without keys."""
        accumulator = self._accumulator
        length = _common_length(values)
        size = self._record_overhead * len(values) + (length * len(values) if length >= 0 else _total(values))
        if size > accumulator.max_batch(self._topic) // 2:
            if len(values) == 1:
                yield from self._one_by_one(positions)
                return
            middle = len(values) // 2
            for cut in (slice(0, middle), slice(middle, None)):
                yield from self._append_slice(batches, partition, values[cut], positions[cut])
            return
        records = PreparedRecords(values, None, self._headers, None, size, length)
        self._add_timestamps(records, positions)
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

"""Decides which last values a reader gets for a key that is in several partitions. Pure.

A reader that asks for last values gets each key's newest record from each partition. A dashboard then shows the value
that came last, so an outdated one must not come last.

A program may write a key to several partitions on purpose, and a key moves when partitions are added. Records do not
tell which has happened. So a reader gets each partition's value, merged by timestamp, and the newest value comes last.
A value is left out only if a move can explain it and it could otherwise remain as the key's last value.

For example, a key has moved from partition 0 to the added partition 1, and was deleted there. Tombstones are not sent,
so the old value in partition 0 would bring the key back. It is left out.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable

from zbroker.client.newest_value import newest_partition
from zbroker.client.producer.partitioner import partition_of
from zbroker.formats.newest_windows import window_of
from zbroker.gateways.reading.spans import Entry


class SharedKeys:
    """Compares the last values and tombstones of a topic with `count` partitions.

    Attributes:
        newest: the newest record of each key that is in several partitions.
    """

    def __init__(self, entries: Iterable[Entry], count: int, now: int) -> None:
        self._count = count
        by_key: dict[bytes, dict[int, Entry]] = defaultdict(dict)
        for entry in entries:
            if entry.record.key is not None:
                by_key[entry.record.key][entry.record.partition] = entry
        self.newest = {key: self._newest_of(key, found, now) for key, found in by_key.items() if len(found) > 1}

    def _newest_of(self, key: bytes, entries: dict[int, Entry], now: int) -> Entry:
        timestamps = {partition: entry.record.timestamp for partition, entry in entries.items()}
        if all(window_of(entry.record) for entry in entries.values()):  # an open window's end lies in the future
            latest = max(timestamps.values())
            timestamps = {partition: time for partition, time in timestamps.items() if time == latest}
        return entries[newest_partition(key, timestamps, self._count, now)]

    def outdated(self, entries: list[Entry], will_send: Callable[[Entry], bool]) -> dict[Entry, Entry]:
        """Returns the values of one partition that must be left out, each with the record that has replaced it."""
        outdated = {}
        rank = (-1, -1)
        for entry in entries:
            rank = max(rank, merge_rank(entry))  # a record waits for all records before it in its partition
            key = entry.record.key
            if key is None or key not in self.newest:
                continue
            newest = self.newest[key]
            partition = entry.record.partition
            is_followed = rank < merge_rank(newest) and will_send(newest)
            if newest.record.partition != partition and not is_followed and self._may_have_left(key, partition):
                outdated[entry] = newest
        return outdated

    def _may_have_left(self, key: bytes, partition: int) -> bool:
        return any(partition_of(key, count) == partition for count in range(partition + 1, self._count))


def merge_rank(entry: Entry) -> tuple[int, int]:
    """Returns a record's sort key in the merge of partitions. The next record with the lowest key is sent first."""
    return entry.record.timestamp, entry.record.partition

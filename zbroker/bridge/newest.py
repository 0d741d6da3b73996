"""Which record of a key is the newest, for sinks that keep one value for each key. Pure, but for the clock.

Partitions are read in any order, and a key moves when partitions are added. So between partitions the timestamps
decide. Within a partition, or if a timestamp is not believable, the record that is read last is the newest.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable

from zbroker import Record
from zbroker.formats.times import now_ms
from zbroker.protocol.timestamps import believable_times

TOMBSTONES_MAX = 100_000


def newer_times(record: Record) -> range:
    """Returns the timestamps with which a record of another partition is newer than this record."""
    believable = believable_times(now_ms())
    return range(record.timestamp + 1, believable.stop) if record.timestamp in believable else range(0)


def is_outdated(record: Record, known: Record | None) -> bool:
    """Returns whether a record is older than a record of its key that was read before."""
    if known is None or (known.partition == record.partition and known.topic == record.topic):
        return False
    return known.timestamp in newer_times(record)


class Tombstones:
    """The most recently read tombstones, which keep older values in other partitions from reviving their keys."""

    def __init__(self) -> None:
        self._by_key: OrderedDict[Hashable, Record] = OrderedDict()

    def clear(self) -> None:
        self._by_key.clear()

    def admit(self, key: Hashable, record: Record) -> bool:
        """Returns False if a newer tombstone has deleted the record's key. Remembers a record that is a tombstone."""
        if is_outdated(record, self._by_key.get(key)):
            return False
        if record.value is None:
            self._by_key[key] = record
            self._by_key.move_to_end(key)
            if len(self._by_key) > TOMBSTONES_MAX:
                self._by_key.popitem(last=False)
        return True

"""Decides which record of a key is the newest, for sinks that keep one value for each key.

Such sinks are an SQL table with `--upsert`, and `--last-values`. A key moves to another partition when partitions are
added, and a bridge reads partitions in any order. So the record that is read last may be an old one, which must not
replace the key's newer value. `Ages.of` compares two records of a key by the first of these rules that applies:

1. Within one partition, the record that is read last is the newer.
2. If both timestamps are *believable* and differ, the later one is the newer. A timestamp is believable if it lies
   between the year 2015 and a minute from now. A device whose clock is not set may send the year 1970.
3. If the records are from different topics or have no key, or the topic cannot be looked up, the age is unknown. The
   record then replaces the stored value, and the sink may warn.
4. If the record is a version of an app's or a view's row, the stored value is the newer only if it is in the key's
   present partition, which is the one that the key's hash chooses now.
5. Otherwise `newest_partition` decides. If a timestamp is not believable, it prefers the key's present partition.

For example, a key has moved from partition 0 to 3. The bridge reads its record of 10:05 in partition 3, and then that
of 10:00 in partition 0. The stored value is `Age.NEWER`, and stays.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from enum import IntEnum
from functools import cache

from zbroker.client.admin.admin import Admin
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.newest_value import newest_partition
from zbroker.client.producer.partitioner import partition_of
from zbroker.client.records import Record
from zbroker.errors import ZBrokerError
from zbroker.formats.row_versions import row_in
from zbroker.formats.times import now_ms
from zbroker.protocol.timestamps import believable_times

TOMBSTONES_MAX = 100_000
"""Limits the memory for tombstones. An older value from another partition can revive a key that is forgotten."""
CONFLICT_WARNING_S = 3600.0


class Age(IntEnum):
    """The age of a key's stored value, compared with a record. The record replaces any value that is not newer."""

    OLDER = 0
    UNKNOWN = 1
    NEWER = 2


def older_and_newer_times(record: Record) -> tuple[range, range]:
    """Returns the ranges of timestamps with which a record of another partition is older, and newer, than this record.

    Both are empty if this record's own timestamp is not believable.
    """
    believable = believable_times(now_ms())
    if record.timestamp not in believable:
        return range(0), range(0)
    return range(believable.start, record.timestamp), range(record.timestamp + 1, believable.stop)


def describe_conflict(record: Record, age: Age, kept: str) -> str:
    """Returns the warning for a record whose key's stored value is not older. `kept` is what the sink calls a value."""
    place = f"offset {record.offset} of {record.topic}/{record.partition}"
    if age is Age.NEWER:
        return (
            f"{place} changes no {kept}, since its key has a newer value in another partition or topic; unless "
            "the bridge is catching up, check the producers' clocks"
        )
    return (
        f"{place} may replace a newer {kept}, since its key is in another partition or topic too, and the timestamps "
        "are equal or not believable; check the producers' clocks, and send the key's value again"
    )


class Ages:
    """Compares the records of a key.

    It remembers the latest tombstones, which keep older values in other partitions from reviving their keys.
    """

    def __init__(self, admin: Admin) -> None:
        self._admin = admin
        self._tombstones: OrderedDict[Hashable, Record] = OrderedDict()
        self._partition_count = cache(self._find_partition_count)

    def begin_batch(self) -> None:
        """Forgets the topics' numbers of partitions, which may have grown before the next records were written."""
        self._partition_count.cache_clear()

    def forget_tombstones(self) -> None:
        self._tombstones.clear()

    def of(self, known: Record | None, record: Record) -> Age:
        """Returns the age of a record that was read before, compared with another record of its key."""
        if known is None or (known.partition == record.partition and known.topic == record.topic):
            return Age.OLDER
        older, newer = older_and_newer_times(record)
        if known.timestamp in older or known.timestamp in newer:
            return Age.OLDER if known.timestamp in older else Age.NEWER
        if known.topic != record.topic or record.key is None or not (count := self._partition_count(record.topic)):
            return Age.UNKNOWN
        if row_in(record.headers):  # a result's versions have one timestamp, and the newest went to the key's partition
            return Age.NEWER if partition_of(record.key, count) == known.partition else Age.OLDER
        timestamps = {one.partition: one.timestamp for one in (known, record)}
        return Age.NEWER if newest_partition(record.key, timestamps, count, now_ms()) == known.partition else Age.OLDER

    def of_tombstone(self, key: Hashable, record: Record) -> Age:
        """Returns the age of the key's tombstone. Remembers a record that is the key's newest tombstone."""
        age = self.of(self._tombstones.get(key), record)
        if record.value is None and age is not Age.NEWER:
            self._tombstones[key] = record
            self._tombstones.move_to_end(key)
            if len(self._tombstones) > TOMBSTONES_MAX:
                self._tombstones.popitem(last=False)
        elif age is Age.UNKNOWN:
            del self._tombstones[key]  # else every later value would be in doubt
        return age

    def _find_partition_count(self, topic: str) -> int | None:
        try:
            return len(find_topic(self._admin, topic).partitions)
        except ZBrokerError:
            return None  # the sink warns of an unknown age

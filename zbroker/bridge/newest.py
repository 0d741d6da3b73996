"""Which record of a key is the newest, for sinks that keep one value for each key. Pure, but for the clock.

Partitions are read in any order, and a key moves when partitions are added. So between partitions the timestamps
decide. Within a partition, or if they are equal or not believable, the record that is read last is the newest.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from enum import IntEnum

from zbroker import Record
from zbroker.formats.times import now_ms
from zbroker.protocol.timestamps import believable_times

TOMBSTONES_MAX = 100_000
CONFLICT_WARNING_S = 3600.0


class Age(IntEnum):
    """The age of a key's stored value, compared with a record. The record replaces any value that is not newer."""

    OLDER = 0
    UNKNOWN = 1
    NEWER = 2


def older_and_newer_times(record: Record) -> tuple[range, range]:
    """Returns the timestamps with which a record of another partition is older, and newer, than this record."""
    believable = believable_times(now_ms())
    if record.timestamp not in believable:
        return range(0), range(0)
    return range(believable.start, record.timestamp), range(record.timestamp + 1, believable.stop)


def age_of(known: Record | None, record: Record) -> Age:
    """Returns the age of a record that was read before, compared with another record of its key."""
    if known is None or (known.partition == record.partition and known.topic == record.topic):
        return Age.OLDER
    older, newer = older_and_newer_times(record)
    if known.timestamp in newer:
        return Age.NEWER
    return Age.OLDER if known.timestamp in older else Age.UNKNOWN


def describe_conflict(record: Record, age: Age, kept: str) -> str:
    """Returns the warning for a record whose key's stored value is not older. `kept` is what the sink calls a value."""
    place = f"offset {record.offset} of {record.topic}/{record.partition}"
    if age is Age.NEWER:
        return (
            f"{place} changes no {kept}, since its key has a later timestamp in another partition or topic; unless "
            "the bridge is catching up, check the producers' clocks"
        )
    return (
        f"{place} may replace a newer {kept}, since its key is in another partition or topic too, and the timestamps "
        "are equal or not believable; check the producers' clocks, and send the key's value again"
    )


class Tombstones:
    """The most recently read tombstones, which keep older values in other partitions from reviving their keys."""

    def __init__(self) -> None:
        self._by_key: OrderedDict[Hashable, Record] = OrderedDict()

    def clear(self) -> None:
        self._by_key.clear()

    def compare(self, key: Hashable, record: Record) -> Age:
        """Returns the age of the key's tombstone. Remembers a record that is the key's newest tombstone."""
        age = age_of(self._by_key.get(key), record)
        if record.value is None and age is not Age.NEWER:
            self._by_key[key] = record
            self._by_key.move_to_end(key)
            if len(self._by_key) > TOMBSTONES_MAX:
                self._by_key.popitem(last=False)
        elif age is Age.UNKNOWN:
            del self._by_key[key]  # else every later value would be in doubt
        return age

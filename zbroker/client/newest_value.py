"""Decides which value is the newest if a key is in several partitions of a topic, as after partitions were added.

Adding partitions sends a key's new records to another partition, and offsets cannot be compared across partitions. So
the latest timestamp decides. A timestamp is *believable* if it lies between 2015 and a minute from now. If one of them
is not, a clock was wrong, and the partition to which the key hashes now wins, provided that it has the key. Otherwise
believable timestamps win over the others.

Queries, the last values of `zbroker web` and the bridges all use this rule, so that they agree. Pure.
"""

from __future__ import annotations

from collections.abc import Mapping

from zbroker.client.producer.partitioner import partition_of
from zbroker.protocol.timestamps import believable_times


def newest_partition(key: bytes, timestamps: Mapping[int, int], count: int, now: int) -> int:
    """Returns the partition with a key's newest value.

    The latest timestamp decides. If a timestamp is not believable, the key's present partition decides.

    Args:
        timestamps: by partition, that of the key's last record there.
        count: how many partitions the topic has.
    """
    believable = believable_times(now)
    is_in_doubt = any(time not in believable for time in timestamps.values())
    if is_in_doubt and (present := partition_of(key, count)) in timestamps:
        return present
    return max(
        timestamps, key=lambda partition: (timestamps[partition] in believable, timestamps[partition], partition)
    )

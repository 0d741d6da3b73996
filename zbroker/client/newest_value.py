"""Decides which value is the newest if a key is in several partitions of a topic, as after partitions were added.

Queries, the web's last values and the bridges all ask here. Pure.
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

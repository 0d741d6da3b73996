"""Finds the keys that a compacted partition no longer has, for a sink that has missed their tombstones.

If compaction removes a tombstone before the bridge has read it, a table or a mirror would keep the deleted key for
ever. The partition is then read again, and each of the sink's keys that does not occur in it has been deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import TypeVar

from zbroker.client.admin.batch_client import BatchClient
from zbroker.data.archive.log_reader import LogReader
from zbroker.errors import NotReady
from zbroker.protocol.messages import Topic

Key = TypeVar("Key", bound=Hashable)


def describe_missed(topic: Topic, partition: int) -> str:
    """Returns why a sink may have keys that its topic lacks."""
    return f"compaction has removed tombstones of {topic.name}/{partition} that the bridge had not read"


def absent_keys(
    admin: BatchClient,
    topic: Topic,
    partition: int,
    start: int,
    keys: set[Key],
    spell: Callable[[bytes | None], object],
) -> set[Key] | None:
    """Reads a partition again, and returns those of some keys that it lacks; None if damage hides records.

    Args:
        spell: returns a record's key as the sink has it.
    """
    log = LogReader(admin, topic, partition, start, lambda _offsets: None)
    end = start + 1
    while keys and log.offset < end:
        before = log.offset
        for records in log.pieces(end):
            keys.difference_update(spell(record.key) for record in records)
        if log.offset == before:
            raise NotReady(f"{topic.name}/{partition} cannot be read from offset {before} yet")
        # Compaction may have removed a record because of a later one.
        end = max(end, log.stable_end if before == start else min(log.compacted_below, log.stable_end))
    return None if keys and log.damage_end else keys

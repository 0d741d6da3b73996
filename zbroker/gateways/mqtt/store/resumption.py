"""Checks that a partition still has the records that the former MQTT server had read, and says where to read on.

A restore or an old disk image can put other records at the saved offsets, and reading on would then skip messages. So a
saved position has a fingerprint of the last record that was read, which is compared with the record that is there now.
If they differ, the server goes on at the first record that is newer than the saved one.
"""

from __future__ import annotations

from zbroker.client.partition_reader import NamedPartition
from zbroker.client.positions import Absence, Verdict, judge
from zbroker.client.records import Record
from zbroker.gateways.mqtt.store.reading import fetch
from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.gateways.reading.positions import NONE, Position


async def find_divergence(requests: Requests, partition: NamedPartition, position: Position, end: int) -> int | None:
    """Returns None if a partition has what was read before a position, and otherwise the offset at which to go on.

    Args:
        end: the partition's end.
    """
    if position.fingerprint == NONE:
        return None if position.offset <= end else end
    found = await _record_at(requests, partition, position.record_offset) if position.offset <= end else "unwritten"
    if judge(found, position.follows, compacts=False) is not Verdict.DIFFERENT:
        return None
    newer = await requests.reader(partition).offsets(at="time", timestamp=position.timestamp + 1, isolation="committed")
    return min(newer.offset, end)


async def _record_at(requests: Requests, partition: NamedPartition, offset: int) -> Record | Absence:
    while True:
        chunk = await fetch(requests, partition, offset, size=1)
        if chunk.gap is not None:
            return "deleted" if chunk.gap.reason == "deleted" else "unreadable"
        for records, _ in chunk.runs(offset, requests.events):
            if records[0].offset == offset:
                return records[0]
        if chunk.reply.next_offset > offset or chunk.is_held:
            return chunk.absence_at(offset)

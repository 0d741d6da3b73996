"""Reads some of a topic's records, at a cost that does not grow with its history. Pure: see `operations`.

Checking or inferring a schema, for example, needs only a sample. The wanted number of offsets is divided evenly among
the partitions, and what a short partition cannot supply goes to the others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zbroker.client.admin import operations
from zbroker.client.admin.operations import reader_of
from zbroker.client.batch_records import records_of
from zbroker.client.records import Record
from zbroker.errors import OffsetOutOfRange
from zbroker.protocol import messages
from zbroker.protocol.unreadable import find_gap


async def sample_records(
    topic: messages.Topic, count: int, take: Callable[[Record], None], *, oldest: bool = False
) -> None:
    """Passes on the records of a topic's last `count` offsets, or of its first. All partitions contribute alike."""
    starts = await operations.offsets(topic.name, "earliest", None)
    ends = await operations.offsets(topic.name, "latest", None, "committed")
    numbers = sorted(starts)
    shares = _shares([max(0, ends[number] - starts[number]) for number in numbers], count)
    for number, share in zip(numbers, shares, strict=True):
        first = starts[number] if oldest else ends[number] - share
        await _read(topic, number, first, first + share, take)


def _shares(sizes: Sequence[int], total: int) -> list[int]:
    """Divides a total evenly, but gives nobody more than its size.

    >>> _shares([900, 10, 900], 100)
    [45, 10, 45]
    """
    shares = [0] * len(sizes)
    for done, index in enumerate(sorted(range(len(sizes)), key=sizes.__getitem__)):
        shares[index] = min(sizes[index], total // (len(sizes) - done))
        total -= shares[index]
    return shares


async def _read(topic: messages.Topic, partition: int, offset: int, end: int, take: Callable[[Record], None]) -> None:
    while offset < end:
        try:
            reply, batches = await reader_of(topic, partition).fetch(offset)
        except OffsetOutOfRange as error:  # retention has just deleted records
            offset = gap.offsets.stop if (gap := find_gap(error, offset)) else end
            continue
        for batch in batches:
            for record in records_of(batch, topic.name, partition, offset):
                if record.offset < end:
                    take(record)
        if reply.next_offset <= offset:
            break
        offset = reply.next_offset

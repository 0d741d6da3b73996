"""Decides whether a period has lost records to retention or `delete-records`. Pure: see `admin.operations`.

A reader that asks for last month would otherwise get fewer records without being told. The deleted records are gone, so
the decision rests on the newest timestamp that they may have had. The log usually remembers it (`removed_until`).
Otherwise the arrival of the next record stands in for it. A period that begins no later than that may lack records. A
period without a start asks only for what is kept, unless it also ends before the kept records.
"""

from __future__ import annotations

from zbroker.client.admin.operations import Operation, reader_of
from zbroker.client.periods import ALWAYS, EARLIEST, LATEST, Period
from zbroker.errors import DataDamaged, OffsetOutOfRange
from zbroker.protocol import messages
from zbroker.protocol.timestamps import CLOCK_SET_MS

EXPIRY_NOTE = "the period begins before the oldest kept record of {place}; {offsets} have expired or were deleted"


def reaches_expired(period: Period, newest: int, first_kept: int | None) -> bool:
    """Returns whether a period asks for expired records.

    A period without a start asks for whatever is kept, unless it also ends before the kept records.

    Args:
        newest: the newest time that the expired records may have had.
        first_kept: the timestamp of the first record behind them, if there is one.
    """
    if period.since == EARLIEST:
        return period != ALWAYS and (first_kept is None or period.until <= first_kept)
    return period.since <= newest


async def find_newest_before(topic: messages.Topic, partition: int, offset: int) -> int:
    """Returns the newest time that the records before an offset may have had."""
    ends = await _find_first(topic, partition)
    if offset <= ends.log_start_offset and ends.removed_until is not None:
        return ends.removed_until
    # The log does not know, as after a deletion by an older version. But they all arrived before the next record.
    arrival = await find_arrival(topic, partition, offset)
    return LATEST if arrival is None else arrival


async def find_arrival(topic: messages.Topic, partition: int, offset: int) -> int | None:
    """Returns when the leader got the record at an offset, in ms, or None if there is no such record."""
    try:
        _, batches = await reader_of(topic, partition).fetch(offset, size=1)
    except (DataDamaged, OffsetOutOfRange):
        return None
    return batches[0].header.append_time if batches else None


async def find_expiry_note(topic: messages.Topic, partition: int, period: Period) -> str | None:
    """Returns a note if a partition's log has lost records of a period."""
    if period == ALWAYS:
        return None
    first = await _find_first(topic, partition)
    start = first.log_start_offset
    if start == 0:
        return None
    newest = await find_newest_before(topic, partition, start)
    if not reaches_expired(period, newest, None if first.timestamp < 0 else first.timestamp):
        return None
    return EXPIRY_NOTE.format(place=f"{topic.name}/{partition}", offsets=f"offsets 0 to {start - 1}")


def _find_first(topic: messages.Topic, partition: int) -> Operation[messages.ListOffsetsReply]:
    """Asks for the log's start, and for its first record from a clock that was set."""
    return reader_of(topic, partition).offsets(at="time", timestamp=CLOCK_SET_MS)

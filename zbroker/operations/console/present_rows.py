"""Sends a view's page all its rows. A row that never changes, such as an alarm, is not among the newest records."""

from __future__ import annotations

import asyncio

from zbroker.client.records import Record
from zbroker.gateways.reading.reading import aside
from zbroker.operations.console.client import ConsoleClient
from zbroker.operations.console.forms import row_of
from zbroker.operations.console.reading import Emit
from zbroker.operations.console.search import FETCH_BYTES_MAX

ROWS_MAX = 1000
"""As many as `zbroker notify` reports. The page of a larger view shows its newest records."""
KEPT_MAX = 20 * ROWS_MAX
"""Reading ends if the view has ever had more rows."""
PAUSE_S = 1.0


async def follow_rows(client: ConsoleClient, name: str, emit: Emit) -> None:
    """Sends the event `present` after each change: the rows, newest first, or None if they are too many."""
    topic = await client.find(name)
    ends = await client.ends(topic, 0)
    offset, end = ends.log_start_offset, ends.high_watermark
    rows: dict[bytes | None, Record] = {}
    has_changed = True
    while len(topic.partitions) == 1 and len(rows) <= KEPT_MAX:
        if has_changed and offset >= end:
            await emit("present", [*map(row_of, reversed(rows.values()))] if len(rows) <= ROWS_MAX else None)
            has_changed = False
            await asyncio.sleep(PAUSE_S)
        fetched = await client.fetch(topic, 0, offset, FETCH_BYTES_MAX, wait=True)
        chunk = await aside(fetched.decode)
        for record in chunk.records:
            rows.pop(record.key, None)
            if record.value is not None:
                rows[record.key] = record
            has_changed = True
        offset, end = chunk.next_offset, chunk.high_watermark
    await emit("present", None)

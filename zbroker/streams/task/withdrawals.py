"""Encodes the record batches that delete rows from an app's output topic.

An app's results may be *rows*, each with an id in a header, of which readers show only the newest version. A
*withdrawal* is a record without a value that names its own row as replaced, so readers drop that row. For a compacted
topic, it is also a tombstone.

This module serves the cases in which rows are removed outside normal processing: the rows of an erased key, and those
that a reset pipeline has left behind. Batches are halved until they fit into the topic's `max_batch`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from zbroker.formats.row_versions import ROW_HEADER, TABLE_HEADER, replaces_header
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch
from zbroker.streams.task.partition import max_batch

WITHDRAWALS_AT_ONCE = 2000


class Row(NamedTuple):
    """What a withdrawal needs of a row: its id, key and timestamp, and the kind of its table.

    The kind may be empty. Without an id too, the withdrawal is a plain tombstone.
    """

    name: bytes
    key: bytes | None
    time: int
    kind: bytes


def withdrawals(topic: messages.Topic, rows: Sequence[Row]) -> Iterator[bytearray]:
    """Yields the batches that withdraw some rows of a topic."""
    for first in range(0, len(rows), WITHDRAWALS_AT_ONCE):
        yield from _batches(rows[first : first + WITHDRAWALS_AT_ONCE], max_batch(topic))


def _batches(rows: Sequence[Row], limit: int) -> Iterator[bytearray]:
    base = rows[0].time
    records: list[Any] = []
    for row in rows:
        headers = [(ROW_HEADER, row.name), replaces_header([row.name])] if row.name else []
        if row.kind:
            headers.append((TABLE_HEADER, row.kind))
        records.append((row.time - base, row.key, None, headers))
    batch = encode_batch(records, base_timestamp=base, max_timestamp=max(row.time for row in rows), with_crc=False)
    middle = len(rows) // 2
    if len(batch) <= limit or not middle:
        yield batch
    else:
        yield from _batches(rows[:middle], limit)
        yield from _batches(rows[middle:], limit)

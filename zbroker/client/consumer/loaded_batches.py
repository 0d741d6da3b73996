"""Tells which of a consumer's records are loaded history, and how old they were when they were loaded. Internal.

Loaded history is old data that was written to a topic long after its time, in batches with the attribute `LOADED` (see
`protocol.loaded_history`). A reader may have to tell it from live data. A `Record` lacks its batch's attributes, so
this module keeps the headers of such batches until their records have been asked about.
"""

from __future__ import annotations

from collections import defaultdict, deque

from zbroker.client.consumer.consumer import Consumer
from zbroker.client.records import Record, TopicPartition
from zbroker.protocol.batch import APPEND_TIME, BatchHeader
from zbroker.protocol.loaded_history import LOADED, is_loaded_history


class LoadedBatches:
    """Keeps the headers of loaded batches, which records lack. Ask about the records in the order of their offsets."""

    def __init__(self) -> None:
        self._headers: dict[tuple[str, int], deque[BatchHeader]] = defaultdict(deque)

    def follow(self, consumer: Consumer) -> None:
        """Begins again, with a consumer that has not been polled yet."""
        self._headers.clear()
        consumer._collector.on_batch = self.on_batch

    def on_batch(self, place: TopicPartition, header: BatchHeader) -> None:
        """Takes the header of a batch whose records follow."""
        headers = self._headers[place]
        while headers and headers[-1].base_offset >= header.base_offset:  # the consumer has gone back
            headers.pop()
        if header.attributes & LOADED:
            headers.append(header)

    def age_ms(self, record: Record) -> int | None:
        """Returns how old a record was when it was loaded, or None if it is no loaded history."""
        if (header := self._header_of(record)) is None:
            return None
        own_time = header.max_timestamp if header.stamp_attributes & APPEND_TIME else record.timestamp
        return header.append_time - own_time if is_loaded_history(header, own_time) else None

    def _header_of(self, record: Record) -> BatchHeader | None:
        headers = self._headers.get((record.topic, record.partition))
        while headers and headers[0].next_offset <= record.offset:
            headers.popleft()
        return headers[0] if headers and headers[0].base_offset <= record.offset else None

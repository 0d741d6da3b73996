"""Looks behind the stop of a consumer with `until` for records of its period, and warns of them. Pure."""

from __future__ import annotations

from zbroker.client.logger import log
from zbroker.client.periods import Period
from zbroker.client.records import TopicPartition
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import Buffer, iter_batches
from zbroker.protocol.chunks import Batch
from zbroker.protocol.messages import Isolation

SEARCH_BYTES_MAX = 256 << 20
"""The consumer's end waits for the search, which yields no more than a warning."""


class LateRecordSearch:
    """The search in one partition, from the consumer's stop to the end of the log.

    Args:
        stamps_records: whether the topic has `timestamp=append`.

    Attributes:
        stop: the offset of the first record that is not before `until`.
        offset: where to fetch next.
        isolation: how to fetch next. The search looks behind an open transaction instead of waiting for it.
    """

    def __init__(self, tp: TopicPartition, period: Period, stop: int, end: int, *, stamps_records: bool) -> None:
        self._stamps_records = stamps_records
        self.offset = stop
        self._tp = tp
        self._period = period
        self.stop = stop
        self._end = end
        self._size = 0
        self.isolation: Isolation = "committed"

    @property
    def is_done(self) -> bool:
        """Whether nothing is left to fetch."""
        return self.offset >= self._end

    def on_fetch(self, chunk: Buffer, next_offset: int, stable_end: int) -> None:
        """Searches the batches that were fetched from `offset` on. Transactions before `stable_end` have ended."""
        try:
            for at, header in iter_batches(chunk):
                if self._stamps_records and self._period.ends_at(header):
                    self.offset = self._end
                    return
                self._size += header.uncompressed_size
                found = self._period.first_offset_in(Batch(chunk, at, header), self.offset)
                if found is not None:
                    verb = "lie" if self.isolation == "committed" else "may lie"
                    self._end_with_warning(f"records of the period {verb} behind it, the first at offset {found}")
                    return
        except ZBrokerError as error:
            self.give_up(str(error))
            return
        self.offset = max(self.offset, next_offset)
        self.isolation = "committed" if self.offset < stable_end else "uncommitted"
        if self._size >= SEARCH_BYTES_MAX and not self.is_done:
            self.give_up(f"only {SEARCH_BYTES_MAX >> 20} MiB are searched")

    def give_up(self, reason: str) -> None:
        """Ends the search, and says that its result is not known."""
        self._end_with_warning(f"it is not known whether records of the period follow offset {self.offset} ({reason})")

    def _end_with_warning(self, finding: str) -> None:
        self.offset = self._end
        log.warning(
            "reading %s/%d stops at offset %d, the first record that is not before `until`, but %s; to read the whole "
            "period, use `zbroker.query(sql, start=..., until=...)`, or `zbroker consume` without --group",
            *self._tp,
            self.stop,
            finding,
        )

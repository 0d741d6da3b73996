"""Searches the offsets behind a reader's stop for a record that belongs to the reader's period. Pure.

Timestamps need not grow with offsets, since a device may upload old records late. A group's member with `until` stops
at the first record that is not before that time, and would silently miss earlier records behind it. The search lets it
warn of them. A reader of a whole period uses the search to learn whether it has to wait for an open transaction.

"Finding" here is only the search's result, as words for that warning.
"""

from __future__ import annotations

from zbroker.client.logger import log
from zbroker.client.periods import Period
from zbroker.client.records import TopicPartition
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import Buffer, iter_batches
from zbroker.protocol.chunks import Batch
from zbroker.protocol.messages import Isolation


class LateRecordSearch:
    """The search in one partition, from `stop` to before `end`. Its caller sends the fetches, narrowed to the period.

    Attributes:
        stop: the offset at which the reader stops.
        offset: where to fetch next.
        isolation: how to fetch next. The search looks behind an open transaction instead of waiting for it.
        finding: describes the record that was found, or why that is not known. Empty if there is no such record.
    """

    def __init__(self, period: Period, stop: int, end: int, isolation: Isolation = "committed") -> None:
        self.period = period
        self.stop = stop
        self.offset = stop
        self.isolation = isolation
        self.finding = ""
        self._end = end

    @property
    def is_done(self) -> bool:
        """Whether nothing is left to fetch."""
        return bool(self.finding) or self.offset >= self._end

    def on_fetch(self, chunk: Buffer, next_offset: int, stable_end: int) -> None:
        """Searches the batches that were fetched from `offset` on. Transactions before `stable_end` have ended."""
        try:
            for at, header in iter_batches(chunk):
                found = self.period.first_offset_in(Batch(chunk, at, header), self.offset)
                if found is not None:
                    verb = "lie" if self.isolation == "committed" else "may lie"
                    self.finding = f"records of the period {verb} behind it, the first at offset {found}"
                    return
        except ZBrokerError as error:
            self.give_up(str(error))
            return
        self.offset = max(self.offset, next_offset)
        self.isolation = "committed" if self.offset < stable_end else "uncommitted"

    def give_up(self, reason: str) -> None:
        """Ends the search without a result."""
        self.finding = f"it is not known whether records of the period follow offset {self.offset} ({reason})"

    def warn(self, tp: TopicPartition) -> None:
        """Logs the finding, if there is one, for a reader that has stopped at the first later record."""
        if self.finding:
            log.warning(
                "reading %s/%d stops at offset %d, the first record that is not before `until`, but %s; to read the "
                "whole period, use `zbroker.query`, or a `Consumer` or `zbroker consume` without a group",
                *tp,
                self.stop,
                self.finding,
            )

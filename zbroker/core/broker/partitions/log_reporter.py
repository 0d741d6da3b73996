"""Writes events about one partition's records to the node's log for operators: damage, failed writes and deletions.

A full disk refuses every batch, and a busy topic deletes segments all the time, which would flood that log. So failures
to append, to read and to pack are each reported once in `REPORT_MS` at most, and the deletions and compactions of that
time are summed up.
"""

from __future__ import annotations

from zbroker.base.log_limits import LogLimiter
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.core.log.events import CompactionDone, LogOpened
from zbroker.core.log.log import Log
from zbroker.errors import ZBrokerError
from zbroker.shared.topics import APP_TOPIC_PREFIX

REPORT_MS = 60_000
"""How often at most a partition reports deletions, and that it takes no records."""


class LogReporter:
    """The reports of one partition."""

    def __init__(self, log: Log, topic: str, number: int, partition: str, report: ReportEvent) -> None:
        """
        Args:
            partition: its name, as people call it.
        """
        self._log, self._topic, self._number, self._partition, self._report = log, topic, number, partition, report
        self._limiter = LogLimiter(REPORT_MS)
        self._compactions: list[CompactionDone] = []
        """Compactions that have removed records, and are not reported yet."""

    @property
    def has_news(self) -> bool:
        """Whether deletions or compactions are still to be reported."""
        return bool(self._log.retention.deleted_offsets or self._compactions)

    def on_opened(self, event: LogOpened) -> None:
        """The log was read."""
        if self._log.damaged:
            self._report("damage_found", partition=self._partition, ranges=list(self._log.damaged))
        if event.torn_bytes:
            self._report("torn_tail_cut", partition=self._partition, bytes=event.torn_bytes)
        if event.scanned_bytes and not event.clean:
            self._report("log_scanned", partition=self._partition, bytes=event.scanned_bytes)

    def on_compacted(self, event: CompactionDone) -> None:
        """The log was compacted."""
        if event.removed_records:
            self._compactions.append(event)

    def on_append_failed(self, error: ZBrokerError, now: int) -> None:
        """Batches were not kept."""
        if self._limiter.admits("append", now):
            self._report("append_failed", partition=self._partition, error=str(error))

    def on_read_delayed(self, error: ZBrokerError, now: int) -> None:
        """Reports that the disk has failed to read."""
        if self._limiter.admits("read", now):
            self._report("storage_request_failed", folder=self._log.folder, error=str(error))

    def on_packing_delayed(self, reason: str, now: int) -> None:
        """Reports that a segment could not be packed."""
        if self._limiter.admits("packing", now):
            self._report("packing_delayed", partition=self._partition, reason=reason)

    def on_transaction_lost(self, producer_id: int) -> None:
        """A transaction is aborted here because its outcome is not known any more."""
        self._report("transaction_lost", producer_id=producer_id, place=self._partition)

    def on_second(self, now: int, *, leads: bool) -> None:
        """Reports deletions, if that is due."""
        if self.has_news and self._limiter.admits("deletions", now):
            self.report_deletions(leads=leads)

    def report_deletions(self, *, leads: bool) -> None:
        """Reports what is gone since the last report; a follower leaves out deletions, which its leader reports."""
        deleted, done = self._log.retention.deleted_offsets, self._compactions
        for reason, records in deleted.items():
            is_routine = reason == "request" and self._topic.startswith(APP_TOPIC_PREFIX)  # apps trim all the time
            if records and leads and not is_routine:
                self._report(
                    "records_deleted", topic=self._topic, partition=self._number, records=records,
                    before=self._log.start_offset, reason=reason,
                )  # fmt: skip
        if done:
            self._report(
                "compacted", partition=self._partition, point=done[-1].first_dirty_offset,
                read=sum(each.bytes_read for each in done), written=sum(each.bytes_written for each in done),
                removed=sum(each.removed_records for each in done), tombstones=done[-1].tombstone_count,
            )  # fmt: skip
        deleted.clear()
        done.clear()

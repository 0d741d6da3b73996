"""Decides which records of a partition a consumer with an end returns, and where it stops. Pure.

A consumer with `until` wants the records before that time. But timestamps need not grow with offsets. Say that `until`
is 12:00, and offsets 0 to 2 have the times 11:58, 12:01 and 11:59. Offset 1 is the *first later record*: the first that
is not before `until`. There are two ways to go on.

With the setting `whole_period`, the consumer reads to the end of the log, and returns only its period's records:
offsets 0 and 2. It waits for an open transaction only if a record of the period may lie in or behind it.

Otherwise somebody will continue from its position, as in a group, so no record may be passed over. It returns offset 0,
and stops at the first later record. A `LateRecordSearch` then finds offset 2, and a warning is logged.
"""

from __future__ import annotations

from zbroker.client.consumer.consumer_settings import ConsumerSettings, StartPosition
from zbroker.client.consumer.late_records import LateRecordSearch
from zbroker.client.periods import ALWAYS, Period
from zbroker.client.records import TopicPartition
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import Buffer


class PartitionPeriod:
    """The period of one partition. Its `PartitionFetcher` sends the requests."""

    def __init__(self, settings: ConsumerSettings, tp: TopicPartition, topic_id: str) -> None:
        self._settings = settings
        self._tp = tp
        self._topic_id = topic_id
        self._period = Period.between(settings.starts.get(tp, settings.start), ("time", settings.until))
        self._first: int | None = None
        """The offset at which reading the period has begun."""
        self._first_later: int | None = None
        self._search: LateRecordSearch | None = None

    @property
    def wanted(self) -> Period:
        """The times of the records that the application gets."""
        return self._period if self._settings.whole_period else ALWAYS

    @property
    def knows_first_later(self) -> bool:
        """Whether the leader has said where the first later record is."""
        return self._first_later is not None

    def forget_end(self) -> None:
        """Forgets what was found in a log that has been rewritten since."""
        self._first_later = self._search = None

    def on_seek(self, start: StartPosition) -> None:
        """Lets the period begin earlier if the application may have moved the position before it."""
        if not (isinstance(start, int) and self._first is not None and start >= self._first):
            since = min(self._period.since, Period.between(start, None).since)
            self._period = Period(since, self._period.until)
            self._first = None

    def on_position(self, offset: int) -> None:
        """Notes an offset from which the partition is read."""
        if self._first is None:
            self._first = offset

    def on_first_later(self, found: messages.ListOffsetsReply) -> int | None:
        """Takes the first later record. Returns the offset at which reading stops, or None for the end of the log."""
        self._first_later = found.offset
        exists = found.offset < found.high_watermark
        if exists and self._settings.whole_period:
            return None
        end = max(found.high_watermark, found.replicated_end) if exists else found.offset
        self._search = LateRecordSearch(self._period, found.offset, end)
        return found.offset

    def on_log_end(self, ends: messages.ListOffsetsReply) -> None:
        """Takes the ends of a log that is read to its end."""
        if self._first_later is not None and ends.replicated_end > ends.high_watermark:
            period = Period(until=self._period.until)  # a seek may still move its start
            self._search = LateRecordSearch(period, ends.high_watermark, ends.replicated_end, "uncommitted")

    def resume_offset(self, position: int) -> int:
        """Returns where a later consumer has to go on from this position, so that it misses no later record."""
        if self._first_later is None or self._first is None:
            return position
        return min(position, max(self._first_later, self._first))

    # Records behind the stop ---

    @property
    def is_searching(self) -> bool:
        """Whether the partition's end has to wait for a search that may end in a warning."""
        return self._search is not None and not self._search.is_done and not self._settings.whole_period

    def due_search(self, position: int, high_watermark: int, max_wait: float) -> messages.Fetch | None:
        """Returns the search's next fetch, once reading has reached its stop."""
        search, settings = self._search, self._settings
        if search is None or search.is_done or not high_watermark >= position >= search.stop:
            return None
        fetch = messages.Fetch(
            topic=self._tp.topic, topic_id=self._topic_id, partition=self._tp.partition, offset=search.offset,
            max_bytes=settings.fetch_bytes, max_wait=int(max_wait * 1000),
            isolation=search.isolation if settings.isolation == "committed" else settings.isolation,
        )  # fmt: skip
        return search.period.narrow(fetch)

    def on_searched(self, outcome: messages.FetchReply | ZBrokerError, batches: Buffer) -> int | None:
        """Takes the outcome of the search's fetch. Returns an offset if no record of the period lies behind it."""
        search = self._search
        assert search is not None
        if isinstance(outcome, ZBrokerError):
            search.give_up(str(outcome))
        else:
            search.on_fetch(batches, outcome.next_offset, outcome.high_watermark)
        if not self._settings.whole_period:
            search.warn(self._tp)
        return search.stop if search.is_done and not search.finding else None

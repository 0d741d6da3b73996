"""Decides where `until` ends a partition, and what has to be fetched to know that. Pure.

A consumer stops at the first later record, which is the first record that is not before `until`, and then searches for
late records. With `whole_period` it reads to the end of the log, unless a leader has stamped that record.
"""

from __future__ import annotations

from zbroker.client.consumer.consumer_settings import ConsumerSettings
from zbroker.client.consumer.late_records import LateRecordSearch
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.periods import Period
from zbroker.client.records import TopicPartition
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import Buffer


class PeriodEnd:
    """The end of one partition's period. Its `PartitionFetcher` sends the requests."""

    def __init__(self, settings: ConsumerSettings, metadata: MetadataCache, tp: TopicPartition, topic_id: str) -> None:
        self._settings = settings
        self._metadata = metadata
        self._tp = tp
        self._topic_id = topic_id
        self._period = Period.between(settings.starts.get(tp, settings.start), ("time", settings.until))
        self._is_unstamped = False
        """Whether the first later record is older than the topic's `timestamp=append`."""
        self._search: LateRecordSearch | None = None

    @property
    def may_stop_early(self) -> bool:
        """Whether reading may stop at the first later record."""
        return not self._settings.whole_period or (self._stamps_records and not self._is_unstamped)

    @property
    def _stamps_records(self) -> bool:
        view = self._metadata.topics.get(self._tp.topic)
        return view is not None and view.append_time

    def on_first_later(self, found: messages.ListOffsetsReply) -> messages.Fetch | None:
        """Returns None if reading stops at the first later record, and else the fetch that `confirm_stop` needs."""
        exists = found.offset < found.high_watermark
        if exists and self._settings.whole_period:
            return self._fetch(found.offset, 1)
        end = max(found.high_watermark, found.replicated_end) if exists else found.offset
        self._search = LateRecordSearch(self._tp, self._period, found.offset, end, stamps_records=self._stamps_records)
        return None

    def confirm_stop(self, batches: Buffer) -> bool:
        """Returns whether the period ends at the fetched record. If not, `may_stop_early` becomes False."""
        self._is_unstamped = not self._period.ends_at_first(batches)
        return not self._is_unstamped

    # Late records ---

    @property
    def is_searching(self) -> bool:
        """Whether the partition's end has to wait for the search for late records."""
        return self._search is not None and not self._search.is_done

    def due_search(self, position: int, high_watermark: int, max_wait: float) -> messages.Fetch | None:
        """Returns the search's next fetch, once reading has reached its stop."""
        search = self._search
        if search is None or search.is_done or not high_watermark >= position >= search.stop:
            return None
        settings = self._settings
        fetch = self._fetch(search.offset, settings.fetch_bytes)
        fetch.max_wait = int(max_wait * 1000)
        fetch.isolation = search.isolation if settings.isolation == "committed" else settings.isolation
        return fetch

    def on_searched(self, outcome: messages.FetchReply | ZBrokerError, batches: Buffer) -> None:
        """Takes the outcome of the search's fetch."""
        assert self._search is not None
        if isinstance(outcome, ZBrokerError):
            self._search.give_up(str(outcome))
        else:
            self._search.on_fetch(batches, outcome.next_offset, outcome.high_watermark)

    def _fetch(self, offset: int, size: int) -> messages.Fetch:
        topic, partition = self._tp
        return messages.Fetch(topic=topic, topic_id=self._topic_id, partition=partition, offset=offset, max_bytes=size)

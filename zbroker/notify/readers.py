"""The threads that read topics: for `--topic`, and for `--silent`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import cache
from math import inf
from typing import Any

from zbroker import Admin, Consumer, Record, TopicPartition
from zbroker.errors import Diverged, MemberFenced, NotOwned, TopicChanged, ZBrokerError
from zbroker.formats.record_table import schema_for
from zbroker.notify.context import TICK_S, Context
from zbroker.notify.messages import as_readable
from zbroker.notify.problems import Observation
from zbroker.notify.sender import Sender
from zbroker.notify.shared_ledger import SavedSilences, ledger_topic
from zbroker.notify.silence import KEYS_MAX, SAVE_EVERY_S, SilenceDetector
from zbroker.protocol.messages import TopicSchema
from zbroker.protocol.unreadable import describe_unreadable, unreadable_offsets

RETRY_S = 2.0
HISTORY_RECORDS = 100_000
"""The last records of a topic from which its keys are learned, however old they are."""
HISTORY_MARGIN_MS = 3_600_000
"""The keys are also learned from all records of the limit and this time before it."""


class TopicReader:
    """Reads until the command stops, whatever the cluster refuses.

    A new consumer gets the same refusal only after a while, so a refusal counts until the timeout has passed.
    """

    def __init__(self, context: Context, topics: Sequence[str]) -> None:
        self.topics = topics
        self._context = context
        self._refusal = ""
        self._refused_until = -inf

    @property
    def refusal(self) -> str:
        """The error that keeps it from reading, or an empty text."""
        return self._refusal if time.monotonic() < self._refused_until else ""

    def run(self) -> None:
        """Reads, and begins again after an error."""
        while not self._context.stopping.is_set():
            try:
                self._read()
            except ZBrokerError as error:
                if not error.retriable:
                    self._refusal = str(error)
                    self._refused_until = time.monotonic() + RETRY_S + self._context.settings.timeout
                self._context.stopping.wait(RETRY_S)

    def _read(self) -> None:
        raise NotImplementedError

    def _poll(self, consumer: Consumer, on_moved: Callable[[], None] = lambda: None) -> list[Record]:
        """Returns the next records. Goes on after the errors that allow it, and then calls `on_moved`."""
        try:
            return consumer.poll(TICK_S)
        except (Diverged, MemberFenced, TopicChanged) as error:
            self._context.warn(str(error))
            on_moved()
        except ZBrokerError as error:
            offsets = unreadable_offsets(error)
            if offsets is None:
                raise
            place = f"{error.details['topic']}/{error.details['partition']}"
            self._context.warn(f"records that cannot be read are skipped: {place}: {error}")
            consumer.skip_damaged()
            return self._in_place_of(error.details["topic"], error.details["partition"], offsets)
        return []

    def _in_place_of(self, _topic: str, _partition: int, _offsets: range, /) -> list[Record]:
        """Returns the records that stand for unreadable records."""
        return []


class AlarmReader(TopicReader):
    """Gives records to all senders, and commits those that every sender has delivered."""

    def __init__(self, context: Context, senders: Sequence[Sender]) -> None:
        super().__init__(context, context.settings.topics)
        self._senders = senders
        self._count = 0
        self._checkpoint: tuple[int, dict[TopicPartition, int]] | None = None
        """The positions to commit once so many records are delivered."""
        self._committed: dict[TopicPartition, int] = {}

    def _read(self) -> None:
        settings = self._context.settings
        self._forget_positions()
        consumer = Consumer(
            settings.servers,
            *self.topics,
            group=settings.group,
            auto_commit=False,
            request_timeout=settings.timeout,
            client_id="zbroker-notify",
            on_revoked=lambda _partitions: self._hand_over(consumer),
            on_lost=lambda _partitions: self._forget_positions(),
        )
        with consumer:
            while not self._context.stopping.is_set():
                records = self._poll(consumer, self._forget_positions)
                schema_of = cache(self._find_schema)
                records = [as_readable(record, schema_for(record, schema_of)) for record in records]
                for sender in self._senders:
                    sender.add_records(records)
                self._count += len(records)
                self._commit_delivered(consumer)

    def _in_place_of(self, topic: str, partition: int, offsets: range) -> list[Record]:
        """Returns a record that names the offsets. They may be alarms, and recipients do not see the log."""
        text = f"{describe_unreadable(topic, partition, offsets)}, and may be alarms"
        return [Record(topic, partition, offsets.start, int(time.time() * 1000), None, text.encode(), ())]

    def _find_schema(self, topic: str) -> TopicSchema | None:
        """Returns a topic's schema. An alarm does not wait long for it."""
        try:
            with Admin(self._context.settings.servers, RETRY_S, client_id="zbroker-notify") as admin:
                return admin.describe_topic(topic).schema
        except ZBrokerError as error:
            self._context.warn(f"values of {topic} are shown as stored, since its schema is not known: {error}")
            return None

    def _commit_delivered(self, consumer: Consumer) -> None:
        delivered = min(sender.records_delivered for sender in self._senders)
        if self._checkpoint is None or delivered == self._count:
            # This also commits a new group's start, or `latest` would mean a later record after a restart.
            self._checkpoint = (self._count, consumer.position())
        count, positions = self._checkpoint
        if delivered < count:
            return
        changed = {place: offset for place, offset in positions.items() if self._committed.get(place) != offset}
        try:
            if changed:
                consumer.commit(changed, RETRY_S)
        except (Diverged, MemberFenced, NotOwned):
            self._forget_positions()
            return
        except ZBrokerError as error:
            if not error.retriable:
                raise
            return
        self._committed |= changed
        self._checkpoint = None

    def _hand_over(self, consumer: Consumer) -> None:
        """Gives deliveries a moment before partitions go to another copy, which would repeat their records."""
        deadline = time.monotonic() + RETRY_S
        while any(sender.records_delivered < self._count for sender in self._senders) and time.monotonic() < deadline:
            time.sleep(TICK_S / 5)
        self._commit_delivered(consumer)
        self._forget_positions()

    def _forget_positions(self) -> None:
        """Drops positions that may now stand for other records."""
        self._checkpoint = None
        self._committed = {}


class SilenceReader(TopicReader):
    """Follows one topic for a `SilenceDetector`. Every copy of the command reads all of it."""

    def __init__(self, context: Context, topic: str) -> None:
        super().__init__(context, [topic])
        self._detector = SilenceDetector(topic, context.settings.silent[topic])
        self._mutex = threading.Lock()
        self._is_following = False
        self._has_resumed = False
        self._save_at = -inf
        self._saving_error = ""

    def observe(self, now: float, *, has_leaders: bool) -> Observation:
        """Returns the silent keys. Any thread may call it."""
        with self._mutex:
            return self._detector.observe(now, is_readable=has_leaders and self._is_following)

    def _read(self) -> None:
        settings = self._context.settings
        (topic,) = self.topics
        options: dict[str, Any] = {
            "on_out_of_range": "earliest",
            "request_timeout": settings.timeout,
            "client_id": "zbroker-notify",
        }
        ends = self._context.admin.offsets(topic, isolation="committed")
        with Consumer(settings.servers, topic, start=self._history_starts(topic, ends), **options) as consumer:
            try:
                self._follow(consumer, topic, ends)
            finally:
                self._is_following = False

    def _history_starts(self, topic: str, ends: dict[int, int]) -> dict[tuple[str, int], Any]:
        since_ms = int(time.time() * 1000) - self._detector.limit_ms - HISTORY_MARGIN_MS
        recent = ends
        if since_ms > 0:  # a clock in 1970 would have the whole topic read
            recent = self._context.admin.offsets(topic, ("time", since_ms))
        firsts = self._context.admin.offsets(topic, "earliest")
        share = max(HISTORY_RECORDS // len(ends), 100)
        return {
            (topic, partition): max(firsts[partition], min(recent[partition], end - share))
            for partition, end in ends.items()
        }

    def _follow(self, consumer: Consumer, topic: str, ends: dict[int, int]) -> None:
        """Reads on. `ends` are the offsets at which the records from before the start end."""
        while not self._context.stopping.is_set():
            records = self._poll(consumer, ends.clear)
            was_full = self._detector.is_full
            with self._mutex:
                self._feed(records, ends)
            if self._detector.is_full and not was_full:
                self._context.warn(f"{topic} has more than {KEYS_MAX:,} keys, which is the most that --silent watches")
            if not self._is_following:
                positions = consumer.position()
                self._is_following = all(positions.get((topic, number), 0) >= end for number, end in ends.items())
            if self._is_following and self._detector.needs_saving and time.monotonic() >= self._save_at:
                self._save_silences()

    def _save_silences(self) -> None:
        """Saves the keys' silences for the next run. The first time, it continues the silences of the last run."""
        cluster_id = self._context.cluster_id
        if cluster_id is None:
            return
        detector = self._detector
        table = ledger_topic(cluster_id)
        self._save_at = time.monotonic() + SAVE_EVERY_S
        try:
            with closing(SavedSilences(self._context, table, f"silent.{detector.topic}.{detector.limit_ms}")) as row:
                saved = row.read()
                with self._mutex:
                    if not self._has_resumed:
                        detector.resume(saved)
                    silences = detector.silences()
                self._has_resumed = True
                if silences != saved:
                    row.write(silences)
        except ZBrokerError as error:
            if error.code != self._saving_error:
                self._context.warn(
                    f"topic {table} cannot be used, so restarts postpone reports of keys in {detector.topic}: {error}"
                )
            self._saving_error = error.code
        else:
            self._saving_error = ""

    def _feed(self, records: Sequence[Record], ends: dict[int, int]) -> None:
        now = time.time()
        for record in records:
            if record.value is None:
                self._detector.on_tombstone(record.key)
            elif record.offset < ends.get(record.partition, 0):
                self._detector.on_old_record(record.key, now - record.timestamp / 1000, record.timestamp)
            else:
                self._detector.on_record(record.key, record.timestamp)

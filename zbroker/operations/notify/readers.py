"""Reads topics for `zbroker notify`: has the base class of the reading threads, and the reader for `--silent`.

A reader must outlast any error of the cluster, since the command is needed most then. So it keeps trying, and offers
the last error that a retry will not solve as `refusal`, which is reported as a problem.

`--silent` reports the keys of a topic that have stopped writing, which `silence` decides. Its reader first reads the
topic's recent records to learn which keys exist, and then follows the new ones. Time counts as silence only while the
reader is really following the topic. Now and then it saves the keys' silences in a table in the cluster, so that a
restart does not begin to count from zero.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import cache, partial
from math import inf
from typing import Any

from zbroker.client.consumer.consumer import MAX_RECORDS, Consumer, RelayingConsumer
from zbroker.client.consumer.erasure_watch import ErasureWatch
from zbroker.client.consumer.loaded_batches import LoadedBatches
from zbroker.client.consumer.skipping import poll_skipping
from zbroker.client.lasting_warning import LastingWarning, RecurringWarning, grace_for
from zbroker.client.part_names import NOTIFY
from zbroker.client.records import Record, TopicPartition
from zbroker.errors import Diverged, MemberFenced, TopicChanged, ZBrokerError
from zbroker.operations.notify.context import TICK_S, Context
from zbroker.operations.notify.problems import Observation
from zbroker.operations.notify.shared_ledger import SavedSilences, ledger_topic
from zbroker.operations.notify.silence import KEYS_MAX, SAVE_EVERY_S, KeyOrder, SilenceDetector, device_of
from zbroker.protocol.erasures import rules_for
from zbroker.protocol.messages import Erasure

RETRY_S = 2.0
PAUSE_S = 5.0
"""A longer time between two polls shows that the process was frozen, and is nobody's silence."""
HISTORY_RECORDS = 100_000
"""The last records of a topic from which its keys are learned, however old they are."""
READ_AHEAD_BYTES = 256 << 10
"""Python would keep much of the memory in which the history has waited."""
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
        self._removals = RecurringWarning(inform=context.inform, warn=context.warn)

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
        stand_ins: list[Record] = []

        def on_unreadable(place: TopicPartition, offsets: range, error: ZBrokerError) -> None:
            self._context.warn(f"records that cannot be read are skipped: {place.topic}/{place.partition}: {error}")
            stand_ins.extend(self._in_place_of(*place, offsets))

        try:
            return poll_skipping(consumer, TICK_S, MAX_RECORDS, on_unreadable) or stand_ins
        except MemberFenced as error:
            self._removals.note(str(error), time.monotonic())
            on_moved()
        except (Diverged, TopicChanged) as error:
            self._context.warn(str(error))
            on_moved()
        return []

    def _in_place_of(self, _topic: str, _partition: int, _offsets: range, /) -> list[Record]:
        """Returns the records that stand for unreadable records."""
        return []


class SilenceReader(TopicReader):
    """Follows one topic for a `SilenceDetector`. Every copy of the command reads all of it."""

    def __init__(self, context: Context, topic: str) -> None:
        super().__init__(context, [topic])
        self._detector = SilenceDetector(topic, context.settings.silent[topic])
        self._mutex = threading.Lock()
        self._is_following = False
        self._polled_at = inf
        self._has_paused = False
        """Whether a pause has ended since the last observation."""
        self._has_resumed = False
        self._erasures = ErasureWatch()
        self._loaded = LoadedBatches()
        self._newest: dict[bytes, tuple[int, int]] = {}
        """The partition and the offset of each watched key's newest record."""
        self._save_at = -inf
        self._saving_warning = LastingWarning(inf, inform=context.inform, warn=context.warn)

    def observe(self, now: float, *, has_leaders: bool) -> Observation:
        """Returns the silent keys. Any thread may call it."""
        with self._mutex:
            has_paused = self._has_paused or now - self._polled_at > PAUSE_S
            self._has_paused = False
            return self._detector.observe(now, is_readable=has_leaders and self._is_following and not has_paused)

    def _read(self) -> None:
        settings = self._context.settings
        (topic,) = self.topics
        options: dict[str, Any] = {
            "buffer_bytes": READ_AHEAD_BYTES,
            "fetch_bytes": READ_AHEAD_BYTES,
            "on_out_of_range": "earliest",
            "request_timeout": settings.timeout,
            "client_id": NOTIFY,
        }
        ends = self._context.admin.offsets(topic, isolation="committed")
        starts = self._history_starts(topic, ends)
        with RelayingConsumer(settings.servers, topic, start=starts, **options) as consumer:
            self._loaded.follow(consumer)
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
        order: KeyOrder | None = KeyOrder()
        while not self._context.stopping.is_set():
            records = self._poll(consumer, ends.clear)
            was_full = self._detector.is_full
            with self._mutex:
                self._note_poll(time.monotonic())
                self._feed(records, ends, order)
                self._retire_erased(self._erasures.take_new(consumer))
            if self._detector.is_full and not was_full:
                self._context.warn(f"{topic} has more than {KEYS_MAX:,} keys, which is the most that --silent watches")
            if order:
                positions = consumer.position()
                if any(positions.get((topic, number), 0) < end for number, end in ends.items()):
                    continue
                order = None  # only new records follow
            # The table may be slow to answer, and the records that arrive meanwhile are not read.
            self._is_following = time.monotonic() < self._save_at or self._context.cluster_id is None
            if not self._is_following:
                self._save_silences()
        if self._has_resumed and order is None:
            self._save_silences()

    def _note_poll(self, now: float) -> None:
        if now - self._polled_at > PAUSE_S:
            self._has_paused = True
        self._polled_at = now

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
                earlier = {} if self._has_resumed else row.read_newest() | saved
                with self._mutex:
                    detector.resume(earlier)
                    silences = detector.silences()
                for text in earlier.keys() & silences.keys():  # an erasure also retires a key without recent records
                    self._newest.setdefault(text.encode(), (0, -1))
                self._has_resumed = True
                if silences != saved:
                    row.write(silences)
        except ZBrokerError as error:
            if not self._context.stopping.is_set():
                sentence = f"topic {table} cannot be used, so restarts postpone reports of keys in {detector.topic}"
                self._saving_warning.note(f"{sentence}: {error}", time.monotonic(), grace_s=grace_for(error))
        else:
            self._saving_warning.end(f"topic {table} can be used again", time.monotonic())

    def _retire_erased(self, erasures: Sequence[Erasure]) -> None:
        """Stops watching the keys whose records are all erased. A period is erased for a correction, so keys stay."""
        if of_keys := [erasure for erasure in erasures if erasure.since is None and erasure.until is None]:
            rules_of = cache(partial(rules_for, of_keys))
            for key, (partition, offset) in list(self._newest.items()):
                if rules_of(partition).erases(offset, -1, 0, key):
                    del self._newest[key]
                    self._detector.on_tombstone(key)

    def _feed(self, records: Sequence[Record], ends: dict[int, int], order: KeyOrder | None) -> None:
        now = time.time()
        for record in records:
            is_old = record.offset < ends.get(record.partition, 0)
            key = device_of(record.key, record.value)
            if order and not order.admit(key, record.partition, record.timestamp, is_old=is_old):
                continue
            if key and record.value is not None and (key in self._newest or len(self._newest) < KEYS_MAX):
                self._newest[key] = record.partition, record.offset
            age_ms = self._loaded.age_ms(record)
            if record.value is None:
                self._newest.pop(key or b"", None)
                self._detector.on_tombstone(key)
            elif is_old:
                self._detector.on_old_record(key, now - record.timestamp / 1000, record.timestamp)
            elif age_ms is not None:
                self._detector.on_loaded_record(key, age_ms / 1000, record.timestamp)
            else:
                self._detector.on_record(key, record.timestamp)

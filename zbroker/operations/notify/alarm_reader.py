"""Reads the topics of `zbroker notify --topic` for one URL, and commits only the records that were delivered.

Each record is an alarm that somebody must hear of, so after a crash it is rather sent twice than not at all. The
reader's thread hands the records to the URL's `Sender`, and counts them. A *checkpoint* here is such a count together
with the consumer's positions at that moment. It is committed once the sender has delivered that many records. Records
that were deleted or cannot be read are replaced by a notice, which is sent like a record.

A *copy* is one process of the command. If a URL keeps failing and the group has another copy, this reader leaves the
group for a while, so that the other copy can try.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Sequence
from math import inf

from zbroker.client.consumer.consumer import Consumer, RelayingConsumer
from zbroker.client.part_names import NOTIFY
from zbroker.client.records import Record, TopicPartition
from zbroker.errors import Diverged, Forbidden, InvalidRequest, MemberFenced, NotOwned, OffsetOutOfRange, ZBrokerError
from zbroker.operations.notify.alarm_groups import AlarmGroups
from zbroker.operations.notify.context import TICK_S, Context
from zbroker.operations.notify.messages import Notice, as_readable
from zbroker.operations.notify.pacing import STAND_ASIDE_S
from zbroker.operations.notify.readers import RETRY_S, TopicReader
from zbroker.operations.notify.sender import Sender
from zbroker.protocol.erasures import erasures_after, last_erasure_id
from zbroker.protocol.unreadable import describe_unreadable, find_gap, is_void


class AlarmReader(TopicReader):
    """Gives a group's records to its senders, and commits those that they have delivered.

    If deliveries keep failing, it leaves the group for a while, so that another copy gets its partitions.
    """

    def __init__(self, context: Context, groups: AlarmGroups, sender: Sender) -> None:
        super().__init__(context, context.settings.topics)
        self._groups = groups
        self._sender = sender
        self._senders: Sequence[Sender] = ()
        self._ask_group_at = -inf
        self._count = 0
        self._checkpoint: tuple[int, dict[TopicPartition, int]] | None = None
        """The positions to commit once so many records are delivered."""
        self._committed: dict[TopicPartition, int] = {}
        self._erasure_ids: dict[str, str] = {}
        """By topic id, the last erasure that the senders need not hear of any more."""

    def _read(self) -> None:
        stopping = self._context.stopping
        topics = self._groups.topics.check()
        self._groups.starts.save()
        group, self._senders = self._groups.group_of(self._sender)
        if not self._senders:
            stopping.wait()
            return
        if not topics:
            stopping.wait(RETRY_S)
            return
        try:
            self._consume(group, topics)
        except Forbidden:
            if self._groups.topics.check() == topics:
                raise
        if stopping.is_set() or self._groups.topics.allowed != topics:
            return
        self._context.warn(f"the records for {self._sender.destination.name} are left to another copy")
        for sender in self._senders:
            sender.drop_records()
        self._count = 0
        stopping.wait(STAND_ASIDE_S)

    def _consume(self, group: str, topics: tuple[str, ...]) -> None:
        """Reads until the command stops, the allowed topics change, or another copy should take over."""
        settings = self._context.settings
        self._forget_positions()
        consumer = RelayingConsumer(
            settings.servers,
            *topics,
            group=group,
            start="earliest",
            on_out_of_range="raise",
            auto_commit=False,
            request_timeout=settings.timeout,
            client_id=NOTIFY,
            on_assigned=lambda partitions: self._on_assigned(consumer, group, partitions),
            on_revoked=lambda _partitions: self._hand_over(consumer),
            on_lost=lambda _partitions: self._forget_positions(),
        )
        schema_of = consumer._handler.metadata.schema_of
        with consumer:
            while not self._context.stopping.is_set() and not self._should_leave(group):
                if self._groups.topics.check_if_due() != topics:
                    return
                try:
                    records = self._poll(consumer, self._forget_positions)
                except OffsetOutOfRange as error:
                    self._continue_at_log_start(consumer, error)
                else:
                    self._add([as_readable(record, schema_of(record.topic)) for record in records])
                self._follow_erasures(consumer)
                self._commit_delivered(consumer)

    def _add(self, records: Sequence[Record]) -> None:
        for sender in self._senders:
            sender.add_records(records)
        self._count += len(records)

    def _follow_erasures(self, consumer: Consumer) -> None:
        """Passes new erasures on. Those from before a topic's first poll have been applied by its leaders."""
        for topic in list(consumer._handler.metadata.topics.values()):
            last = last_erasure_id(topic.erasures)
            known = self._erasure_ids.get(topic.topic_id, last)
            self._erasure_ids[topic.topic_id] = last
            for sender in self._senders if known != last else ():
                sender.erase_records(topic.name, erasures_after(topic.erasures, known) or topic.erasures)

    def _on_assigned(self, consumer: Consumer, group: str, partitions: Iterable[TopicPartition]) -> None:
        for (topic, partition), text in self._groups.starts.seek(consumer, group, partitions).items():
            self._add([_notice(topic, partition, 0, text)])

    def _continue_at_log_start(self, consumer: Consumer, error: OffsetOutOfRange) -> None:
        topic, partition, offset, start = (error.details[name] for name in ("topic", "partition", "offset", "start"))
        place = f"{topic}/{partition}"
        if gap := find_gap(error, offset):
            text = f"{gap.describe(place)} before they were sent, and may be alarms"
        else:
            text = f"{place} now ends before offset {offset}, so its records are sent again"
        if not is_void(error):
            self._context.warn(text)
            self._add([_notice(topic, partition, offset, text)])
        with contextlib.suppress(InvalidRequest):  # the group may take the partition at any time
            consumer.seek(topic, partition, start)

    def _in_place_of(self, topic: str, partition: int, offsets: range) -> list[Record]:
        """Returns a record that names the offsets. They may be alarms, and recipients do not see the log."""
        text = f"{describe_unreadable(topic, partition, offsets)}, and may be alarms"
        return [_notice(topic, partition, offsets.start, text)]

    def _should_leave(self, group: str) -> bool:
        if time.monotonic() < self._ask_group_at or not all(sender.should_hand_over for sender in self._senders):
            return False
        self._ask_group_at = time.monotonic() + RETRY_S
        try:
            return len(self._context.admin.describe_group(group).members) > 1
        except ZBrokerError:
            return False

    def _commit_delivered(self, consumer: Consumer) -> None:
        delivered = min(sender.records_delivered for sender in self._senders)
        if self._checkpoint is None or delivered == self._count:
            self._checkpoint = (self._count, consumer.position())
        count, positions = self._checkpoint
        if delivered < count:
            return
        changed = {place: offset for place, offset in positions.items() if self._committed.get(place) != offset}
        try:
            if changed:
                consumer.commit(changed, RETRY_S)
                self._groups.on_committed()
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


def _notice(topic: str, partition: int, offset: int, text: str) -> Record:
    """Returns a text as a record, so that later offsets are committed only once the text is delivered."""
    return Notice(topic, partition, offset, int(time.time() * 1000), None, text.encode(), ())

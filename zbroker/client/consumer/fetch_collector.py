"""Hands fetched batches out to the application as records.

The client's thread puts batches, errors and bare positions into the `PrefetchBuffer`. This module runs in the
application's thread, and takes them out in the same order, so an error is raised only after the records before it. It
decodes and deserializes one batch at a time. The batch whose records are being returned is *in hand*.

For each entry, the `SubscriptionState` gives a verdict. It is "drop" if the partition was sought, paused or revoked
since the fetch. It is "wait" if a rebalance callback has to run first, or the group's session may have expired.
Otherwise it is "hand out". If Ctrl-C interrupts a call, the records that the call has taken are fetched again.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import NoReturn

import msgspec

from zbroker.client.consumer import fast_path
from zbroker.client.consumer.batch_decoder import decode_batch, with_way_past
from zbroker.client.consumer.fetch_merger import BatchSlice
from zbroker.client.consumer.offset_committer import OffsetAndEpoch
from zbroker.client.consumer.prefetch_buffer import CompletedFetch, PrefetchBuffer
from zbroker.client.consumer.subscription import BatchInHand, SubscriptionState
from zbroker.client.records import Record, TopicPartition
from zbroker.client.serializers import Deserializer, deserializer
from zbroker.errors import Diverged, OffsetOutOfRange, SerializationError, ZBrokerError, clone_error
from zbroker.protocol.batch import BatchHeader
from zbroker.protocol.chunks import Batch
from zbroker.protocol.messages import TopicSchema
from zbroker.shared.schemas.encodings import check_encoding, contradicts
from zbroker.shared.schemas.foreign_values import with_advice

MAX_UNPACKED_BYTES = 8 << 20
"""Bytes, decompressed, after which a call unpacks no further batch: records may take a thousand times what their topic
takes on the disk."""


class FetchCollector:
    """Hands out what waits in the buffer.

    Args:
        make_room: called when the buffer has room again and something waits for that.
        clock: seconds as the session's end is counted in them.
        values, keys: deserializers.
        schema_of: returns a topic's schema, whose encoding `values` must not contradict.
    """

    def __init__(
        self,
        subscription: SubscriptionState,
        buffer: PrefetchBuffer,
        make_room: Callable[[], None],
        clock: Callable[[], float],
        values: Deserializer = None,
        keys: Deserializer = None,
        schema_of: Callable[[str], TopicSchema | None] = lambda _: None,
    ) -> None:
        self.skippable: ZBrokerError | None = None
        """The last error that named offsets which cannot be read."""
        self.raised: set[TopicPartition] = set()
        """Partitions whose error was raised; the next call has them fetched again."""
        self.last_error: CompletedFetch | None = None
        """The error that the present call has taken out of the buffer."""
        self.on_batch: Callable[[TopicPartition, BatchHeader], None] | None = None
        """Gets the header of each batch with attributes before its records are handed out, and maybe more than once."""
        self._subscription = subscription
        self._buffer = buffer
        self._make_room = make_room
        self._clock = clock
        self._schema_of = schema_of
        self._encoding = values
        self._value_of = deserializer(values)
        self._key_of = deserializer(keys)
        self._unpacked_bytes = 0
        """Bytes, decompressed, of the batches that the present call has taken in hand."""

    # Calls ---

    def collect_in_hand(self, max_records: int) -> list[Record] | None:
        """Returns `max_records` records of the batch in hand, or None if it has too few or the call has more to do.

        This is the fast path of a consumer without a group that polls for one record at a time.
        """
        subscription = self._subscription
        batch = subscription.batch
        if batch is None or subscription.grouped or self.raised:
            return None
        left = batch.records_left
        if not 0 < max_records <= left:
            return None
        try:
            return list(islice(batch.cursor, max_records))
        except BaseException:  # Ctrl-C, behind the call
            batch.cursor.__setstate__(len(batch.records) - left)  # type: ignore[attr-defined]
            raise

    def collect(self, max_records: int) -> list[Record]:
        """Up to `max_records` of what is there, without waiting; at most `MAX_UNPACKED_BYTES` and a batch.

        Raises an error that is at the front of the buffer.
        """
        subscription, ready = self._subscription, self._buffer.ready
        if subscription.batch is None and not ready:
            return []
        if subscription.batch is None and len(ready) == 1 and not (self._value_of or self._key_of or ready[0].period):
            whole = fast_path.collect_only_batch(ready[0], subscription, max_records, self._clock)
            if whole is not None:
                self._remove_first()
                return whole
        found: list[Record] = []
        self._unpacked_bytes = 0
        batch = subscription.rest_in_hand(self._clock())
        if batch is not None:
            found += islice(batch.cursor, max_records)
        try:
            while len(found) < max_records and self._unpacked_bytes < MAX_UNPACKED_BYTES:
                if (batch := self._take_batch(errors=not found)) is None:
                    break
                found += islice(batch.cursor, max_records - len(found))
        except ZBrokerError:
            if not found:
                raise
            # The next call raises it again: its cause is still at the front of the buffer.
        return found

    def next_batch(self) -> BatchInHand | None:
        """The batch that an iteration goes on with; None while there is none."""
        subscription = self._subscription
        rest = subscription.rest_in_hand(self._clock(), iterate=True)
        batch = rest or self._take_batch(errors=True, iterate=True)
        if self._clock() >= subscription.session_deadline:  # just now, and taking the batch has cleared the flag
            subscription.interrupted = True
        return batch

    # The front of the buffer ---

    def _take_batch(self, *, errors: bool, iterate: bool = False) -> BatchInHand | None:
        """Takes the next batch in hand; None when nothing is ready. Raises an error at the front of the buffer.

        Args:
            errors: whether an error may be raised; otherwise it stays at the front.
        """
        subscription, ready = self._subscription, self._buffer.ready
        if not subscription.finish_batch():
            return None  # the rest of a batch is held back, and so is everything behind it
        while ready:
            fetch = ready[0]
            verdict = subscription.check(fetch.tp, fetch.fetched_for, self._clock())
            if verdict == "wait":
                return None
            partition = subscription.get(fetch.tp)
            if fetch.error is not None and verdict == "hand out":
                if not errors:
                    return None
                self._raise_error(fetch, fetch.error)
            if verdict == "drop" or partition is None:  # or it went just now
                self._remove_first()
                continue
            part = fetch.batch
            records = [] if part is None else self._decode(fetch, part)
            if records is None:
                self._buffer.split_first()
                continue
            if part is None or not records:
                self._take_position(fetch)
                self._remove_first()
                continue
            end = OffsetAndEpoch(fetch.position, part.header.leader_epoch)
            batch = BatchInHand(fetch.tp, partition, records, end, fetch.fetched_for, part.run is not None)
            if subscription.take_in_hand(batch, self._clock(), iterate=iterate) is not None:
                self._unpacked_bytes += part.header.uncompressed_size
                self._remove_first()
                return batch
        return None

    def _raise_error(self, fetch: CompletedFetch, error: ZBrokerError) -> NoReturn:
        if isinstance(error, Diverged):
            self._subscription.go_back(fetch.tp, OffsetAndEpoch(fetch.position, fetch.epoch))
        else:
            self._subscription.set_position(fetch.tp, fetch.position, exists=not isinstance(error, OffsetOutOfRange))
        self.skippable = None if isinstance(error, Diverged) else error  # its offsets can be read
        self.raised.add(fetch.tp)
        self.last_error = fetch
        self._remove_first()
        raise with_way_past(clone_error(error), fetch.tp)

    def put_back_error(self) -> None:
        """The call was interrupted before the application had its error: the next one raises it."""
        ready = self._buffer.ready
        if self.last_error is not None and not (ready and ready[0] is self.last_error):
            ready.appendleft(self.last_error)

    def _remove_first(self) -> None:
        """Takes the first entry out of the buffer; the client's thread fetches on once there is room."""
        buffer = self._buffer
        buffer.ready.popleft()
        if buffer.wants_room and buffer.has_room():
            buffer.wants_room = False
            self._make_room()

    # Positions without records ---

    def take_positions(self) -> None:
        """Takes positions without records off the front of the buffer, such as where partitions begin."""
        subscription, ready = self._subscription, self._buffer.ready
        if subscription.batch is None:
            while ready and ready[0].batch is None and ready[0].error is None:
                fetch = ready[0]
                verdict = subscription.check(fetch.tp, fetch.fetched_for, self._clock())
                if verdict == "wait":
                    return
                if verdict == "hand out":
                    self._take_position(fetch)
                ready.popleft()

    def _take_position(self, fetch: CompletedFetch) -> None:
        """A position without a record; one that the log may not have is not to be committed."""
        if fetch.unconfirmed:
            self._subscription.set_position(fetch.tp, fetch.position, exists=False)
        else:
            epoch = fetch.epoch if fetch.batch is None else fetch.batch.header.leader_epoch
            self._subscription.advance(fetch.tp, OffsetAndEpoch(fetch.position, epoch))

    def positions(self) -> dict[TopicPartition, int]:
        """The next offset of each partition, where it is known or a batch waits."""
        self.take_positions()
        found = {tp: position.offset for tp, position in self._subscription.positions().items()}
        for fetch in self._buffer.ready.copy():
            if fetch.tp not in found and self._subscription.is_current(fetch.tp, fetch.fetched_for):
                found[fetch.tp] = fetch.position if fetch.batch is None else fetch.batch.first_offset
        return found

    # Decoding ---

    def _decode(self, fetch: CompletedFetch, batch: BatchSlice) -> list[Record] | None:
        """Returns a batch's records, up to the first that cannot be deserialized. The rest stays in the buffer.

        Returns None for a run that has to be split.

        Raises:
            InvalidRecord, SerializationError, …: details give the offsets `first` to `next` to step over.
        """
        first = batch.first_offset
        if self.on_batch is not None and batch.header.attributes:
            self.on_batch(fetch.tp, batch.header)
        period = fetch.period
        if period and batch.run is None and not period.needs(Batch(batch.data, batch.byte_offset, batch.header)):
            return []
        try:
            records = decode_batch(fetch, batch)
            if records is None:
                return None
            if period is not None:
                records = period.select(records)
            if self._value_of is None and self._key_of is None:
                return records
            found = self._deserialize(records)
        except ZBrokerError as error:
            if isinstance(error, SerializationError):
                first = error.details["first"]
            self._subscription.set_position(fetch.tp, first)
            self.skippable = error
            raise
        if len(found) < len(records):
            first = records[len(found)].offset
            rest = msgspec.structs.replace(batch, first_offset=first)
            behind = msgspec.structs.replace(fetch, batch=rest)
            # Ctrl-C comes between calls: there is none before both halves are where they belong.
            fetch.position = first
            self._buffer.ready.insert(1, behind)
        return found

    def _deserialize(self, records: list[Record]) -> list[Record]:
        """Deserializes records in place. Returns those before the first record that a deserializer refuses."""
        value_of, key_of = self._value_of, self._key_of
        set_field = msgspec.structs.force_setattr  # nobody has seen these records yet, and copies would cost more
        found: list[Record] = []
        schema = self._schema_of(records[0].topic) if records else None
        may_misread = contradicts(self._encoding, schema)
        for record in records:
            try:
                if may_misread:
                    check_encoding(record.value, self._encoding, schema, "deserializer")
                value = record.value
                if value_of is not None and value is not None:
                    value = value_of(value)
                if key_of is not None and record.key is not None:
                    set_field(record, "key", key_of(record.key))
            except Exception as problem:
                if found:
                    break  # they are handed out first
                topic, partition, offset = record.topic, record.partition, record.offset
                cause = f"{type(problem).__name__}: {problem}"
                if isinstance(self._encoding, str):  # else the application's own function knows the format
                    cause = with_advice(cause, [record.value], schema)
                raise SerializationError(
                    f"the record at offset {offset} of {topic}/{partition} cannot be deserialized: {cause}",
                    topic=topic, partition=partition, first=offset, next=offset + 1,
                ) from problem  # fmt: skip
            set_field(record, "value", value)
            found.append(record)
        return found

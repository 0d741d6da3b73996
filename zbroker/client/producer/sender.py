"""Sends the batches of one partition to its leader, and retries them. With `acks="all"`, each is stored once, in order.

As with Kafka's idempotent producer, a batch has the producer's id, an epoch and a *sequence*, which counts records. The
leader accepts only the next sequence, and recognises a repeated batch as a duplicate. A batch gets its sequence when it
is first sent, and a retry has the same bytes. At most `MAX_IN_FLIGHT` batches are unacknowledged, and on a slow link
`send_window` allows fewer. A *misfit* is a record that the topic's schema refuses.

=============== ============================================================ ===========================================
answer          meaning                                                      effect
=============== ============================================================ ===========================================
produce reply   the batch is in the log (`duplicate`: it was there before)   finished
an error to     the batch may be in the log                                  once no request is in flight, and after a
retry, or none                                                               pause, the first unacknowledged batch is
                                                                             sent again; the rest once it is taken
none, and a     the batch may be in the log                                  all unacknowledged batches are sent to the
new leader                                                                   new leader at once, in order
out of order    a batch before it is missing; expected if that one is still  as for an error to retry
                to be sent again
out of order    all batches before it were acknowledged: the log lost some   *epoch bump*
unknown         the log has forgotten this producer, so that no              *epoch bump*
producer        unacknowledged batch is in it
too large       the batch is not in the log                                  divided, with the same sequences
misfits of      the batch is not in the log, nor are those after it          the misfits fail; the other records of all
the schema                                                                   these batches are sent as new batches
another error   the batch is not in the log, and never will be               failed; *gap*
none in time    the batch may be in the log if it was sent                   failed; *gap* if it was sent. Or it is
                                                                             kept, and nothing changes (`expiry`)
=============== ============================================================ ===========================================

*Epoch bump*: the partition's producer epoch grows by one and sequences begin at 0. The unacknowledged batches, which
are certainly not in the log, are sent again.

*Gap*: the sequence of a failed batch is missing, so the log refuses those after it. Nothing new is sent until it is
known of each unacknowledged batch whether it is in the log. To find out, the batch is sent again, unchanged. Either the
log takes it, or refuses it as out of order, `OUT_OF_ORDER_CONFIRMATIONS` times in a row with pauses. By then a copy
that was still queued at a stalled node would have been taken, too. After that comes an epoch bump. So a batch that may
be in the log is never sent with another epoch, which would duplicate it.

*Misfits*: the refused batch stays unacknowledged until it is the first, and all requests are answered. If every attempt
had its answer, the new batches take the same sequences. Otherwise a copy may still be on its way, and could pass for a
later batch, so there is an epoch bump. Until the log has a batch of the new epoch, it would take that copy if the
schema were loosened. So the new batches name the sequence that they replace, and the leader refuses them if the log has
that sequence. Their records then fail with an unknown outcome, and are not stored twice.

A transactional producer has no epoch bumps, and does not continue after a gap or a misfit: only its coordinator changes
the epoch, and a failed batch aborts the transaction. A *gapless* producer (`GaplessProducer`) fails a partition for
good when its log may have lost acknowledged batches, and at a misfit. Its successor deals with the copies that may
still be on their way: see `late_attempts`.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from math import inf
from typing import Literal

import msgspec

from zbroker.base.units import Address
from zbroker.client.network.backoff import RetryBackoff, is_leadership_change
from zbroker.client.network.metadata import LeaderAndEpoch, MetadataCache
from zbroker.client.network.network_client import Body, InFlightRequest, NetworkClient, ReplyOrError
from zbroker.client.network.routed_request import with_unknown_outcome
from zbroker.client.producer.accumulator import Accumulator
from zbroker.client.producer.batch_appender import PreparedRecords
from zbroker.client.producer.delivery import ProducerBatch
from zbroker.client.producer.expiry import next_expiry, take_expired
from zbroker.client.producer.late_attempts import LateAttempts
from zbroker.client.producer.lost_records import (
    DISK_WENT_BACK,
    LEADER_FAILED,
    warn_if_not_restored,
    warn_of_loss,
    warn_of_repetition,
)
from zbroker.client.producer.misfits import misfit_errors
from zbroker.client.producer.producer_identity import ProducerIdentity
from zbroker.client.producer.send_window import SMALL_BATCH_MAX, SendWindow
from zbroker.client.producer.stalled_partitions import StalledPartitions
from zbroker.client.producer.transaction_manager import TransactionManager
from zbroker.client.records import TopicPartition
from zbroker.errors import (
    Conflict,
    DeliveryTimeout,
    MessageTooLarge,
    NotLeader,
    OutOfOrderSequence,
    ProducerFenced,
    UnknownProducer,
    ZBrokerError,
    is_schema_refusal,
    no_partition,
)
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch, set_producer
from zbroker.protocol.column_encoder import TimestampRuns

MAX_IN_FLIGHT = 5
"""Most batches in flight per partition, counted from the oldest unacknowledged one. The broker remembers so many of a
producer's batches, so it recognises any retry as a duplicate."""
OUT_OF_ORDER_CONFIRMATIONS = 3
"""Refusals in a row, as out of order, after which a batch behind a gap is certainly not in the log."""
CONFIRMATION_PAUSE = 0.1
"""Seconds between two attempts that confirm that a batch is out of order."""
SLOWED_MIN, SLOWED_MAX = 0.25, 8.0
"""Limits for extending deadlines while a node slows the producer to its user's rate.

Deadlines are extended at most every `SLOWED_MIN` seconds, by the time since the last extension. If that time is above
`SLOWED_MAX`, the producer was not slowed all along, and only `SLOWED_MIN` is added.
"""
PRODUCER_EXPIRY = 7 * 86_400.0
"""Seconds for which a partition that runs remembers an idle producer (`LogSettings.producer_expiry`)."""
REPLY_MARGIN = 2.0
"""Seconds that a reply may take in addition to the time that the node was given."""


class SenderSettings(msgspec.Struct, frozen=True):
    """The producer's options that matter once a batch is sealed."""

    acks: Literal["all", "leader", "none"]
    codec: int
    request_timeout: float
    """Seconds that a node has to answer."""
    transactional_id: str = ""
    transaction_timeout: float = 60.0
    gapless: bool = False
    warns_of_restores: bool = True
    """Whether to log that a restored topic lacks acknowledged records."""

    @property
    def idempotent(self) -> bool:
        """Whether batches carry a producer id."""
        return self.acks == "all"


class SenderContext:
    """What the partition queues of one producer share."""

    def __init__(
        self,
        settings: SenderSettings,
        accumulator: Accumulator,
        network: NetworkClient,
        metadata: MetadataCache,
        random: Callable[[], float],
        late_attempts: LateAttempts,
    ) -> None:
        self.settings = settings
        self.accumulator = accumulator
        self.network = network
        self.metadata = metadata
        self.random = random
        self.late_attempts = late_attempts
        self.transactions: TransactionManager | None = None
        if settings.transactional_id:
            self.transactions = TransactionManager(
                settings.transactional_id, settings.transaction_timeout, settings.request_timeout + REPLY_MARGIN,
                accumulator.expedite_all, network, metadata, random,
            )  # fmt: skip
        self.identity = self.transactions or ProducerIdentity(network, metadata, random)
        self.stalled = StalledPartitions(metadata)
        self.windows: defaultdict[Address, SendWindow] = defaultdict(SendWindow)
        self.finished: list[ProducerBatch] = []
        """Batches that have their outcome since the last `ProducerLoop.after_step`, in order."""
        self._slowed_at = -inf

    def on_slowed(self, now: float) -> None:
        """A node holds batches back for the user's rate. The buffer takes longer to drain, and that is no fault."""
        if (passed := now - self._slowed_at) >= SLOWED_MIN:
            self._slowed_at = now
            self.accumulator.extend_deadlines(passed if passed <= SLOWED_MAX else SLOWED_MIN)

    @property
    def has_rate(self) -> bool:
        """Whether the nodes limit the user's rate."""
        return any(hello.rate for hello in self.network.connected.values())

    def acks(self) -> messages.Acks:
        """What to ask for. Only waiting for answers slows a producer to its user's rate."""
        acks = self.settings.acks
        return "leader" if acks == "none" and self.has_rate else acks

    def fail(self, batch: ProducerBatch, error: ZBrokerError) -> None:
        """Ends a batch whose records are not delivered."""
        batch.fail(error)
        self.finished.append(batch)
        if self.transactions is not None and (transaction := self.transactions.current) is not None:
            batch.mark_reported(range(batch.count))  # by the end of the transaction
            transaction.abort(error)

    def timeout_error(self, batch: ProducerBatch, last: ZBrokerError | None = None) -> DeliveryTimeout:
        """The error of a batch whose time is up; `last`: the last error of its partition."""
        if last is not None:
            reason = f"the last answer was: {last}"
        elif not self.metadata.update_count:
            reason = f"no server answered ({self.metadata.describe_failures()}){self.metadata.key_file_advice()}"
        else:
            reason = "the partition's leader did not answer"
        if batch.maybe_appended:
            outcome = "it may be in the log all the same"
        else:
            outcome = "it is not in the log" if batch.attempts else "it was never sent"
        error = DeliveryTimeout(
            f"the record was not acknowledged within delivery_timeout, and {outcome}; {reason}",
            outcome_unknown=batch.maybe_appended,
        )
        error.__cause__ = last
        return error


class Sender:
    """The batches of one partition, in the order in which they go into the log."""

    def __init__(self, tp: TopicPartition, topic_id: str, context: SenderContext) -> None:
        self.tp = tp
        self.topic_id = topic_id
        self.unsent: deque[ProducerBatch] = deque()
        """Sealed batches that were never sent, or are certainly not in the log. They have no sequence."""
        self.unacked: deque[ProducerBatch] = deque()
        """Batches that were sent and have no outcome yet, by sequence."""
        self.epoch = 0
        self.last_acknowledged: messages.ProduceReply | None = None
        self._context = context
        self._requests: dict[ProducerBatch, InFlightRequest] = {}
        """The requests in flight, by their unacknowledged batch."""
        self._schema_refusals: dict[ProducerBatch, ZBrokerError] = {}
        """For the unacknowledged batches whose last attempt was refused for misfits."""
        self._replaced: tuple[int, int] | None = None
        """The epoch and sequence of a refused batch of which a copy may still be appended."""
        self._replaced_until = -inf
        """When the newest batch was opened of which such a copy may exist."""
        self._next_sequence = 0
        self._next_send_order = 0
        self._last_count = 0
        """The records in the batch that was sent last."""
        self._acknowledged_end = 0
        """The offset behind the batch of `last_acknowledged`."""
        self._sequence_gap = False
        self._out_of_order_count = 0
        self._leader: LeaderAndEpoch | None = None
        """The leader that got the requests in flight."""
        self._probing = False
        """Whether the last answer was an error to retry. One batch at a time is sent until the leader takes one."""
        self._retry_at = 0.0
        self._retries = RetryBackoff(context.random)
        self._announced_version = -1
        """The metadata version that the leader had announced when it last refused."""
        self._last_error: ZBrokerError | None = None
        self._loss: ZBrokerError | None = None
        """Why a gapless producer sends nothing more."""
        if context.settings.gapless:
            self._take_over_late_attempts()

    @property
    def is_empty(self) -> bool:
        """Whether every batch is finished."""
        return not self.unsent and not self.unacked

    @property
    def takes_more(self) -> bool:
        """Whether a batch that is added now could be sent soon."""
        return len(self.unacked) + len(self.unsent) < MAX_IN_FLIGHT

    def add(self, batch: ProducerBatch) -> None:
        """Adds a sealed batch."""
        self.unsent.append(batch)
        if len(self.unsent) > MAX_IN_FLIGHT and batch.encoded is None:
            self._encode(batch)

    def step(self, now: float) -> float | None:
        """Sends what the partition can take; returns when to call again, None if no batch is left."""
        metadata, settings = self._context.metadata, self._context.settings
        self._expire_batches(now)
        view = metadata.topics.get(self.tp.topic)
        if settings.gapless and view is not None and view.topic_id != self.topic_id:
            self._loss = OutOfOrderSequence(f"topic {self.tp.topic!r} was restored or created again")
        if self._loss is not None:
            self.fail_all(self._loss)
        if view is not None and view.topic_id != self.topic_id and self.tp.partition >= len(view.leaders):
            self.fail_all(no_partition(view.name, len(view.leaders), self.tp.partition))
        if self.is_empty:
            self._context.stalled.remove(self.tp)
            return None
        deadline = min(next_expiry(self.unsent or self.unacked, now), next_expiry(self.unacked or self.unsent, now))
        if view is not None and view.topic_id != self.topic_id:
            # The topic was created again. What was sent to the old one is gone, and the new one has no sequences yet.
            self._restart_sequences()
            if self.last_acknowledged is not None and settings.warns_of_restores:
                offset = self.last_acknowledged.base_offset
                warn_if_not_restored(metadata.last_reply, self.tp, offset, old_id=self.topic_id, new_id=view.topic_id)
            self.last_acknowledged = None
            self.topic_id = view.topic_id
            self._retry_at = 0.0
        leader = metadata.leader(*self.tp)
        if leader is None or leader.address is None:
            metadata.refresh_urgently(now)
            self._note_stalled("it has no leader", now, is_answer=False)
            return deadline
        if leader is not self._leader:
            self._on_leader(leader)
        if now < self._retry_at and not self._has_learned(leader):
            if self._last_error is not None and is_leadership_change(self._last_error):
                metadata.refresh_urgently(now)
            return min(deadline, self._retry_at)
        if not settings.idempotent or self._context.identity.known:
            self.send_ready(leader.address, now)
        return deadline

    def fail_all(self, error: ZBrokerError) -> None:
        """Fails every batch, because the topic or the partition does not exist any more."""
        for batch in self.drop_all():
            self._context.fail(batch, with_unknown_outcome(error) if batch.maybe_appended else error)

    def drop_all(self) -> list[ProducerBatch]:
        """Gives up every batch, and returns them."""
        self.cancel_requests()
        self._context.stalled.remove(self.tp)
        dropped = [*self.unacked, *self.unsent]
        self.unacked.clear()
        self.unsent.clear()
        self._schema_refusals.clear()
        self._sequence_gap = self._context.settings.idempotent
        return dropped

    def cancel_requests(self) -> None:
        """Ignores the requests in flight. Their batches may be in the log."""
        for batch, request in self._requests.items():
            self._context.network.cancel(request)
            batch.maybe_appended = True
        self._requests.clear()

    # Sending ---

    def send_ready(self, address: Address, now: float) -> None:
        """Sends unacknowledged batches again if they need it; else new ones."""
        if self._schema_refusals and not self._requests and self.unacked[0] in self._schema_refusals:
            self._fail_misfits()
        if len(self._requests) < len(self.unacked):
            if not self._requests:
                last = self.unacked[0].send_order + (1 if self._probing else MAX_IN_FLIGHT)
                for batch in [batch for batch in self.unacked if batch.send_order < last]:
                    self._send(batch, address, now)
            return
        if (self._sequence_gap or self._probing) and self.unacked:
            return
        if self._sequence_gap:
            self._bump_epoch()
        window = self._window()
        while (
            self.unsent
            and (not self.unacked or self._next_send_order - self.unacked[0].send_order < window)
            and self._context.network.free_slots(address) > 0
            and (not self.unacked or self._has_room_for(self.unsent[0], address, now))
        ):
            batch = self.unsent.popleft()
            self._number(batch)
            self.unacked.append(batch)
            self._send(batch, address, now)

    def _has_room_for(self, batch: ProducerBatch, address: Address, now: float) -> bool:
        """Returns whether the link to the leader takes a further batch."""
        if batch.size <= SMALL_BATCH_MAX or self._context.acks() == "none":
            return True
        return self._context.network.in_flight_bytes.get(address, 0) < self._context.windows[address].size(now)

    def _window(self) -> int:
        """Returns how many batches may be in flight. Without sequences, later ones would overtake a refused batch."""
        if self._context.acks() == "leader":
            view = self._context.metadata.topics.get(self.tp.topic)
            if self._context.has_rate or (view is not None and view.refuses_misfits):
                return 1
        return MAX_IN_FLIGHT

    def _number(self, batch: ProducerBatch) -> None:
        """Gives a new batch its sequence."""
        batch.send_order = self._next_send_order
        self._next_send_order += 1
        self._last_count = batch.count
        identity = self._context.identity
        if self._context.settings.idempotent:
            self.epoch = max(self.epoch, identity.producer_epoch)
            batch.sequence, batch.epoch = self._next_sequence, self.epoch
            self._next_sequence += batch.count
        if batch.encoded is None:
            self._encode(batch)
        elif batch.sequence >= 0:
            set_producer(batch.encoded, identity.producer_id, batch.epoch, batch.sequence)

    def _encode(self, batch: ProducerBatch) -> None:
        context = self._context
        # A batch that gets its sequence later gets its CRC then.
        with_crc = batch.sequence >= 0 or not context.settings.idempotent
        size = batch.encode(context.settings.codec, context.identity.producer_id, with_crc=with_crc)
        context.accumulator.set_reserved_bytes(batch, size)

    def _send(self, batch: ProducerBatch, address: Address, now: float) -> None:
        batch.attempts += 1
        if self._schema_refusals:
            self._schema_refusals.pop(batch, None)
        settings = self._context.settings

        def answered(request: InFlightRequest, outcome: ReplyOrError, _body: Body, at: float) -> None:
            if self._requests.get(batch) is request:
                del self._requests[batch]
                if isinstance(outcome, messages.ProduceReply):
                    self._context.windows[address].on_acknowledged(request.size, at)
                self._on_reply(batch, outcome, at)

        message = self._new_request()
        self._requests[batch] = self._context.network.send(
            address, message, answered, now=now, timeout=settings.request_timeout + REPLY_MARGIN,
            body=batch.encoded, oneway=message.acks == "none",
        )  # fmt: skip

    def _new_request(self) -> messages.Produce:
        settings = self._context.settings
        return messages.Produce(
            topic=self.tp.topic, topic_id=self.topic_id, partition=self.tp.partition, acks=self._context.acks(),
            timeout=int(settings.request_timeout * 1000), transaction=settings.transactional_id,
            adds=settings.transactional_id != "", replaces=self._replaced,
        )  # fmt: skip

    # For `direct_sender`: these two change nothing here ---

    def ready_leader(self) -> Address | None:
        """Where `step` would send a new batch at once. None unless all is well, and records come one by one."""
        context, leader, unacked = self._context, self._leader, self.unacked
        view = context.metadata.topics.get(self.tp.topic)
        if (
            self._last_count != 1 or self.unsent or self._last_error is not None or self._sequence_gap
            or len(self._requests) < len(unacked)
            or (unacked and self._next_send_order - unacked[0].send_order >= MAX_IN_FLIGHT)
            or view is None or view.topic_id != self.topic_id
            or leader is None or context.metadata.leader(*self.tp) is not leader
            or leader.address is None or leader.address not in context.network.connected
            or context.network.free_slots(leader.address) <= 0
        ):  # fmt: skip
            return None
        return leader.address

    def predict_request(self, batch: ProducerBatch, record: PreparedRecords) -> tuple[bytes, bytearray]:
        """Seals an empty batch with one record. Returns the head and the body that it would be sent with next."""
        context = self._context
        timestamp = batch.clock_ms if record.timestamp is None else record.timestamp
        batch.sealed, batch.count, batch.timestamp_runs = True, 1, TimestampRuns((0,), (timestamp,))
        batch.encoded = body = encode_batch(
            [(0, record.keys[0] if record.keys else None, record.values[0], record.headers)],
            base_timestamp=timestamp, max_timestamp=timestamp, codec=context.settings.codec, size_hint=record.size,
            producer_id=context.identity.producer_id, producer_epoch=self.epoch, base_sequence=self._next_sequence,
            attributes=context.accumulator.attributes_of((timestamp,)) if context.accumulator.is_loading else 0,
        )  # fmt: skip
        return context.network.next_head(self._new_request(), body), body

    # Answers ---

    def _on_reply(self, batch: ProducerBatch, outcome: ReplyOrError, now: float) -> None:
        if batch.maybe_appended and now - batch.opened_at > PRODUCER_EXPIRY:
            self._warn_if_forgotten(batch, outcome)
        if isinstance(outcome, ZBrokerError):
            if "rate" in outcome.details:
                self._context.on_slowed(now)
            self._on_error(batch, outcome, now)
        else:
            if isinstance(outcome, messages.ProduceReply) and outcome.slowed:
                self._context.on_slowed(now)
            self._on_appended(batch, outcome, now)

    def _warn_if_forgotten(self, batch: ProducerBatch, outcome: ReplyOrError) -> None:
        """Warns if the partition may have forgotten an earlier attempt. It takes sequence 0 from any producer."""
        is_taken_as_first = isinstance(outcome, messages.ProduceReply) and batch.sequence == 0 and not outcome.duplicate
        if is_taken_as_first or isinstance(outcome, UnknownProducer):
            warn_of_repetition(self.tp)

    def _on_appended(self, batch: ProducerBatch, reply: messages.Reply, now: float) -> None:
        """A batch is in the log, or has left the socket if `acks` is none."""
        self.unacked.remove(batch)
        if self._replaced is not None:
            self._replaced = None
            self._context.late_attempts.forget_all(self.tp)
        if self._last_error is not None:
            self._last_error = None
            self._probing = False
            self._retries.reset()
        stalled = self._context.stalled
        if stalled.reasons or stalled.warned_of:
            stalled.on_accepted(self.tp, now)
        self._out_of_order_count = 0
        if isinstance(reply, messages.ProduceReply):
            if reply.base_offset < self._acknowledged_end:
                self._warn_if_offsets_went_back(reply)
            self.last_acknowledged = reply
            self._acknowledged_end = reply.base_offset + batch.count
            if self._context.transactions is not None:
                self._context.transactions.last_batches.add(self.tp, batch, reply, self._new_request)
            batch.base_offset = reply.base_offset
            batch.durability = reply.durability
            view = self._context.metadata.topics.get(self.tp.topic)
            if view is not None and view.append_time:
                batch.append_time = reply.append_time
        self._context.finished.append(batch)

    def _on_error(self, batch: ProducerBatch, error: ZBrokerError, now: float) -> None:
        batch.maybe_appended = batch.maybe_appended or error.outcome_unknown
        self._last_error = error
        if isinstance(error, OutOfOrderSequence | UnknownProducer):
            if batch is self.unacked[0]:
                self._on_out_of_order(batch, error, now)
        elif isinstance(error, MessageTooLarge) and batch.count > 1:
            self._split(batch)
        elif is_schema_refusal(error) and self._context.transactions is None:
            self._schema_refusals[batch] = error
        elif isinstance(error, Conflict) and self._context.settings.gapless:
            self._stop_at_late_attempt(error)
        elif isinstance(error, Conflict):
            self._fail_replaced(error)
        elif error.retriable:
            self._retry(error, now)
        else:
            self._give_up(batch, error)

    def _on_out_of_order(self, first: ProducerBatch, error: ZBrokerError, now: float) -> None:
        """The log lacks what came before the first unacknowledged batch, or has forgotten the producer."""
        self._warn_if_lost(error.details.get("epochs", []))
        if self._context.transactions is not None:
            self._give_up(first, error)
        elif self._context.settings.gapless and first.sequence > 0:
            self._loss = OutOfOrderSequence(str(error))
            self.fail_all(self._loss)
        elif self._sequence_gap:
            self._out_of_order_count += 1
            self._retry_at = now + CONFIRMATION_PAUSE
            if self._out_of_order_count >= OUT_OF_ORDER_CONFIRMATIONS:
                self._bump_epoch()
        else:
            self._retry_at = now + self._retries.after(error)
            if first.sequence > 0:
                self._bump_epoch()

    def _warn_if_lost(self, epoch_starts: list[tuple[int, int]]) -> None:
        """Warns if the offset of the last acknowledged batch belongs to another leader epoch by now."""
        last = self.last_acknowledged
        if last is None:
            return
        epochs = [epoch for epoch, start in epoch_starts if start <= last.base_offset]
        if epochs and epochs[-1] != last.leader_epoch:
            self._warn_of_loss(last, DISK_WENT_BACK)

    def _warn_if_offsets_went_back(self, reply: messages.ProduceReply) -> None:
        """Warns if a new leader has used an acknowledged offset again. Without sequences, nothing else shows a loss."""
        last = self.last_acknowledged
        if last is not None and last.leader_epoch != reply.leader_epoch and not self._context.settings.idempotent:
            self._warn_of_loss(last, LEADER_FAILED)

    def _warn_of_loss(self, lost: messages.ProduceReply, cause: str) -> None:
        self.last_acknowledged = None
        warn_of_loss(self.tp, lost.base_offset, cause)

    def _retry(self, error: ZBrokerError, now: float) -> None:
        metadata = self._context.metadata
        if not self._probing or now >= self._retry_at:  # else another of these requests has set the pause already
            self._probing = True
            self._retry_at = max(self._retry_at, now + self._retries.after(error))
        if self._leader is not None:
            self._announced_version = metadata.announced_versions.get(self._leader.address, -1)
        if isinstance(error, NotLeader):
            metadata.on_not_leader(*self.tp, error.details, now)
        if is_leadership_change(error):
            metadata.refresh_urgently(now)
        self._note_stalled(str(error).rstrip("."), now, is_answer=not is_leadership_change(error))

    def _give_up(self, batch: ProducerBatch, error: ZBrokerError) -> None:
        """The leader refuses a batch for good."""
        idempotent = self._context.settings.idempotent
        self.unacked.remove(batch)
        # A leader does not refuse an idempotent batch that is in its log, unless it has forgotten the producer.
        is_definite = idempotent and not isinstance(error, ProducerFenced)
        self._context.fail(batch, with_unknown_outcome(error) if batch.maybe_appended and not is_definite else error)
        if isinstance(error, ProducerFenced):
            epoch = error.details.get("epoch")
            self.epoch = max(self.epoch, epoch if isinstance(epoch, int) else -1)
        self._sequence_gap = idempotent

    def _split(self, batch: ProducerBatch) -> None:
        """Divides a batch that is too large for the node into two, with the same sequences."""
        middle, partition = batch.count // 2, self.tp.partition
        halves = [(partition, list(range(middle))), (partition, list(range(middle, batch.count)))]
        children = self._context.accumulator.divide(batch, halves)
        sequence = batch.sequence
        for child in children:
            if self._context.settings.idempotent:
                child.sequence, child.epoch = sequence, batch.epoch
                sequence += child.count
            self._encode(child)
        unacked = list(self.unacked)
        place = unacked.index(batch)
        unacked[place : place + 1] = children
        for order, after in enumerate(unacked[place:], batch.send_order):
            after.send_order = order
        self._next_send_order = unacked[-1].send_order + 1
        self.unacked = deque(unacked)

    def _fail_misfits(self) -> None:
        """Fails the records that the schema has refused, and has the others sent again in their order."""
        settings = self._context.settings
        if settings.gapless:
            self._stop_at_misfits()
            return
        first_sequence = self.unacked[0].sequence
        may_have_copies = self._sequence_gap or any(batch.maybe_appended for batch in self.unacked)
        if settings.idempotent and may_have_copies:
            self._replaced = self._replaced or (self.unacked[0].epoch, first_sequence)
            self._replaced_until = max(self._replaced_until, *(batch.opened_at for batch in self.unacked))
        remaining: list[ProducerBatch] = []
        while self.unacked:
            batch = self.unacked.popleft()
            refusal = self._schema_refusals.pop(batch, None)
            if refusal is not None and batch.maybe_appended:
                refusal = with_unknown_outcome(refusal)
            if settings.idempotent:
                batch.reset_attempts()
            remaining += [batch] if refusal is None else self._without_misfits(batch, refusal)
        self.unsent.extendleft(reversed(remaining))
        self._last_error = None
        self._probing = False
        if settings.idempotent and may_have_copies:
            self._bump_epoch()
        elif settings.idempotent:
            self._next_sequence = first_sequence

    def _without_misfits(self, batch: ProducerBatch, refusal: ZBrokerError) -> list[ProducerBatch]:
        """Fails a batch's misfits. Returns a batch of its other records, if there are any."""
        errors = misfit_errors(self.tp.topic, refusal, batch.count)
        misfits = list(errors)
        others = sorted(set(range(batch.count)).difference(misfits))
        parts = [part for part in (misfits[:1], misfits[1:], others) if part]
        children = [batch]
        if len(parts) > 1:
            groups = [(self.tp.partition, part) for part in parts]
            children = self._context.accumulator.divide(batch, groups)
        for child, index in zip(children, misfits[:2], strict=False):
            error = errors[index]
            self._context.fail(child, with_unknown_outcome(error) if refusal.outcome_unknown else error)
        return children[-1:] if others else []

    def _stop_at_misfits(self) -> None:
        """Fails the first batch's misfits as such, and all other records too, so that none gets in behind a misfit."""
        self._context.late_attempts.add(self.tp, self._context.identity.producer_id, self.unacked)
        batch = self.unacked.popleft()
        self.unacked.extendleft(self._without_misfits(batch, self._schema_refusals.pop(batch)))
        self._loss = OutOfOrderSequence("the topic's schema has refused a record, which leaves a gap")
        self.fail_all(self._loss)

    def _take_over_late_attempts(self) -> None:
        """Makes a gapless sender fence the batches that its predecessors have given up."""
        context = self._context
        if isinstance(context.identity, ProducerIdentity) and not context.identity.known:
            context.late_attempts.pass_on(context.identity, context.metadata.cluster_id)
        self._replaced = context.late_attempts.first(self.tp)

    def _stop_at_late_attempt(self, error: ZBrokerError) -> None:
        """Fails all records, because the log has a predecessor's batch that the owner may not have seen."""
        late_attempts = self._context.late_attempts
        self.cancel_requests()
        late_attempts.forget_first(self.tp)
        late_attempts.add(self.tp, self._context.identity.producer_id, self.unacked)
        self._loss = OutOfOrderSequence(str(error))
        self.fail_all(self._loss)

    def _fail_replaced(self, error: ZBrokerError) -> None:
        """Fails the records of which a late copy may be in the log. The leader does not say which have got in."""
        self._replaced = None
        self.cancel_requests()
        for batch in self.unacked:
            if batch.maybe_appended:  # another leader may have taken it
                self._replaced_until = max(self._replaced_until, batch.opened_at)
        self._bump_epoch()
        while self.unsent and self.unsent[0].opened_at <= self._replaced_until:
            self._context.fail(self.unsent.popleft(), with_unknown_outcome(error))

    def _expire_batches(self, now: float) -> None:
        for batch in take_expired(self.unacked, now):
            request = self._requests.pop(batch, None)
            self._schema_refusals.pop(batch, None)
            if request is not None:
                self._context.network.cancel(request)
                batch.maybe_appended = True
            self._sequence_gap = self._context.settings.idempotent
            self._expire(batch)
        for batch in take_expired(self.unsent, now):
            self._expire(batch)

    def _expire(self, batch: ProducerBatch) -> None:
        # If the leader cannot be reached at all, that explains more than the last error.
        address = None if self._leader is None else self._leader.address
        last = self._context.metadata.node_addresses.unreachable_error(address) or self._last_error
        self._context.fail(batch, self._context.timeout_error(batch, last))

    def _note_stalled(self, reason: str, now: float, *, is_answer: bool) -> None:
        oldest = (self.unacked or self.unsent)[0]
        self._context.stalled.add(self.tp, oldest.opened_at, reason, now, is_answer=is_answer)

    # The leader, and the identity there ---

    def _on_leader(self, leader: LeaderAndEpoch) -> None:
        """Has batches sent to a new leader at once. The old one may never answer its requests."""
        before, self._leader = self._leader, leader
        if before is None or (before.address, before.epoch) == (leader.address, leader.epoch):
            return
        if leader.address != before.address:
            self.cancel_requests()
        self._probing = False
        self._out_of_order_count = 0
        self._retry_at = 0.0
        self._retries.reset()

    def _has_learned(self, leader: LeaderAndEpoch) -> bool:
        """Whether the leader has announced newer metadata since it refused, and so may know now that it leads."""
        announced = self._context.metadata.announced_versions.get(leader.address, -1)
        if announced <= self._announced_version or not self._probing:
            return False
        self._announced_version = announced
        self._retry_at = 0.0
        self._retries.reset()
        return True

    def _restart_sequences(self) -> None:
        """Treats the unacknowledged batches as never sent, because they are certainly not in the log."""
        self.cancel_requests()
        self._schema_refusals.clear()
        while self.unacked:
            batch = self.unacked.pop()
            batch.reset_attempts()
            self.unsent.appendleft(batch)
        self._next_sequence = 0
        self._sequence_gap = False

    def _bump_epoch(self) -> None:
        """Begins the next producer epoch, in which the unacknowledged batches are sent again from sequence 0."""
        self._restart_sequences()
        self.epoch += 1
        self._context.late_attempts.note_epoch(self.epoch)
        self._out_of_order_count = 0

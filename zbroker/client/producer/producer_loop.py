"""Runs a producer's core: takes sealed batches from the accumulator, has them sent, and reports their outcome.

The accumulator is the buffer that `send` fills, and a batch is sealed when it takes no more records. Each partition has
a `Sender`, also called its queue here, which decides when a batch is sent and what an answer means. `send` does not
wait for metadata, so a batch may belong to a topic whose partitions are not known yet. It waits here, and is divided
among the partitions later. The topic's later batches wait behind it, so that records stay in order.

If a topic does not exist, its batches fail, and an ordinary producer forgets its senders. The last acknowledged offsets
are remembered, to warn if the topic comes back from a backup that lacks them.

The loop does no I/O: it is given the time, and leaves requests in the `NetworkClient`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Sequence
from types import CoroutineType

from zbroker.base.gil_send import CAN_KEEP_GIL
from zbroker.client.logger import log
from zbroker.client.network.backoff import earliest
from zbroker.client.network.loop_handler import LoopHandler, SendFrames
from zbroker.client.network.metadata import MetadataCache, TopicView
from zbroker.client.network.network_client import NetworkClient
from zbroker.client.network.routed_request import UNKNOWN_GRACE
from zbroker.client.producer.accumulator import Accumulator, record_too_large
from zbroker.client.producer.delivery import ProducerBatch
from zbroker.client.producer.direct_sender import DirectSender
from zbroker.client.producer.expiry import next_expiry, take_expired
from zbroker.client.producer.failure_reporter import FailureReporter
from zbroker.client.producer.late_attempts import LateAttempts
from zbroker.client.producer.partitioner import crc32
from zbroker.client.producer.producer_identity import ProducerIdentity
from zbroker.client.producer.sender import Sender, SenderContext, SenderSettings
from zbroker.client.producer.transaction_manager import TransactionManager, TransactionState, abort_reason
from zbroker.client.records import RecordMetadata, TopicPartition
from zbroker.errors import (
    ClientClosed,
    KeyRefused,
    TransactionAborted,
    UnknownTopic,
    ZBrokerError,
    clone_error,
    no_partition,
)
from zbroker.protocol.messages import ProduceReply

FORGOTTEN_MAX = 1000
"""For how many partitions without a sender the last acknowledgement is kept."""
DELETED_MAX = 10
"""For how many deleted topics the last acknowledgements are kept.

A restore of such a topic can then still get a warning, while many short-lived topics cannot fill the memory.
"""
SUSPENSION_MAX = 86_400.0
"""Longest stop of the process, in seconds, that does not count against `delivery_timeout`. It is far less than
`PRODUCER_EXPIRY`, after which a partition would append a repeated batch twice."""


class ProducerLoop(LoopHandler):
    """The core of one producer."""

    def __init__(
        self,
        settings: SenderSettings,
        accumulator: Accumulator,
        network: NetworkClient,
        metadata: MetadataCache,
        random: Callable[[], float],
        late_attempts: LateAttempts | None = None,
    ) -> None:
        super().__init__(network, metadata)
        self.queues: dict[tuple[str, int], Sender] = {}
        self._context = SenderContext(settings, accumulator, network, metadata, random, late_attempts or LateAttempts())
        self.transactions = self._context.transactions
        self._accumulator = accumulator
        self._active: dict[Sender, None] = {}
        self._awaiting_partitions: dict[str, deque[ProducerBatch]] = {}
        self._first_epoch = 0
        """The epoch of a new `Sender`: above that of every forgotten one, whose sequences a log may still know."""
        self._forgotten: dict[TopicPartition, tuple[str, ProduceReply]] = {}
        """The topic id and last acknowledgement of forgotten senders, to compare with a topic that is restored."""
        self._deleted: list[str] = []
        """The topics in `_forgotten` that do not exist, the latest last."""
        self._seen_updates = -1
        self._next_partition = int(random() * (1 << 16))
        self._failure_reporter = FailureReporter(lambda by: accumulator.wake(by))
        accumulator.on_unreported = self._failure_reporter.add
        self._winding_down = False
        self._wound_down_at = 0.0
        if self.transactions is not None:
            self.transactions.on_end = self._end_senders
        self.direct_sender: DirectSender | None = None
        # Only a program that asks for no linger accepts a `send` that releases the GIL, as compression does.
        keeps_gil = CAN_KEEP_GIL and not settings.codec
        sends_directly = keeps_gil if accumulator.expedites_lone else not accumulator.linger
        if settings.idempotent and sends_directly and self.transactions is None:
            self.direct_sender = DirectSender(self._context, self.queues, self._active)
            accumulator.send_directly = self.direct_sender.send

    # What the thread calls ---

    def step(self, now: float) -> float | None:
        """Sends what is due; returns when to call again if nothing arrives before."""
        accumulator, context = self._accumulator, self._context
        is_flushed = context.finished and len(context.finished) == len(accumulator.incomplete)
        if is_flushed and self.transactions is None and self._is_calm():
            self._active.clear()  # every batch has its outcome
            return self._failure_reporter.step(now)
        self._update_partitions(now)
        dues = [accumulator.seal_due(now, self._can_go_soon), accumulator.oldest_deadline()]
        dues += self._failure_reporter.step(now), self._take_batches(now)
        if self._active:
            if context.settings.idempotent and isinstance(context.identity, ProducerIdentity):
                dues.append(context.identity.step(now))
            for queue in list(self._active):
                dues.append(queue.step(now))
                if queue.is_empty:
                    del self._active[queue]
        if context.stalled.reasons or accumulator.refused_topics:
            dues.append(accumulator.set_refused(context.stalled.refused_topics(), now))
        if self.transactions is not None:
            dues.append(self._step_transactions(self.transactions, now))
        return min([due for due in dues if due is not None], default=None)

    def _step_transactions(self, manager: TransactionManager, now: float) -> float | None:
        """Ends the current transaction once its batches have their outcome."""
        accumulator, current = self._accumulator, manager.current
        if current is not None and not current.is_ending and (accumulator.closed_reason or self._winding_down):
            current.abort(ClientClosed("the producer was closed"))
        is_complete = current is not None and current.is_ending and not current.calls  # before the look at batches
        if current is not None and current.error is not None:
            message = f"the record's transaction is aborted: {current.error}"
            self._fail_unfinished(TransactionAborted(message, reason=abort_reason(current.error)))
            manager.notify()
        is_flushed = is_complete and len(self._context.finished) == len(accumulator.incomplete)
        return manager.step(now, is_flushed=is_flushed, partitions=len(self.queues))

    def _end_senders(self, transaction: TransactionState) -> None:
        """Forgets a transaction's senders, because a new epoch has new sequences."""
        for queue in self.queues.values():
            if transaction.outcome == "committed":
                self._remember(queue)
            elif queue.tp in self._forgotten and self._forgotten[queue.tp][0] != queue.topic_id:
                del self._forgotten[queue.tp]  # the sender has compared it with the new topic
        self.queues.clear()

    def _is_calm(self) -> bool:
        """Whether nothing waits for metadata or for a partition, and the newest metadata are taken into account."""
        metadata = self.metadata
        is_stalled = self._context.stalled.reasons or self._accumulator.refused_topics
        return self._seen_updates == metadata.update_count and not (
            self._awaiting_partitions or metadata.unknown_topics or is_stalled
        )

    def lend_sockets(self, send_frames: SendFrames, now: float) -> float | None:
        """Lets the application send a lone record itself."""
        if self.direct_sender is None or self.network.effects or not self._is_calm():
            return None
        return self.direct_sender.lend(send_frames, now)

    def reclaim_sockets(self, now: float) -> None:
        """Takes over the record that the application has sent."""
        if self.direct_sender is not None:
            self.direct_sender.reclaim(now)

    def last_identity(self) -> tuple[int, int]:
        """Returns the producer id and an epoch that no batch has exceeded. Other threads wait for the loop's end."""
        identity = self._context.identity
        epochs = [queue.epoch for queue in self.queues.values()]
        return identity.producer_id, max(identity.producer_epoch, self._first_epoch, *epochs)

    def continue_identity(self, producer_id: int, last_epoch: int) -> None:
        """Continues the id of a producer that has ended, with a new epoch. Call it before the thread starts."""
        self._first_epoch = last_epoch + 1
        self._context.identity.producer_id = producer_id
        self._context.identity.producer_epoch = self._first_epoch

    def stall_reason(self) -> str:
        """Why records wait, for an error's sentence; empty if nothing is known to be wrong."""
        return self.metadata.unreachable_reason or self._context.stalled.describe()

    def on_suspended(self, seconds: float) -> None:
        """Extends deadlines by a time in which nothing could be sent."""
        self._accumulator.extend_deadlines(min(seconds, SUSPENSION_MAX))

    def after_step(self) -> None:
        """Finishes batches that have their outcome, and calls `on_delivery`."""
        if self._context.finished:
            finished, self._context.finished = self._context.finished, []
            self._accumulator.finish(finished)
            for batch in finished:
                if batch.callbacks:
                    run_callbacks(self._accumulator, batch)

    def wind_down(self, now: float) -> bool:
        """Sends what is left without lingering; True once every batch is finished, or has had its time.

        Batches are kept only while their producer lives. Threads that never end would keep new producers waiting.
        """
        accumulator = self._accumulator
        if not self._winding_down:
            self._winding_down = True
            self._wound_down_at = now + accumulator.delivery_timeout
            accumulator.expedite_all()
        elif accumulator.keeps_unwatched and now >= self._wound_down_at:
            return True
        in_transaction = self.transactions is not None and self.transactions.line
        return not (self._active or self._awaiting_partitions or self._accumulator.incomplete or in_transaction)

    def on_failure(self, error: ZBrokerError) -> None:
        """Fails every unfinished batch."""
        refusal = self._accumulator.refusal = error if isinstance(error, KeyRefused) else None
        self._accumulator.close(str(error))
        reason = "; ".join(filter(None, (str(error), self.stall_reason())))
        self._fail_unfinished(refusal or ClientClosed(reason))
        _, self._first_epoch = self.last_identity()
        self.queues.clear()  # only deliveries keep the batches alive now
        self.after_step()
        self._failure_reporter.end()
        if self.transactions is not None:
            self.transactions.on_failure(error)

    def _fail_unfinished(self, error: ZBrokerError) -> None:
        for queue in self._active:
            queue.drop_all()
        ended = set(self._context.finished)
        for batch in self._accumulator.seal_all():
            if batch not in ended:
                failure = clone_error(error)
                failure.outcome_unknown = batch.maybe_appended and not isinstance(error, TransactionAborted)
                self._context.fail(batch, failure)
        self._active.clear()
        self._awaiting_partitions.clear()

    # Batches in ---

    def _can_go_soon(self, batch: ProducerBatch) -> bool:
        """Whether a batch could be sent soon if it were sealed now. If not, it stays open and takes more records."""
        if batch.partition < 0:
            return batch.topic in self.metadata.topics or batch.topic in self.metadata.unknown_topics
        queue = self.queues.get((batch.topic, batch.partition))
        return queue is None or queue.takes_more

    def _update_partitions(self, now: float) -> None:
        """Tells the accumulator of the topics' partitions, and has the metadata look for topics that are not known."""
        updated, self._seen_updates = self._seen_updates != self.metadata.update_count, self.metadata.update_count
        for topic, topic_batches in list(self._accumulator.topics.items()):
            if topic_batches.partitions_known and not updated:
                continue
            view = self.metadata.topics.get(topic)
            if view is None and topic in self.metadata.unknown_topics:
                self._accumulator.forget_partitions(topic)
            elif view is None:
                self.metadata.track(topic, now)
            elif view.leaders:
                self._accumulator.set_partitions(topic, len(view.leaders), view.max_batch)

    def _take_batches(self, now: float) -> float | None:
        """Gives sealed batches to their partitions. Returns when the first one expires whose topic is not known yet."""
        for batch in self._accumulator.take_sealed():
            # The application may fill a batch just after the partitions have become known. It must not overtake.
            is_known = batch.partition >= 0 and batch.topic in self.metadata.topics
            if is_known and batch.topic not in self._awaiting_partitions:
                self._enqueue(batch)
            else:
                self._awaiting_partitions.setdefault(batch.topic, deque()).append(batch)
        unknown = self._missing_topics(now)
        for queue in [queue for queue in self._active if queue.tp.topic in unknown]:
            queue.fail_all(unknown[queue.tp.topic])
            del self._active[queue]
        wake_at = self._assign_partitions(unknown, now)
        if unknown:
            self._forget_topics(unknown)
        return wake_at

    def _missing_topics(self, now: float) -> dict[str, ZBrokerError]:
        """Returns the topics whose batches have to fail. Asks again for those whose batches are all young.

        An answer may be older than a `send` that follows the topic's creation.
        """
        for topic, error in list(self.metadata.unknown_topics.items()):
            lines = [
                line for queue in self._active if queue.tp.topic == topic for line in (queue.unacked, queue.unsent)
            ]
            opened = [line[0].opened_at for line in (*lines, self._awaiting_partitions.get(topic)) if line]
            if isinstance(error, UnknownTopic) and opened and now < min(opened) + UNKNOWN_GRACE:
                self.metadata.track(topic, now)
        return dict(self.metadata.unknown_topics)

    def _forget_topics(self, unknown: Collection[str]) -> None:
        """Forgets topics that do not exist. Their batches have failed, and the next `send` asks for them again."""
        for topic in unknown:
            self.metadata.untrack(topic)
        if self.transactions is not None:
            self.transactions.last_batches.forget_topics(unknown)
        elif not self._context.settings.gapless:
            # A transaction's senders end with it, and a gapless sender has to notice a new topic of its name.
            for tp in [tp for tp in self.queues if tp[0] in unknown]:
                queue = self.queues.pop(tp)
                self._first_epoch = max(self._first_epoch, queue.epoch + 1)
                self._remember(queue)
        self._note_deleted(unknown)

    def _note_deleted(self, topics: Collection[str]) -> None:
        """Drops the last acknowledgements of all deleted topics but the latest."""
        remembered = {tp.topic for tp in self._forgotten}
        earlier = [topic for topic in self._deleted if topic not in topics and topic not in self.metadata.topics]
        deleted = [topic for topic in (*earlier, *topics) if topic in remembered]
        self._deleted = deleted[-DELETED_MAX:]
        dropped = set(deleted[:-DELETED_MAX])
        self._forgotten = {tp: last for tp, last in self._forgotten.items() if tp.topic not in dropped}

    def _remember(self, queue: Sender) -> None:
        """Keeps the last acknowledgement of a sender that ends, for the partition's next sender."""
        self._forgotten.pop(queue.tp, None)
        if queue.last_acknowledged is not None:
            self._forgotten[queue.tp] = (queue.topic_id, queue.last_acknowledged)
        if len(self._forgotten) > FORGOTTEN_MAX:
            del self._forgotten[next(iter(self._forgotten))]

    def _assign_partitions(self, unknown: dict[str, ZBrokerError], now: float) -> float | None:
        """Ends the wait of batches whose topic is known by now, or does not exist, and of those whose time is up."""
        wake_at: float | None = None
        for topic, batches in list(self._awaiting_partitions.items()):
            view = self.metadata.topics.get(topic)
            found = view is not None and view.leaders
            while batches and (found or topic in unknown):
                batch = batches.popleft()
                if topic in unknown:
                    self._context.fail(batch, unknown[topic])
                elif batch.partition >= 0:
                    self._enqueue(batch)
                elif view is not None:
                    self._partition_records(batch, view)
            for batch in take_expired(batches, now):
                self._context.fail(batch, self._context.timeout_error(batch))
            if batches:
                wake_at = earliest(wake_at, next_expiry(batches, now))
            else:
                del self._awaiting_partitions[topic]
        return wake_at

    def _enqueue(self, batch: ProducerBatch) -> None:
        view = self.metadata.topics[batch.topic]
        if batch.partition >= len(view.leaders):
            self._context.fail(batch, no_partition(view.name, len(view.leaders), batch.partition))
            return
        tp = TopicPartition(batch.topic, batch.partition)
        queue = self.queues.get(tp)
        if queue is None:
            queue = self.queues[tp] = Sender(tp, view.topic_id, self._context)
            queue.epoch = self._first_epoch
            if tp in self._forgotten:
                queue.topic_id, queue.last_acknowledged = self._forgotten[tp]
        queue.add(batch)
        self._active[queue] = None

    def _partition_records(self, batch: ProducerBatch, view: TopicView) -> None:
        """Divides a batch that was filled before the topic's partitions were known."""
        if batch.count == 1 and batch.size > view.max_batch:  # a node would end the connection if it is far too large
            self._context.fail(batch, record_too_large(batch.size, view.max_batch, batch.topic))
            return
        count = len(view.leaders)
        targets = batch.chosen_partitions or {}
        self._next_partition += 1
        keyless = self._next_partition % count
        keys = batch.keys or (None,) * batch.count
        places = [
            targets[index] if index in targets else keyless if key is None else crc32(key) % count
            for index, key in enumerate(keys[: batch.count])
        ]  # fmt: skip
        groups: dict[int, list[int]] = {}
        for index, place in enumerate(places):
            groups.setdefault(place, []).append(index)
        for child in self._accumulator.divide(batch, groups.items()):
            self._enqueue(child)


def run_callbacks(accumulator: Accumulator, batch: ProducerBatch) -> None:
    """Calls the `on_delivery` of each record that has one."""
    callbacks, batch.callbacks = batch.callbacks, {}
    failure = batch.error
    metadata: Sequence[RecordMetadata | None] = batch.all_metadata() if failure is None else [None] * batch.count
    not_run = 0
    for index in sorted(callbacks):
        function = accumulator.running_callback = callbacks[index]
        try:
            result = function(metadata[index], failure)
            if type(result) is CoroutineType:
                result.close()
                not_run += 1
                batch.mark_unreported(index)
        except BaseException as error:  # SystemExit, too: other records need this thread
            log.error("on_delivery %r failed; the record itself is as it was", function, cause=error)
    accumulator.running_callback = None
    if not_run:
        log.error("an async on_delivery was not run; pass a plain function, or await the delivery")

"""Keeps a consumer's partitions and positions in one `SubscriptionState`, which the consumer's two threads share.

The application's thread *hands out* records, which means that it returns them to the application. It also seeks, pauses
and commits. The client's thread fetches ahead, and in a group it learns which partitions are assigned and revoked. Both
meet here, under one lock. The state answers two questions: may a fetched batch still be handed out, and which offsets
may be committed without losing a record? It does no I/O.

A partition goes through these stages. Without a group it is `assigned` for good.

========== =================================================== ========================================================
stage      means                                               goes on to
========== =================================================== ========================================================
assigned   its records may be handed out, unless it is paused  revoked, or at once released, by `revoke`
revoked    nothing more is handed out. The application still   released, by `release`: the application has made another
           has records of it in hand, or is to be told         call, and `on_revoked` has returned
released   the application has nothing to do with it any more; (gone), by `remove`: the coordinator may give it to
           its last commit is on its way                       another member
any stage  the member is out of its group, or leaves it        (gone), by `lose`
========== =================================================== ========================================================

A partition's `FetchPosition` says from where it is fetched. Assignment, `seek`, `pause` and `resume` each make a new
one. A fetched batch names the `FetchPosition` that it was fetched for, and is dropped unless that is still the
partition's. A partition that goes and comes back has a new `TopicPartitionState`.

Records are *in hand* from when they are handed out. They are *processed*, and may be committed, once the application

- makes its next call of `poll`, or asks an iteration for the next record, or
- calls `commit`, which says itself what is processed.

`close()`, the end of a `with` block and breaking off an iteration do not make them processed.

For speed, an *iteration* (a `for` loop over the consumer) takes its records from a plain list iterator, without a call
into this module. So the client's thread reads off that iterator how far it has come (`BatchInHand`). If it has yielded
offsets 10 to 12, then 10 and 11 are processed, 12 is in hand, and 12 is the offset to commit. Between two records, the
iteration checks only the flag `interrupted`, which is set when a callback or an error waits, or the session may be
over.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from itertools import islice, takewhile
from math import inf
from typing import Literal, NamedTuple

import msgspec

from zbroker.client.consumer.consumer_settings import StartPosition
from zbroker.client.consumer.offset_committer import OffsetAndEpoch, Transaction
from zbroker.client.consumer.record_offsets import RecordOffsets
from zbroker.client.records import Record, TopicPartition
from zbroker.errors import ZBrokerError

Verdict = Literal["hand out", "wait", "drop"]

REREAD_MAX = 10_000
"""How many timestamps a partition keeps in `reread`. That limits the memory of a consumer that never commits."""


class FetchPosition(msgspec.Struct, frozen=True, eq=False):
    """From where the application wants a partition to be fetched.

    Instances are compared by identity, so a second seek to the same offset also outdates the batches fetched before it.
    """

    start: StartPosition | None = None
    """None: the application has set no position, and the partition begins where the group or `start` says."""
    epoch: int = -1
    """Leader epoch of the record before `start`, where that is an offset; -1: not known."""
    paused: bool = False
    from_seek: bool = False
    """Whether `seek` has set the position, and no record was handed out since."""
    sought_at: float = 0.0
    """When `seek` was called; monotonic seconds. `"latest"` means the latest record of that moment."""
    resumes: bool = False
    """Whether the seek restores the application's own saved position, rather than moving while it reads.

    That is assumed if no record was handed out before it, and it neither rewinds nor skips unreadable records.
    """


class TopicPartitionState(msgspec.Struct, eq=False):
    """One partition, for as long as it is assigned."""

    stage: Literal["assigned", "revoked", "released"] = "assigned"
    topic_id: str = ""
    fetch_position: FetchPosition = msgspec.field(default_factory=FetchPosition)
    position: OffsetAndEpoch | None = None
    """The offset that is handed out next; None if not known yet. A batch in hand has a more recent position."""
    lowest_position: int | None = None
    """The lowest offset that `position` had since the partition was assigned."""
    handed_out: bool = False
    """Whether a record of it was handed out."""
    position_exists: bool = True
    """Whether the log has the position, as far as is known."""
    sought_from: OffsetAndEpoch | None = None
    """The last position that was known before a seek."""
    processed: OffsetAndEpoch | None = None
    transaction: Transaction | None = None
    """The transaction to which the partition's last commit belongs; None for a plain commit."""
    gap: range = range(0)
    """The latest range of positions with no record between them. Committing any of them covers the same records."""
    uncommitted: RecordOffsets | None = None
    """Records that were taken in hand, and that no commit is known to cover. Only if the application commits."""
    replaced: range = range(0)
    """Offsets that were read, and may have other records since the log diverged or the topic was replaced."""
    reread_below: int = 0
    """Below this offset, the application may still hold *withdrawn* records.

    These are uncommitted records that were handed out before a seek, a rebalance or a change of the log.
    """
    reread: dict[int, int] = {}
    """The timestamps of the records that were taken in hand at such offsets since.

    They tell the records apart if the topic was created again, or if an unclean election has replaced records.
    """

    @property
    def epoch(self) -> int:
        """Leader epoch of the record before the position, or -1."""
        return -1 if self.position is None else self.position.epoch

    def set_position(self, position: OffsetAndEpoch) -> None:
        """Sets the position."""
        self.position = position
        self.note_position(position.offset)
        if self.uncommitted is not None:
            self.uncommitted.drop_from(position.offset)  # they were not handed out, or will be handed out again

    def note_position(self, offset: int) -> None:
        """Lowers `lowest_position` to an offset, if that is lower."""
        self.lowest_position = offset if self.lowest_position is None else min(self.lowest_position, offset)

    def was_handed_out(self, offset: int) -> bool:
        """Whether an offset can have been handed out since the partition was assigned."""
        return self.lowest_position is not None and self.lowest_position <= offset

    def advance(self, position: OffsetAndEpoch) -> None:
        """Moves the position on, over offsets that were handed out or have no record."""
        self.set_position(position)
        self.position_exists = True

    def note_batch(self, records: list[Record], end: int) -> None:
        """Notes the records of a batch that is taken in hand, and the offsets without records at its end."""
        if self.uncommitted is not None:
            self.uncommitted.add(records)
            self.gap = range(records[-1].offset + 1, end + 1)
            if records[0].offset < self.reread_below:
                room = REREAD_MAX - len(self.reread)
                self.reread |= {record.offset: record.timestamp for record in records[:room]}


class BatchInHand(msgspec.Struct, eq=False):
    """A batch of which records are being handed out, one by one or several at once."""

    tp: TopicPartition
    partition: TopicPartitionState
    records: list[Record]
    end: OffsetAndEpoch
    """The partition's position once all of it is handed out."""
    fetched_for: FetchPosition | None
    is_run: bool = False
    cursor: Iterator[Record] = iter(())
    in_iteration: bool = False
    """Whether an iteration takes its records. Taking a record then marks those before it as processed."""
    processed_count: int = 0
    """The value of `handed_out` when a call or a commit last set the partition's processed offset."""

    def __post_init__(self) -> None:
        self.cursor = iter(self.records)

    @property
    def records_left(self) -> int:
        """How many of its records are not handed out yet."""
        return self.cursor.__length_hint__()  # type: ignore[attr-defined, no-any-return]

    @property
    def handed_out(self) -> int:
        """How many of its records are handed out."""
        return len(self.records) - self.records_left

    @property
    def position(self) -> OffsetAndEpoch:
        """The offset that is handed out next."""
        left = self.records_left
        if not left:
            return self.end
        epoch = self.end.epoch if left < len(self.records) else self.partition.epoch
        return OffsetAndEpoch(self.records[-left].offset, epoch)

    def processed(self) -> OffsetAndEpoch | None:
        """Returns the offset before which an iteration has processed the batch; None if it has made no progress."""
        handed_out = self.handed_out
        if not self.in_iteration or handed_out <= max(self.processed_count, 1):
            return None
        return OffsetAndEpoch(self.records[handed_out - 1].offset, self.end.epoch)


class RebalanceEvent(NamedTuple):
    """A change of the assignment, for the application's callback."""

    kind: Literal["assigned", "revoked", "lost"]
    partitions: list[TopicPartition]


class RebalanceEvents:
    """Events whose callbacks have not run yet, in order."""

    def __init__(self, lock: threading.RLock) -> None:
        self.queue: deque[RebalanceEvent] = deque()
        self._lock = lock

    def __len__(self) -> int:
        return len(self.queue)

    def next(self) -> RebalanceEvent | None:
        """Returns the next event. It stays in the queue until `begin`, so that Ctrl-C cannot lose it."""
        with self._lock:
            while self.queue and not self.queue[0].partitions and self.queue[0].kind != "lost":
                self.queue.popleft()
            return self.queue[0] if self.queue else None

    def begin(self, event: RebalanceEvent) -> None:
        """Removes an event from the queue, because its callback is about to run."""
        with self._lock:
            if self.queue and self.queue[0] is event:  # else the member has lost everything just now
                self.queue.popleft()

    def withdraw_assignment(self, tp: TopicPartition) -> bool:
        """Drops a partition from an `assigned` event that is still waiting. Returns whether there was such an event."""
        for event in self.queue:
            if event.kind == "assigned" and tp in event.partitions:
                event.partitions.remove(tp)
                return True
        return False


class SubscriptionState:
    """The partitions of one consumer, with their stages, positions and records in hand.

    Args:
        grouped: whether a group assigns the partitions.
        has_on_assigned, has_on_revoked: whether the application has these callbacks.
    """

    def __init__(self, *, grouped: bool = False, has_on_assigned: bool = False, has_on_revoked: bool = False) -> None:
        self.grouped = grouped
        self.tracks_uncommitted = False
        """Whether partitions keep the offsets of their uncommitted records. Set before the first assignment."""
        self.withdrawn_below: dict[TopicPartition, int] = {}
        """By partition, the end of the uncommitted records that a seek or a rebalance may have taken back."""
        self._withdrawn_topic_ids: dict[TopicPartition, str] = {}
        self.batch: BatchInHand | None = None
        """The batch in hand, or what is left of it."""
        self.in_hand: dict[TopicPartition, OffsetAndEpoch] = {}
        """The first offset in hand of each partition that has records in hand. `next_call` starts a new dict."""
        self.error: ZBrokerError | None = None
        """Why the member is out of its group; the application's next call raises it."""
        self.is_error_final = False
        """Whether every further call raises `error` too, because the member must not join again."""
        self.session_deadline = -inf if grouped else inf
        """The monotonic time from which nothing is handed out, unless a heartbeat moves it on."""
        self.idle_since: float | None = None
        """When the application's last call ended; None while it is in one, or has made none."""
        self.interrupted = False
        """Whether an iteration has to leave its list iterator, and make a full call, before its next record."""
        self._has_on_assigned = has_on_assigned
        self._has_on_revoked = has_on_revoked
        self._lock = threading.RLock()  # a signal's handler may call, too
        self.events = RebalanceEvents(self._lock)
        self._partitions: dict[TopicPartition, TopicPartitionState] = {}
        self._uncommitted: dict[TopicPartition, None] = {}
        """Partitions that went to other members before all their handed-out records were committed."""
        self._uncommitted_reported = False
        """Whether the application was told of `_uncommitted`, which its next poll then clears."""
        self._unsettled: dict[TopicPartition, Transaction | None] = {}
        """Partitions that were given up while a transaction may hold results of their records, until the next rewind.

        The value is the transaction that has their offsets, or None if some records were not committed at all.
        """
        self._lost_offsets: dict[TopicPartition, range] = {}
        """The offsets that each partition had handed out when the member was removed."""
        self._last_progress: tuple[BatchInHand | None, int] = (None, 0)
        """The batch and its count of handed-out records, as `has_iterated` last saw them."""

    def get(self, tp: TopicPartition) -> TopicPartitionState | None:
        """Returns a partition's state, or None if it is not assigned. Without a group, creates a missing state."""
        partition = self._partitions.get(tp)
        if partition is None and not self.grouped and tp.partition >= 0:
            with self._lock:
                return self._partitions.setdefault(tp, TopicPartitionState())
        return partition

    def get_owned(self, tp: TopicPartition) -> TopicPartitionState | None:
        """Returns a partition's state like `get`, but None once the partition is released."""
        partition = self.get(tp)
        return None if partition is None or partition.stage == "released" else partition

    # The client's thread: assignment ---

    def assign(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, TopicPartitionState]:
        """Adds partitions that the group has assigned, and returns their new states."""
        with self._lock:
            states = {tp: TopicPartitionState() for tp in partitions}
            if self.tracks_uncommitted:
                for tp, state in states.items():
                    state.uncommitted = RecordOffsets()
                    state.reread_below = self.withdrawn_below.get(tp, 0)
            self._partitions |= states
            if self._has_on_assigned:
                self.events.queue.append(RebalanceEvent("assigned", list(states)))
                self.interrupted = True
            return states

    def revoke(self, partitions: Iterable[TopicPartition]) -> list[TopicPartition]:
        """Stops handing out records of these partitions. Returns those that can be released at once.

        The others have records in hand, or need a call of `on_revoked`. They get a `revoked` event.
        """
        free: list[TopicPartition] = []
        busy: list[TopicPartition] = []
        with self._lock:
            for tp in partitions:
                withdrawn = self.events.withdraw_assignment(tp)
                is_free = tp not in self.in_hand and (withdrawn or not self._has_on_revoked)
                partition = self._partitions.get(tp)
                if partition is not None:
                    partition.stage = "released" if is_free else "revoked"
                (free if is_free else busy).append(tp)
            if busy:
                self.events.queue.append(RebalanceEvent("revoked", busy))
                self.interrupted = True
        return free

    def remove(self, partitions: Iterable[TopicPartition], committed: Mapping[TopicPartition, int]) -> None:
        """Removes released partitions. The `committed` offsets show which of them leave uncommitted records behind."""
        with self._lock:
            for tp in partitions:
                self._note_uncommitted(tp, committed)
                self._partitions.pop(tp, None)

    def lose(
        self,
        error: ZBrokerError | None,
        partitions: Iterable[TopicPartition],
        committed: Mapping[TopicPartition, int],
    ) -> None:
        """Drops all partitions, because the member was removed from its group or leaves it.

        If there is an `error`, the application's next call runs `on_lost` for `partitions`, and then gets the error.
        """
        with self._lock:
            lost = [tp for tp in partitions if not self.events.withdraw_assignment(tp)]
            for tp in self._partitions:
                self._note_uncommitted(tp, committed)
            self._lost_offsets = {tp: offsets for tp in self._partitions if (offsets := self.handed_out(tp))}
            self._partitions.clear()
            self.in_hand.clear()
            self.events.queue.clear()
            self.session_deadline = -inf
            self.interrupted = True
            if error is not None:
                self.error = error
                self.events.queue.append(RebalanceEvent("lost", lost))

    def forget(self, tp: TopicPartition) -> TopicPartitionState | None:
        """Drops a partition of a deleted topic, without a group, and returns its last state.

        Returns None, and keeps the partition, while it is paused or has records in hand.
        """
        with self._lock:
            partition = self._partitions.get(tp) or TopicPartitionState()
            is_in_hand = tp in self.in_hand or (self.batch is not None and self.batch.tp == tp)
            if is_in_hand or partition.fetch_position.paused:
                return None
            self._partitions.pop(tp, None)
            return partition

    def forget_withdrawn(self, topics: Container[str]) -> None:
        """Forgets which records were taken back in topics that were deleted long ago."""
        with self._lock:
            for notes in (self.withdrawn_below, self._withdrawn_topic_ids, self._unsettled):
                for tp in [tp for tp in notes if tp.topic in topics]:
                    del notes[tp]

    def set_topic_id(self, tp: TopicPartition, topic_id: str, shared_ends: Mapping[str, int]) -> None:
        """Notes which topic is read. The application may still have records of an earlier topic of that name.

        Args:
            shared_ends: as in `Lineage`.
        """
        with self._lock:
            partition = self.get(tp)
            if partition is None:
                return
            if partition.topic_id not in ("", topic_id):
                self._note_withdrawn(tp, partition)
            partition.topic_id = topic_id
            earlier_id = self._withdrawn_topic_ids.get(tp, topic_id)
            if earlier_id != topic_id:
                end = self.withdrawn_below[tp]
                partition.replaced = range(min(shared_ends.get(earlier_id, 0), end), end)

    def set_start(self, tp: TopicPartition, position: OffsetAndEpoch) -> None:
        """Marks all before the start of a partition without a committed offset as processed, so it can be committed."""
        with self._lock:
            partition = self._partitions.get(tp)
            if partition is not None and partition.processed is None:
                partition.processed = position

    def processed(self) -> dict[TopicPartition, OffsetAndEpoch]:
        """Returns the offset before which each partition is processed, including revoked and released partitions."""
        with self._lock:
            found = {tp: one.processed for tp, one in self._partitions.items() if one.processed is not None}
            batch = self.batch
            if batch is not None and self._partitions.get(batch.tp) is batch.partition:
                position = batch.processed()
                if position is not None:
                    found[batch.tp] = position
        return found

    def has_iterated(self) -> bool:
        """Returns whether an iteration has moved on since the last check. That is a call for `max_poll_interval`."""
        batch = self.batch
        progress = (batch, 0 if batch is None or not batch.in_iteration else batch.handed_out)
        before, self._last_progress = self._last_progress, progress
        return batch is not None and batch.in_iteration and before != progress

    def _is_ahead(self, partition: TopicPartitionState, done: int) -> bool:
        """Returns whether the position differs from the offset `done` by more than offsets without records."""
        position = self._position(partition)
        offset = -1 if position is None else position.offset
        return offset != done and not (offset in partition.gap and done in partition.gap)

    def _note_uncommitted(self, tp: TopicPartition, committed: Mapping[TopicPartition, int]) -> None:
        partition = self._partitions.get(tp)
        if partition is None or not partition.handed_out:
            return
        self._note_withdrawn(tp, partition)
        if self._is_ahead(partition, committed.get(tp, -1)):
            self._uncommitted[tp] = self._unsettled[tp] = None
            self._uncommitted_reported = False
        elif partition.transaction is not None:
            self._unsettled[tp] = partition.transaction

    def _note_withdrawn(self, tp: TopicPartition, partition: TopicPartitionState) -> None:
        if partition.uncommitted is not None:
            self.withdrawn_below[tp] = max(self.withdrawn_below.get(tp, 0), partition.uncommitted.end)
            partition.reread_below = self.withdrawn_below[tp]
            if partition.handed_out:
                self._withdrawn_topic_ids[tp] = partition.topic_id

    def gaps_to_commit(self, committed: Mapping[TopicPartition, int]) -> dict[TopicPartition, OffsetAndEpoch]:
        """Returns the positions that have passed only offsets without records since the committed offset."""
        with self._lock:
            found = {
                tp: self.position_after(tp, offset - 1)
                for tp, offset in committed.items()
                if self.get_owned(tp) is not None and not self.first_uncommitted(tp, 1)
            }
            return {tp: position for tp, position in found.items() if position.offset > committed[tp]}

    # The application's thread: calls ---

    def next_call(self) -> None:
        """Marks the records in hand as processed, because the application polls or asks for the next record."""
        self.idle_since = None
        with self._lock:
            batch = self.batch
            if batch is not None:
                batch.in_iteration = False
                batch.processed_count = batch.handed_out
            for tp in self.in_hand:
                partition = self._partitions[tp]
                partition.processed = self._position(partition) or partition.processed
            self.in_hand = {}
            if self._uncommitted_reported:
                self._uncommitted.clear()
                self._uncommitted_reported = False

    def repeat_event(self, event: RebalanceEvent) -> None:
        """Queues an `assigned` event again whose callback has not returned, so that the next call repeats it."""
        with self._lock:
            assigned = {tp for one in self.events.queue if one.kind == "assigned" for tp in one.partitions}
            partitions = [tp for tp in event.partitions if tp not in assigned and self.get_owned(tp) is not None]
            if partitions:
                self.events.queue.appendleft(RebalanceEvent("assigned", partitions))

    def release(self, partitions: Iterable[TopicPartition]) -> None:
        """Marks revoked partitions as released, because the application has finished with them."""
        with self._lock:
            for tp in partitions:
                partition = self._partitions.get(tp)
                if partition is not None and partition.stage == "revoked":
                    partition.stage = "released"

    def take_error(self) -> ZBrokerError | None:
        """Returns why the member is out of its group, or None. Returns an error only once, unless `is_error_final`."""
        error = self.error
        if error is not None:
            self._uncommitted_reported = True
            if not self.is_error_final:
                self.error = None
        return error

    def take_lost(self) -> tuple[dict[TopicPartition, range], list[TopicPartition]]:
        """Returns the offsets that were handed out before the removal, and which partitions were not fully committed.

        The caller reports these partitions from now on, instead of `uncommitted`.
        """
        with self._lock:
            uncommitted = [tp for tp in self._lost_offsets if tp in self._uncommitted]
            self._uncommitted.clear()
            return self._lost_offsets, uncommitted

    def handed_out(self, tp: TopicPartition) -> range | None:
        """Returns the offsets that a partition's position has passed since its assignment; None without a position."""
        with self._lock:
            partition = self._partitions.get(tp)
            if partition is None or partition.lowest_position is None:
                return None
            position = self._position(partition)
            return None if position is None else range(partition.lowest_position, position.offset)

    # The application's thread: records ---

    def must_wait(self, now: float) -> bool:
        """Whether nothing may be handed out, because callbacks come first or the session may be over."""
        return bool(self.events.queue) or now >= self.session_deadline

    def check(self, tp: TopicPartition, fetched_for: FetchPosition | None, now: float) -> Verdict:
        """Returns whether an entry of the prefetch buffer is handed out, has to wait, or is dropped as outdated.

        A partition below 0 stands for what concerns a topic as a whole.
        """
        with self._lock:
            if self.must_wait(now):
                return "wait"
            return "hand out" if tp.partition < 0 or self.is_current(tp, fetched_for) else "drop"

    def is_current(self, tp: TopicPartition, fetched_for: FetchPosition | None) -> bool:
        """Returns whether a partition is assigned, and `fetched_for` is still its `FetchPosition`."""
        partition = self.get(tp)
        return partition is not None and partition.stage == "assigned" and partition.fetch_position is fetched_for

    def take_in_hand(self, batch: BatchInHand, now: float, *, iterate: bool = False) -> BatchInHand | None:
        """Takes a batch in hand. In a group, returns None if `check` no longer allows that, as after a revocation.

        Args:
            iterate: whether an iteration takes its records, which checks only `interrupted` between them.
        """
        with self._lock:
            if self.grouped and self.check(batch.tp, batch.fetched_for, now) != "hand out":
                return None
            return self._hand_out(batch, iterate=iterate)

    def rest_in_hand(self, now: float, *, iterate: bool = False) -> BatchInHand | None:
        """Returns the batch in hand if it has records left and `check` allows them. Drops an outdated batch."""
        batch = self.batch
        if batch is None or not batch.records_left:
            return None
        with self._lock:
            verdict = self.check(batch.tp, batch.fetched_for, now)
            if verdict == "drop" or self.get(batch.tp) is not batch.partition:
                self.drop_batch()
                return None
            return None if verdict == "wait" else self._hand_out(batch, iterate=iterate)

    def _hand_out(self, batch: BatchInHand, *, iterate: bool) -> BatchInHand:
        partition, position = batch.partition, batch.position
        self.in_hand.setdefault(batch.tp, position)  # before any of it is in hand: Ctrl-C may come between
        if self.batch is not batch:
            partition.note_batch(batch.records, batch.end.offset)
        self.batch = batch
        partition.note_position(position.offset)
        partition.handed_out = partition.position_exists = True
        if iterate:
            batch.processed_count = batch.handed_out
            batch.in_iteration = True
            self.interrupted = False
        return batch

    def hand_out_whole(
        self,
        tp: TopicPartition,
        fetched_for: FetchPosition | None,
        records: list[Record],
        end: OffsetAndEpoch,
        now: float,
    ) -> bool:
        """Does `check`, `take_in_hand` and `finish_batch` at once, for all records of a batch."""
        with self._lock:
            if self.must_wait(now) or not self.is_current(tp, fetched_for):
                return False
            partition = self._partitions[tp]
            start = partition.position
            if start is None or start.offset != records[0].offset:
                return False
            self.in_hand.setdefault(tp, start)  # before the position moves: Ctrl-C may come between
            partition.handed_out = partition.position_exists = True
            partition.position = end
            partition.note_batch(records, end.offset)
            return True

    def finish_batch(self) -> bool:
        """Moves the position behind the batch in hand, and forgets the batch. Returns False if it has records left."""
        with self._lock:
            batch = self.batch
            if batch is not None:
                if batch.records_left:
                    return False
                self.batch = None
                batch.partition.advance(batch.end)
                batch.records.clear()  # their memory is at hand for the next batch
            return True

    def drop_batch(self) -> None:
        """Drops the remaining records of the batch in hand, which also ends a running iteration over that batch."""
        with self._lock:
            batch = self.batch
            if batch is not None:
                partition = batch.partition
                partition.processed = batch.processed() or partition.processed
                partition.advance(batch.position)
                self.batch = None  # not before its position is kept: Ctrl-C may come between
                batch.records.clear()  # a list iterator ends with its list

    def advance(self, tp: TopicPartition, position: OffsetAndEpoch) -> None:
        """Moves a partition's position over offsets without records, perhaps into another leader epoch."""
        with self._lock:
            partition = self.get(tp)
            if partition is not None:
                first = (partition.position or position).offset
                partition.gap = range(partition.gap.start if first in partition.gap else first, position.offset + 1)
                partition.advance(position)
                if tp not in self.in_hand:  # then all before it is processed
                    partition.processed = position

    def set_position(self, tp: TopicPartition, offset: int, *, exists: bool = True) -> None:
        """Sets a partition's position without handing out a record. The processed offset stays as it is.

        Args:
            exists: False if the log lacks the offset, or may lack it. `commit` then leaves the partition out.
        """
        with self._lock:
            partition = self.get(tp)
            if partition is not None:
                if partition.uncommitted is not None and offset < partition.uncommitted.end:  # the log has diverged
                    self._note_withdrawn(tp, partition)
                    partition.reread.clear()
                partition.set_position(self.with_epoch(tp, offset))
                partition.position_exists = exists

    def go_back(self, tp: TopicPartition, position: OffsetAndEpoch) -> None:
        """Sets the position at which a diverged log is read again. No offset behind it counts as processed."""
        with self._lock:
            partition = self.get(tp)
            if partition is not None:
                if partition.position is not None:
                    partition.replaced = range(max(partition.replaced.stop, partition.position.offset))
                self.set_position(tp, position.offset)
                partition.position = position
                if partition.processed is not None and partition.processed.offset >= position.offset:
                    partition.processed = position

    def take_back(self) -> list[TopicPartition]:
        """Takes back the records of an interrupted call, and returns the partitions to fetch again."""
        with self._lock:
            taken, self.in_hand = self.in_hand, {}
            for tp, position in taken.items():
                partition = self._partitions[tp]
                self._forget_fetched(partition)
                partition.set_position(position)
                self._set_fetch_position(partition, paused=False)
            return list(taken)

    # The application's thread: positions ---

    def seek(
        self, tp: TopicPartition, start: StartPosition, now: float, *, rewinds: bool = False, skips: bool = False
    ) -> bool:
        """Has a partition read from `start` on. Returns False if the consumer does not own the partition.

        Args:
            rewinds: whether the partition begins anew, as if it had just been assigned with that offset committed.
            skips: whether it only passes over unreadable records.
        """
        with self._lock:
            partition = self.get_owned(tp)
            if partition is None:
                return False
            self._forget_fetched(partition)
            self._note_withdrawn(tp, partition)
            partition.fetch_position = FetchPosition(
                start, paused=partition.fetch_position.paused, from_seek=not rewinds, sought_at=now,
                resumes=not (rewinds or skips or partition.handed_out),
            )  # fmt: skip
            if partition.position is not None and partition.position.offset >= partition.replaced.stop:
                partition.replaced = range(0)
            partition.handed_out &= not rewinds
            partition.position_exists = False
            partition.sought_from = partition.position or partition.sought_from
            partition.position = None
            if isinstance(start, int):
                partition.set_position(OffsetAndEpoch(start))
            return True

    def set_paused(self, tp: TopicPartition, paused: bool) -> bool:
        """Pauses a partition, or resumes it at its position. Returns whether anything has changed."""
        with self._lock:
            partition = self.get_owned(tp)
            if partition is None or partition.fetch_position.paused == paused:
                return False
            self._forget_fetched(partition)
            self._set_fetch_position(partition, paused=paused)
            return True

    def _set_fetch_position(self, partition: TopicPartitionState, *, paused: bool) -> None:
        """Has a partition fetched from its position on, which outdates the batches that were fetched before."""
        before, position = partition.fetch_position, partition.position
        start, epoch = (before.start, -1) if position is None else position
        from_seek = before.from_seek and start == before.start  # else it was read from there
        partition.fetch_position = FetchPosition(start, epoch, paused, from_seek, before.sought_at, before.resumes)

    def _forget_fetched(self, partition: TopicPartitionState) -> None:
        """Drops the rest of the batch in hand if it is of this partition; the position stays."""
        if self.batch is not None and self.batch.partition is partition:
            self.drop_batch()

    def owned(self) -> list[TopicPartition]:
        """Returns the partitions that are assigned, or revoked and not yet released."""
        with self._lock:
            return sorted(tp for tp, one in self._partitions.items() if one.stage != "released")

    def assignment(self) -> list[TopicPartition]:
        """The partitions whose records may be handed out."""
        with self._lock:
            return sorted(tp for tp, one in self._partitions.items() if one.stage == "assigned")

    def paused(self) -> list[TopicPartition]:
        """The partitions that are paused."""
        with self._lock:
            partitions = self._partitions.items()
            return sorted(tp for tp, one in partitions if one.fetch_position.paused and one.stage != "released")

    def positions(self) -> dict[TopicPartition, OffsetAndEpoch]:
        """The next offset of each partition, where it is known."""
        with self._lock:
            found = {tp: self._position(one) for tp, one in self._partitions.items() if one.stage != "released"}
            return {tp: position for tp, position in found.items() if position is not None}

    def _position(self, partition: TopicPartitionState) -> OffsetAndEpoch | None:
        batch = self.batch
        return partition.position if batch is None or batch.partition is not partition else batch.position

    # The application's thread: commits ---

    def with_epoch(self, tp: TopicPartition, offset: int) -> OffsetAndEpoch:
        """Returns an offset with the position's leader epoch. Beyond the position, that epoch would suggest a loss."""
        with self._lock:
            partition = self.get(tp)
            position = None if partition is None else self._position(partition)
            if position is None or offset > position.offset:
                return OffsetAndEpoch(offset)
            return OffsetAndEpoch(offset, position.epoch)

    def skipped_by_commit(self, tp: TopicPartition, offset: int) -> range:
        """Returns the unread offsets that a commit would skip if it is for records from before a divergence."""
        with self._lock:
            partition = self.get(tp)
            if partition is None or offset - 1 not in partition.replaced:
                return range(0)
            position = self._position(partition)
            return range(0) if position is None else range(position.offset, offset)

    def to_commit(self, *, in_hand: bool) -> dict[TopicPartition, OffsetAndEpoch]:
        """Returns the offsets that `commit()` without an argument commits: how far each partition was handed out.

        Args:
            in_hand: whether the records in hand are included. False for a commit in a callback, which cannot know how
                far these records are processed.
        """
        with self._lock:
            processed, found = self.processed(), {}
            for tp, at in self.positions().items():
                position = at if in_hand or tp not in self.in_hand else processed.get(tp)
                if position is not None and self._partitions[tp].position_exists:
                    found[tp] = position
            return found

    def unconfirmed(self) -> dict[TopicPartition, OffsetAndEpoch]:
        """Returns the positions that `to_commit` leaves out because the log may not have them, as after a seek.

        Only partitions that have handed out records count. If a seek's target is not known yet, the position before the
        seek is returned.
        """
        with self._lock:
            return {
                tp: position
                for tp, one in self._partitions.items()
                if one.handed_out and not one.position_exists and one.stage != "released"
                if (position := one.position or one.sought_from) is not None
            }

    def is_beyond(self, positions: Mapping[TopicPartition, OffsetAndEpoch]) -> bool:
        """Returns whether the consumer is ahead of these positions in some partition, counting the records in hand."""
        at = self.to_commit(in_hand=True)
        return any(tp not in positions or positions[tp].offset < one.offset for tp, one in at.items())

    def mark_processed(
        self, positions: Mapping[TopicPartition, OffsetAndEpoch], transaction: Transaction | None = None
    ) -> None:
        """Sets the processed offsets to those that the application commits, perhaps in a transaction."""
        with self._lock:
            batch = self.batch
            if batch is not None and batch.tp in positions:
                batch.processed_count = batch.handed_out
            for tp, position in positions.items():
                partition = self.get_owned(tp)
                if partition is not None:
                    partition.processed, partition.transaction = position, transaction

    def uncommitted(self) -> list[TopicPartition]:
        """Partitions that went to other members before all their handed-out records were committed."""
        with self._lock:
            self._uncommitted_reported = bool(self._uncommitted)
            return sorted(self._uncommitted)

    def unsettled(self, committed: Mapping[TopicPartition, int]) -> list[TopicPartition]:
        """Returns the given-up partitions whose records were not all committed, or only by a failed transaction.

        An open transaction may hold results of these records, which the next owner will process again. So unlike with
        `uncommitted`, a partition stays in the list after the application was told of it.
        """
        with self._lock:
            for tp, partition in self._partitions.items():
                if partition.stage == "released":  # no commit covers it, and `remove` may be still to come
                    self._note_uncommitted(tp, committed)
            return sorted(tp for tp, one in self._unsettled.items() if one is None or one.has_failed())

    # Uncommitted records, for `transaction_input` ---

    @property
    def is_iterating(self) -> bool:
        """Whether the last records were handed out by an iteration."""
        batch = self.batch
        return batch is not None and batch.in_iteration

    def _handed_out_below(self, partition: TopicPartitionState) -> float:
        """Returns where the rest of the batch in hand begins, if that batch is the partition's."""
        batch = self.batch
        return batch.position.offset if batch is not None and batch.partition is partition else inf

    def first_uncommitted(self, tp: TopicPartition, count: int) -> list[int]:
        """Returns the offsets of a partition's first `count` records that are handed out and not committed."""
        with self._lock:
            partition = self.get_owned(tp)
            if partition is None or partition.uncommitted is None:
                return []
            end = self._handed_out_below(partition)
            return list(takewhile(lambda offset: offset < end, islice(partition.uncommitted, count)))

    def find_replaced(self, tp: TopicPartition, timestamps: Mapping[int, int]) -> int | None:
        """Returns the offset of a record in whose place another record was handed out since, if there is such a record.

        Args:
            timestamps: of the records, by offset.
        """
        with self._lock:
            partition = self.get(tp)
            reread = {} if partition is None else partition.reread
            return next((offset for offset, at in timestamps.items() if reread.get(offset, at) != at), None)

    def count_uncommitted(self, beyond: Mapping[TopicPartition, OffsetAndEpoch] | None = None) -> int:
        """Returns how many records are handed out and not committed, without those that `beyond` would commit."""
        with self._lock:
            count = 0
            for tp, partition in self._partitions.items():
                if partition.uncommitted is not None and partition.handed_out and partition.stage != "released":
                    end = self._handed_out_below(partition)
                    count += partition.uncommitted.count_below(end)
                    if beyond is not None and tp in beyond:
                        count -= partition.uncommitted.count_below(min(end, beyond[tp].offset))
            return count

    def position_after(self, tp: TopicPartition, offset: int) -> OffsetAndEpoch:
        """Returns the position after an offset, and after the offsets without records that the consumer has passed."""
        with self._lock:
            partition = self.get(tp)
            if partition is not None and partition.position_exists and offset + 1 in partition.gap:
                position = self._position(partition)
                if position is not None and position.offset > offset and position.offset in partition.gap:
                    return position
            return self.with_epoch(tp, offset + 1)

    def on_committed(self, positions: Mapping[TopicPartition, OffsetAndEpoch]) -> None:
        """Notes that a commit has succeeded, or that its transaction has."""
        with self._lock:
            for tp, position in positions.items():
                partition = self._partitions.get(tp)
                if partition is not None and partition.uncommitted is not None:
                    partition.uncommitted.drop_below(int(min(position.offset, self._handed_out_below(partition))))
                    if partition.reread:
                        partition.reread = {at: time for at, time in partition.reread.items() if at >= position.offset}

    def withdraw_uncommitted(self) -> None:
        """Forgets all uncommitted records after a rewind, also those of partitions that went to other members."""
        with self._lock:
            self._uncommitted.clear()
            self._unsettled.clear()
            for tp, partition in self._partitions.items():
                if partition.handed_out and not self.first_uncommitted(tp, 1):
                    partition.transaction = None  # no record of it depends on a failed transaction
                elif partition.uncommitted is not None:
                    partition.uncommitted.drop_from(0)

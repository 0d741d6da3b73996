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

One object says from where a partition is fetched, and since when: its `FetchPosition`. Assignment, `seek`, `pause` and
`resume` each make a new one. A fetched batch names the `FetchPosition` that it was fetched for, and is dropped unless
that is still the partition's. A partition that goes and comes back has a new `TopicPartitionState`.

Records are *in hand* from when they are handed out. They are *processed*, and may be committed, once the application

- makes its next call of `poll`, or asks an iteration for the next record, or
- calls `commit`, which says itself what is processed.

Nothing else makes them so: not `close()`, not the end of a `with` block, not an iteration that is broken off.

An iteration takes its records from a plain list iterator, without a call into this module. So the client's thread reads
off that iterator how far it has come (`BatchInHand`): all its records but the last one are processed. Between two
records the iteration looks at `interrupted` alone: whether there is something to hear, or the session may be over.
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
    """Whether the `seek` says where the application had stopped, rather than moving within what it reads."""


class TopicPartitionState(msgspec.Struct, eq=False):
    """One partition, for as long as it is assigned."""

    stage: Literal["assigned", "revoked", "released"] = "assigned"
    topic_id: str = ""
    fetch_position: FetchPosition = msgspec.field(default_factory=FetchPosition)
    position: OffsetAndEpoch | None = None
    """The offset that is handed out next, but for a batch in hand, which knows that better. None: not known yet."""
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
    """The one that its last commit was put into."""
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
        """The position has been at an offset."""
        self.lowest_position = offset if self.lowest_position is None else min(self.lowest_position, offset)

    def was_handed_out(self, offset: int) -> bool:
        """Whether an offset can have been handed out since the partition was assigned."""
        return self.lowest_position is not None and self.lowest_position <= offset

    def advance(self, position: OffsetAndEpoch) -> None:
        """All before a position was handed out, or is no record."""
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
    """Whether an iteration takes its records. Then each record makes those before it processed."""
    processed_count: int = 0
    """How many records were handed out when it was last said what is processed."""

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
        """How far an iteration has processed the batch since the last call; None if no further."""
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
        """The next event. It stays in the queue until `begin`: Ctrl-C may come between."""
        with self._lock:
            while self.queue and not self.queue[0].partitions and self.queue[0].kind != "lost":
                self.queue.popleft()
            return self.queue[0] if self.queue else None

    def begin(self, event: RebalanceEvent) -> None:
        """The callback of an event begins."""
        with self._lock:
            if self.queue and self.queue[0] is event:  # else the member has lost everything just now
                self.queue.popleft()

    def withdraw_assignment(self, tp: TopicPartition) -> bool:
        """Drops a partition from an `assigned` event that is still waiting; whether there was one."""
        for event in self.queue:
            if event.kind == "assigned" and tp in event.partitions:
                event.partitions.remove(tp)
                return True
        return False


class SubscriptionState:
    """The partitions of one consumer, with their stages, positions and records in hand.

    Args:
        grouped: whether a group assigns the partitions.
        has_on_assigned, has_on_revoked: whether the application wants to hear of it, whatever it has in hand.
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
        """Partitions with records in hand, and where these begin. Each call begins with another, empty dict."""
        self.error: ZBrokerError | None = None
        """Why the member is out of its group; the application's next call raises it."""
        self.is_error_final = False
        """Whether every further call raises it, too: the member does not join again."""
        self.session_deadline = -inf if grouped else inf
        """The monotonic time from which nothing is handed out, unless a heartbeat moves it on."""
        self.idle_since: float | None = None
        """When the application's last call ended; None while it is in one, or has made none."""
        self.interrupted = False
        """Whether an iteration is to make a call before its next record."""
        self._has_on_assigned = has_on_assigned
        self._has_on_revoked = has_on_revoked
        self._lock = threading.RLock()  # a signal's handler may call, too
        self.events = RebalanceEvents(self._lock)
        self._partitions: dict[TopicPartition, TopicPartitionState] = {}
        self._uncommitted: dict[TopicPartition, None] = {}
        """Partitions that went to other members before all their handed-out records were committed."""
        self._uncommitted_reported = False
        """Whether the application has heard of these."""
        self._unsettled: dict[TopicPartition, Transaction | None] = {}
        """Partitions that were given up while a transaction may hold results of their records, until the next rewind.

        The value is the transaction that has their offsets, or None if some records were not committed at all.
        """
        self._lost_offsets: dict[TopicPartition, range] = {}
        """The offsets that each partition had handed out when the member was removed."""
        self._last_progress: tuple[BatchInHand | None, int] = (None, 0)
        """How far an iteration had come at the last look."""

    def get(self, tp: TopicPartition) -> TopicPartitionState | None:
        """The state of a partition; None where it is not this consumer's."""
        partition = self._partitions.get(tp)
        if partition is None and not self.grouped and tp.partition >= 0:
            with self._lock:
                return self._partitions.setdefault(tp, TopicPartitionState())
        return partition

    def get_owned(self, tp: TopicPartition) -> TopicPartitionState | None:
        """The state of a partition with which the application may still have to do."""
        partition = self.get(tp)
        return None if partition is None or partition.stage == "released" else partition

    # The client's thread: assignment ---

    def assign(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, TopicPartitionState]:
        """These may be handed out from now on; answers their new states."""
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
        """Nothing more of these is handed out; answers those that the application has nothing to do with."""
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
        """These are given back, and were committed so far."""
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
        """The member is out, or leaves: nothing is handed out any more. The application's next call raises `error`."""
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
        """Where a partition without a committed offset begins: everything before counts as processed."""
        with self._lock:
            partition = self._partitions.get(tp)
            if partition is not None and partition.processed is None:
                partition.processed = position

    def processed(self) -> dict[TopicPartition, OffsetAndEpoch]:
        """How far each partition is processed, of those that are not given back yet."""
        with self._lock:
            found = {tp: one.processed for tp, one in self._partitions.items() if one.processed is not None}
            batch = self.batch
            if batch is not None and self._partitions.get(batch.tp) is batch.partition:
                position = batch.processed()
                if position is not None:
                    found[batch.tp] = position
        return found

    def has_iterated(self) -> bool:
        """Whether an iteration has handed out a record since the last look: each is a call."""
        batch = self.batch
        progress = (batch, 0 if batch is None or not batch.in_iteration else batch.handed_out)
        before, self._last_progress = self._last_progress, progress
        return batch is not None and batch.in_iteration and before != progress

    def _is_ahead(self, partition: TopicPartitionState, done: int) -> bool:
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
        """The application calls `poll`, or asks for the next record: the records it had in hand are processed."""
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
        """`on_assigned` was interrupted: the next call runs it again."""
        with self._lock:
            assigned = {tp for one in self.events.queue if one.kind == "assigned" for tp in one.partitions}
            partitions = [tp for tp in event.partitions if tp not in assigned and self.get_owned(tp) is not None]
            if partitions:
                self.events.queue.appendleft(RebalanceEvent("assigned", partitions))

    def release(self, partitions: Iterable[TopicPartition]) -> None:
        """`on_revoked` has returned: the application has finished with these."""
        with self._lock:
            for tp in partitions:
                partition = self._partitions.get(tp)
                if partition is not None and partition.stage == "revoked":
                    partition.stage = "released"

    def take_error(self) -> ZBrokerError | None:
        """The error of a member that is out of its group. It is raised once, unless `is_error_final`."""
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
        """Whether something that was fetched is handed out.

        A partition below 0 stands for what concerns a topic as a whole.
        """
        with self._lock:
            if self.must_wait(now):
                return "wait"
            return "hand out" if tp.partition < 0 or self.is_current(tp, fetched_for) else "drop"

    def is_current(self, tp: TopicPartition, fetched_for: FetchPosition | None) -> bool:
        """Whether a partition may be handed out, and what was fetched for a position of it still counts."""
        partition = self.get(tp)
        return partition is not None and partition.stage == "assigned" and partition.fetch_position is fetched_for

    def take_in_hand(self, batch: BatchInHand, now: float, *, iterate: bool = False) -> BatchInHand | None:
        """Takes a batch in hand, unless something has happened to its partition since it was looked at.

        Args:
            iterate: whether an iteration takes its records, without a look at anything here but `interrupted`.
        """
        with self._lock:
            if self.grouped and self.check(batch.tp, batch.fetched_for, now) != "hand out":
                return None
            return self._hand_out(batch, iterate=iterate)

    def rest_in_hand(self, now: float, *, iterate: bool = False) -> BatchInHand | None:
        """The rest of the batch in hand, under the same conditions as a new batch; None if there is none."""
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
        """Has nothing in hand any more, to take the next batch; False while records of the last one are left."""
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
        """Nothing more of the batch in hand is handed out, nor by an iteration that is under way."""
        with self._lock:
            batch = self.batch
            if batch is not None:
                partition = batch.partition
                partition.processed = batch.processed() or partition.processed
                partition.advance(batch.position)
                self.batch = None  # not before its position is kept: Ctrl-C may come between
                batch.records.clear()  # a list iterator ends with its list

    def advance(self, tp: TopicPartition, position: OffsetAndEpoch) -> None:
        """A partition's position moves on without a record, perhaps into another leader epoch."""
        with self._lock:
            partition = self.get(tp)
            if partition is not None:
                first = (partition.position or position).offset
                partition.gap = range(partition.gap.start if first in partition.gap else first, position.offset + 1)
                partition.advance(position)
                if tp not in self.in_hand:  # then all before it is processed
                    partition.processed = position

    def set_position(self, tp: TopicPartition, offset: int, *, exists: bool = True) -> None:
        """Sets a position where nothing was handed out; what is processed stays as it is.

        Args:
            exists: False where the log may not have the offset, or has it not: then `commit` leaves it out.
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
        """A partition is read from there; False where it is not this consumer's.

        Args:
            rewinds: whether it begins anew, as if it was assigned just now with that offset committed.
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
        """Pauses a partition, or lets it go on from where it was; False where nothing changes."""
        with self._lock:
            partition = self.get_owned(tp)
            if partition is None or partition.fetch_position.paused == paused:
                return False
            self._forget_fetched(partition)
            self._set_fetch_position(partition, paused=paused)
            return True

    def _set_fetch_position(self, partition: TopicPartitionState, *, paused: bool) -> None:
        """Fetches a partition from its position on; batches that were fetched before do not count."""
        before, position = partition.fetch_position, partition.position
        start, epoch = (before.start, -1) if position is None else position
        from_seek = before.from_seek and start == before.start  # else it was read from there
        partition.fetch_position = FetchPosition(start, epoch, paused, from_seek, before.sought_at, before.resumes)

    def _forget_fetched(self, partition: TopicPartitionState) -> None:
        """Drops the rest of the batch in hand if it is of this partition; the position stays."""
        if self.batch is not None and self.batch.partition is partition:
            self.drop_batch()

    def owned(self) -> list[TopicPartition]:
        """The partitions with which the application may still have to do."""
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
        """What `commit()` covers: how far each partition was handed out.

        Args:
            in_hand: whether that includes what is in hand. It does when the application says so, and not where a
                callback commits: it cannot know how far the records in hand are processed.
        """
        with self._lock:
            processed, found = self.processed(), {}
            for tp, at in self.positions().items():
                position = at if in_hand or tp not in self.in_hand else processed.get(tp)
                if position is not None and self._partitions[tp].position_exists:
                    found[tp] = position
            return found

    def unconfirmed(self) -> dict[TopicPartition, OffsetAndEpoch]:
        """The partitions that `to_commit` leaves out after a seek, though they have handed out records."""
        with self._lock:
            return {
                tp: position
                for tp, one in self._partitions.items()
                if one.handed_out and not one.position_exists and one.stage != "released"
                if (position := one.position or one.sought_from) is not None
            }

    def is_beyond(self, positions: Mapping[TopicPartition, OffsetAndEpoch]) -> bool:
        """Whether a commit of these would leave out some of what a commit of everything covers."""
        at = self.to_commit(in_hand=True)
        return any(tp not in positions or positions[tp].offset < one.offset for tp, one in at.items())

    def mark_processed(
        self, positions: Mapping[TopicPartition, OffsetAndEpoch], transaction: Transaction | None = None
    ) -> None:
        """The application says itself how far partitions are processed."""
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
        """As `uncommitted`, for a transaction: it may hold their results, whatever the application has heard."""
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

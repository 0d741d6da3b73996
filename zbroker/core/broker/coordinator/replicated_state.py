"""Keeps a coordinator's state in the records of a partition, so that another replica can take over after a failure.

Every replica replays the committed records into a `StateMachine`, which knows what they mean. The partition's leader
also makes decisions. It applies their records at once, so that the next decision sees them, appends them, and answers
only once they are committed. If it loses the leadership, its state may have records that the log will never have, so it
drops the state and replays the log. Groups, queues and transactions all work this way (`group_shard` and the like).
Kafka calls this the coordinator runtime.

========= ======================================== ========= ==========================================================
state     on                                       next      effect
========= ======================================== ========= ==========================================================
following more is committed                        following it is read, and replayed
following this node leads, and all that was in its leading   `on_loaded`: decisions are made from now on
          log is committed and replayed
following what was replayed is not in the log      following `reset`; the log is read from its start
following records are damaged                      following it waits until they are mended; where nobody else can
                                                             lead, they are stepped over
leading   `propose`                                leading   records are appended; answers follow the commit
leading   the node leads no more                   following `on_unloaded`, and requests are refused; what was applied
                                                             and may not be committed is dropped, as above
leading   an append is not kept                    following the same; it leads again when all is read
any       stop                                     stopped   requests are refused; nothing is taken any more
========= ======================================== ========= ==========================================================

An answer is given once all that was in the log when it was decided is committed. Where none of that was appended for
its request, this node is confirmed as the leader first (`linearizable_reads`). So no answer comes from a node that was
deposed before it was asked.

To keep another kind of state, write a class like this one for locks, whose records have a lock's name as their key:

    class Locks:
        is_idle = True  # nothing is due by time

        def __init__(self, partition, respond):
            self.held = set()
            self.replicated = partition.listener = ReplicatedState(partition, self, respond, kind="lock")

        def lock(self, requester, name, wall):
            self.replicated.check_loaded()
            if name in self.held:
                self.replicated.propose(([], [(requester, "taken")]), wall)
            else:
                self.held.add(name)  # the next request sees it at once
                self.replicated.propose(([(0, name, b"", [])], [(requester, "yours")]), wall)

        def reset(self):
            self.held = set()

        def replay(self, record):
            self.held.add(record[1])

        def on_loaded(self):
            pass

        def on_unloaded(self):
            return []  # no request waits here

        def on_tick(self, now):
            return [], []
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

import msgspec

from zbroker.core.broker.interfaces import Response
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.log.events import ReadDone
from zbroker.core.log.os_errors import full_error
from zbroker.core.replication.leader import Leader
from zbroker.errors import (
    DataDamaged,
    NotCoordinator,
    NotReady,
    OffsetOutOfRange,
    RequestTimedOut,
    ShuttingDown,
    UnsupportedVersion,
    ZBrokerError,
)
from zbroker.protocol.batch import EncodedRecord, decode_records, encode_batch, iter_batches

READ_BYTES = 64 << 10
"""Bytes of the log that are replayed in one go: a few ms of work."""
BATCH_BYTES = 256 << 10
"""Bytes of records that one batch has at most; a decision with more becomes several batches, in order."""
COMMIT_TIMEOUT_MS = 10_000
"""How long an answer waits for what it depends on to be committed."""

Requester = Any
"""Where a reply goes. Its type is the state machine's choice."""


Decisions = tuple[Sequence[EncodedRecord], Sequence[tuple[Requester, Response]]]
"""Records, which are applied already, and answers to give once they are committed."""


class StateMachine(Protocol):
    """What records mean, and what is decided on them while this node leads."""

    @property
    def is_idle(self) -> bool:
        """While this node leads: whether nothing is due by time."""

    def reset(self) -> None:
        """Forgets all records: they are replayed from the first."""

    def replay(self, record: EncodedRecord) -> None:
        """Applies a committed record.

        Raises:
            UnsupportedVersion: a newer version of zbroker wrote it. Nothing is decided here then.
        """

    def on_loaded(self) -> None:
        """This node leads, and every record is applied: decisions may be made."""

    def on_unloaded(self) -> Iterable[Requester]:
        """No more decisions. Returns the requests that are still to be decided on; they are refused."""

    def on_tick(self, now: int) -> Decisions:
        """About every 100 ms while this node leads. Returns what is decided by then."""


class _DelayedResponse(msgspec.Struct, eq=False):
    """One answer. `end`: all below this offset must be committed first. `appended`: some of it for this answer."""

    requester: Requester
    response: Response
    end: int
    appended: bool
    deadline: int


class ReplicatedState:
    """One partition's state on one node. See the module.

    Attributes:
        machine: what the records mean.
        is_loaded: this node leads, and has applied every record: requests are taken.
    """

    def __init__(
        self, partition: Partition, machine: StateMachine, respond: Callable[[Requester, Response], None], *, kind: str
    ) -> None:
        """
        Args:
            respond: sends an answer.
            kind: what the state is of, in the singular, for sentences.
        """
        self.machine = machine
        self.is_loaded = False
        self._partition = partition
        self._respond = respond
        self._kind = kind
        self._leader: Leader | None = None
        self._delayed: deque[_DelayedResponse] = deque()
        self._confirming: dict[_DelayedResponse, None] = {}
        self._applied, self._applied_epoch = 0, -1
        """Where the log goes on after what is applied, and the leader epoch of the last record before that."""
        self._generation = 0
        """Grows with every reset: what was read before one is not applied after it."""
        self._replay_end: int | None = None
        """Where the log ended when the replay began."""
        self._is_reading = False
        self._damaged_until = -1
        self._stopped = False
        self._error: ZBrokerError | None = None

    # Decisions ---

    def check_loaded(self) -> None:
        """Raises an error unless this node leads, and has replayed the log, so that it may make decisions.

        Raises:
            NotReady, NotLeader, ShuttingDown, UnsupportedVersion: with a sentence that says what to do.
        """
        if self._error is not None:
            raise self._error
        if self._stopped:
            raise ShuttingDown(f"the node is stopping; another coordinates its {self._kind}s")
        self._partition.check_readable()
        if not self.is_loaded:
            raise NotReady(
                f"this node leads {self._partition.name} and is reading it, to know its {self._kind}s; try again in a "
                "moment"
            )

    @property
    def has_replayed(self) -> bool:
        """Whether the records are applied that the log had when the replay began."""
        end = self._replay_end
        return end is not None and self._applied >= min(end, self._partition.log.end_offset)

    def append_error(self) -> ZBrokerError | None:
        """Returns the error that keeps records from being appended now, or None."""
        partition = self._partition
        if partition.log.full:
            return full_error(partition.log.limit_error)
        if partition.leader is not None and len(partition.leader.isr) < partition.settings.min_insync:
            return partition.not_enough_replicas_error()
        return None

    def propose(self, decisions: Decisions, wall: int) -> None:
        """Appends the records, and gives the answers once they are committed."""
        self._propose(decisions, wall)
        self._respond_committed()

    def answer_when_sure(self, requester: Requester, response: Response) -> None:
        """Answers without appending, once the log is committed and this node is confirmed as the leader."""
        self.propose(([], [(requester, response)]), wall=0)

    def _propose(self, decisions: Decisions, wall: int) -> None:
        records, answers = decisions
        if records:
            self._append(records, wall)
        end, deadline = self._partition.log.end_offset, self._partition.now + COMMIT_TIMEOUT_MS
        for requester, response in answers:
            self._delayed.append(_DelayedResponse(requester, response, end, bool(records), deadline))

    def _append(self, records: Iterable[EncodedRecord], wall: int) -> None:
        batch: list[EncodedRecord | None] = []
        size = 0
        for record in records:
            length = len(record[1] or b"") + len(record[2] or b"")
            if batch and size + length > BATCH_BYTES:
                self._append_batch(batch, wall)
                batch, size = [], 0
            batch.append(record)
            size += length
        self._append_batch(batch, wall)
        self._note_applied(self._partition.log.end_offset)

    def _append_batch(self, records: list[EncodedRecord | None], wall: int) -> None:
        self._partition.append(memoryview(encode_batch(records, base_timestamp=wall, max_timestamp=wall)), wall)

    # Answers ---

    def _respond_committed(self) -> None:
        """Gives every answer that depends on what is committed by now."""
        while self._delayed and self._leader is not None and self._delayed[0].end <= self._leader.high_watermark:
            delayed = self._delayed.popleft()
            if delayed.appended:
                self._respond(delayed.requester, delayed.response)
            else:
                self._respond_when_confirmed(delayed)

    def _respond_when_confirmed(self, delayed: _DelayedResponse) -> None:
        def on_confirmed(error: ZBrokerError | None) -> None:
            del self._confirming[delayed]
            if error is None:
                self._respond(delayed.requester, delayed.response)
            else:
                refusal = NotCoordinator(f"this node may not coordinate the {self._kind} any more: {error}")
                self._respond(delayed.requester, refusal)

        self._confirming[delayed] = None
        self._partition.when_leadership_confirmed(on_confirmed)

    def unconfirmed_for(self, now: int) -> int:
        """Returns the age in ms of the oldest answer that waits for the leadership to be confirmed; 0 if none does."""
        return now + COMMIT_TIMEOUT_MS - next(iter(self._confirming)).deadline if self._confirming else 0

    def _refuse_delayed(self, now: int) -> None:
        """Refuses the answers that can no longer be committed, and those that have waited for too long."""
        while self._delayed:
            error = self.append_error()
            if error is None and self._delayed[0].deadline + self._partition.allowance() <= now:
                error = RequestTimedOut(f"the replicas of {self._partition.name} did not answer in time")
            if error is None:
                return
            delayed = self._delayed.popleft()
            error.outcome_unknown = delayed.appended
            self._respond(delayed.requester, error)

    # What happens to the partition ---

    @property
    def is_idle(self) -> bool:
        """Whether nothing is due by time, no request waits, and nothing is to be read."""
        if self.is_loaded:
            return self.machine.is_idle and not self._delayed
        return self._leader is None and not self._is_reading and self._applied >= self._partition.high_watermark

    def on_partition_changed(self) -> None:
        """Follows a change of the partition's role or high watermark: gives the answers that are due, or replays."""
        former, self._leader = self._leader, self._partition.leader
        if former is not None and former is not self._leader:
            self._on_lost()
        if self.is_loaded:
            self._respond_committed()
        else:
            self._replay()

    def on_append_failed(self, error: ZBrokerError) -> None:
        """Drops the state and replays the log, since some applied records could not be written."""
        self._on_lost(error)

    def on_tick(self, now: int, wall: int) -> None:
        """About every 100 ms."""
        if self.is_loaded:
            self._propose(self.machine.on_tick(now), wall)
            self._refuse_delayed(now)
            self._respond_committed()
        else:
            self._skip_damage()  # the replica has just looked whether another should lead
            self._replay()

    def stop(self) -> None:
        """The node is stopping, or the partition ends."""
        self._stopped = True
        self._unload(
            lambda appended: ShuttingDown(
                f"the node is stopping; another coordinates its {self._kind}s", outcome_unknown=appended
            )
        )

    def _on_lost(self, failed: ZBrokerError | None = None) -> None:
        """This node does not lead any more, or an append failed: what was decided may not be in the log."""

        def make_error(appended: bool) -> ZBrokerError:
            if appended and failed is not None:
                return failed
            name = self._partition.name
            return NotCoordinator(f"this node does not lead {name} any more", outcome_unknown=appended)

        if self.is_loaded:
            self._unload(make_error)
            self._reset()
            self._replay()

    def _unload(self, make_error: Callable[[bool], ZBrokerError]) -> None:
        """Ends the decisions, and refuses every request that is not answered.

        Args:
            make_error: is given whether records were appended for the request.
        """
        if self.is_loaded:
            self.is_loaded = False
            for requester in self.machine.on_unloaded():
                self._respond(requester, make_error(False))
            while self._delayed:
                delayed = self._delayed.popleft()
                self._respond(delayed.requester, make_error(delayed.appended))

    # Following ---

    def _replay(self) -> None:
        """Reads what is committed and not applied; at the end of it, a leader takes over."""
        partition, leader = self._partition, self._leader
        log = partition.log
        if self._is_reading or self._stopped or self._error is not None or log.state != "open":
            return
        if self._applied > log.end_offset or (
            self._applied > log.start_offset and log.epoch_at(self._applied - 1) != self._applied_epoch
        ):
            self._reset()
        if self._applied < log.start_offset:
            self._reset()
            self._applied = log.start_offset
        if self._replay_end is None:
            self._replay_end = log.end_offset
        if self._applied < partition.high_watermark:
            self._is_reading = True
            partition.pending_reads += 1
            generation = self._generation
            log.reader.read(
                lambda event: self._on_read(event, generation), self._applied, READ_BYTES, partition.high_watermark
            )
        elif leader is not None and leader.knows_end and self._applied >= log.end_offset:
            self.is_loaded = True
            self.machine.on_loaded()

    def _on_read(self, event: ReadDone, generation: int) -> None:
        self._is_reading = False
        if generation == self._generation:
            match event.error:
                case None if event.next_offset <= self._applied:
                    return  # it is not written yet
                case None:
                    self._apply(event)
                case OffsetOutOfRange():
                    self._reset()
                case DataDamaged(details={"next": int(following)}):
                    self._damaged_until = following
                    return
                case _:
                    return  # tried again with the next tick
        self._replay()

    def _apply(self, event: ReadDone) -> None:
        try:
            for at, header in iter_batches(event.chunk):
                if not header.is_control:
                    for offset, record in enumerate(decode_records(event.chunk, at, header), header.base_offset):
                        if record is not None and offset >= self._applied:
                            self.machine.replay(record)
        except UnsupportedVersion as error:
            self._error = error
        else:
            self._note_applied(event.next_offset)

    def _skip_damage(self) -> None:
        """Skips damaged records if this node leads. No other replica has them then, and the remainder is of use."""
        following, self._damaged_until = self._damaged_until, -1
        if self._leader is not None and following > self._applied:
            self._note_applied(following)

    def _note_applied(self, offset: int) -> None:
        self._applied = offset
        self._applied_epoch = self._partition.log.epoch_at(offset - 1)

    def _reset(self) -> None:
        self._generation += 1
        self._replay_end = None
        self.machine.reset()
        self._applied, self._applied_epoch = 0, -1

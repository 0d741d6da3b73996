"""Runs the transactional ids of one partition of `__transactions` on one node.

Every replica of that partition builds the ids' state from its records. While this node leads the partition, it is their
coordinator: this module passes each request to a `TransactionCoordinator`, which decides, and hands the resulting
records and answers to `ReplicatedState`, which appends the records and answers once they are committed.

A transaction's markers are sent only once the decision to commit or abort is itself committed. Otherwise a new
coordinator could decide differently, after some partitions had got their markers.

A request is *held* for up to `HOLD_MS`, instead of being refused as busy, while the markers of its id's previous
transaction are under way. So is a commit while a backup has paused commits to get a consistent cut.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from zbroker.core.broker.coordinator.crashes import follows_crash_of_all
from zbroker.core.broker.coordinator.replicated_state import Decisions, ReplicatedState
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.transactions.coordinator import TransactionCoordinator
from zbroker.core.transactions.records import Transaction, decode
from zbroker.errors import TransactionBusy, ZBrokerError
from zbroker.protocol.batch import EncodedRecord
from zbroker.protocol.messages import PauseCommitsReply
from zbroker.protocol.peer_messages import Marker, Target

HOLD_MS = 5000
"""How long a request waits for the markers of the transaction before, or for the end of a pause."""
PAUSE_MS = 1000
"""How long a pause of commits lasts unless it is renewed. A backup that dies delays commits by no more than this."""

Decide = Callable[[TransactionCoordinator], Any]
"""Returns the answer to a request, or raises its refusal."""
OnAnswer = Callable[[Any], None]
"""Is given that answer, or an error."""
SendMarkers = Callable[[Marker, list[Target], Callable[[bool, int], None], int], None]
"""See `TransactionMarkers.send`."""


class _Held(NamedTuple):
    decide: Decide
    on_answer: OnAnswer
    deadline: int


class TransactionShard:
    """See the module.

    Attributes:
        transactions: as far as they are applied: committed records, and while this node coordinates, all.
        coordinator: the decisions, while this node coordinates.
    """

    def __init__(
        self,
        partition: Partition,
        *,
        wall: Callable[[int], int],
        send_markers: SendMarkers,
        new_producer_id: Callable[[int], int],
        on_loaded: Callable[[int], None],
        had_clean_shutdown: Callable[[], bool],
        report: ReportEvent,
    ) -> None:
        self.partition = partition
        self._had_clean_shutdown = had_clean_shutdown
        self.transactions: dict[str, Transaction] = {}
        self.coordinator: TransactionCoordinator | None = None
        self._replicated = partition.listener = ReplicatedState(
            partition, self, lambda on_answer, answer: on_answer(answer), kind="transaction"
        )
        self._wall, self._send_markers, self._new_producer_id = wall, send_markers, new_producer_id
        self._on_loaded, self._report = on_loaded, report
        self._held: dict[str, list[_Held]] = {}
        self._paused_until = 0
        self._loaded_offset = 0

    # Requests ---

    def handle(self, name: str, decide: Decide, on_answer: OnAnswer, now: int) -> None:
        """Lets a request about an id be decided; it is answered now or later.

        Raises:
            NotLeader, NotReady, ShuttingDown: nothing is decided here, or not yet.
        """
        self._replicated.check_loaded()
        self.partition.wake(now)
        self._replicated.propose(self._decide({name: [_Held(decide, on_answer, now + HOLD_MS)]}), self._wall(now))

    def pause_commits(self, on_answer: OnAnswer, now: int, *, resume: bool) -> None:
        """Begins, renews or ends a pause of commits. Raises the errors of `handle`."""

        def decide(coordinator: TransactionCoordinator) -> PauseCommitsReply:
            coordinator.is_paused = not resume
            self._paused_until = now + PAUSE_MS
            # Each commit takes an offset, so a coordinator that is loaded again never counts from a lower number.
            return PauseCommitsReply(
                leader_epoch=self.partition.replica.epoch,
                commit_counter=self._loaded_offset + coordinator.commits,
                committing=coordinator.count_committing(),
            )

        self.handle("", decide, on_answer, now)
        if resume and self._held:
            self._replicated.propose(self._decide(self._take_held()), self._wall(now))

    def _take_held(self) -> dict[str, list[_Held]]:
        held = self._held
        self._held = {}
        return held

    def _decide(self, requests: dict[str, list[_Held]], *, is_tick: bool = False) -> Decisions:
        coordinator, now = self.coordinator, self.partition.now
        assert coordinator is not None
        coordinator.run_time = self.partition.cluster_clock.stamp_at(now)
        coordinator.refusal = self._replicated.append_error()
        answers: list[tuple[OnAnswer, Any]] = []
        for name, waiting in requests.items():
            for request in waiting:
                try:
                    answers.append((request.on_answer, request.decide(coordinator)))
                except ZBrokerError as error:
                    if isinstance(error, TransactionBusy) and now < request.deadline:
                        self._held.setdefault(name, []).append(request)
                    else:
                        answers.append((request.on_answer, error))
        if is_tick:
            with suppress(ZBrokerError):
                coordinator.on_tick()
        # Answers go first: a producer takes longer to fill its next batch than the markers take.
        answers += [(partial(self._release, coordinator, name), None) for name in coordinator.decided]
        coordinator.decided = []
        return coordinator.take_records(), answers

    # Markers ---

    def _release(self, coordinator: TransactionCoordinator, name: str, error: ZBrokerError | None) -> None:
        """Sends a transaction's markers once its decision is committed. After an error, that is tried again later."""
        if coordinator is not self.coordinator:
            return
        if error is not None:
            coordinator.decided.append(name)
            self.partition.resume_ticks()
            return
        transaction = self.transactions[name]
        if transaction.is_ending and (marker := transaction.marker) is not None:
            on_done = partial(self._on_markers_sent, coordinator, name, marker)
            self._send_markers(marker, transaction.targets(), on_done, self.partition.now)

    def _on_markers_sent(
        self, coordinator: TransactionCoordinator, name: str, marker: Marker, are_confirmed: bool, now: int
    ) -> None:
        if not are_confirmed:
            coordinator.decided.append(name)  # they leave again once this node is confirmed as the leader
        elif coordinator is self.coordinator:
            self.partition.wake(max(now, self.partition.now))
            coordinator.complete(name, marker)
            if name in self._held:
                self._replicated.propose(self._decide({name: self._held.pop(name)}), self._wall(now))

    # The state machine ---

    @property
    def is_idle(self) -> bool:
        """Whether there is no id to watch over."""
        return not self.transactions

    def reset(self) -> None:
        """The state begins anew."""
        self.transactions = {}

    def replay(self, record: EncodedRecord) -> None:
        """Applies a committed record."""
        name, transaction = decode(record[1], record[2])
        self.transactions.pop(name, None)
        if transaction is not None:
            self.transactions[name] = transaction

    def on_loaded(self) -> None:
        """This node coordinates from now on, and sends the markers that are not known to have arrived."""
        partition, now = self.partition, self.partition.now
        self._loaded_offset = partition.log.end_offset
        self.coordinator = TransactionCoordinator(
            self.transactions, leader_epoch=partition.replica.epoch, run_time=partition.cluster_clock.stamp_at(now),
            may_lack_records=partition.lost_from >= 0, new_producer_id=lambda: self._new_producer_id(partition.now),
            report=self._report,
        )  # fmt: skip
        if follows_crash_of_all(partition, had_clean_shutdown=self._had_clean_shutdown()):
            # The crash may have lost a part of any transaction, so each id is marked `may_be_partial`.
            self.coordinator.doubt_transactions()
        partition.resume_ticks()
        self._on_loaded(now)

    def on_unloaded(self) -> Iterable[OnAnswer]:
        """This node coordinates no more. Returns the requests that are held."""
        self.coordinator = None
        return [request.on_answer for waiting in self._take_held().values() for request in waiting]

    def on_tick(self, now: int) -> Decisions:
        """Ends what has waited, or was open, for too long."""
        assert self.coordinator is not None
        if self.coordinator.is_paused and now >= self._paused_until:
            self.coordinator.is_paused = False
            return self._decide(self._take_held(), is_tick=True)
        late = [name for name, waiting in self._held.items() if waiting[0].deadline <= now]
        return self._decide({name: self._held.pop(name) for name in late}, is_tick=True)

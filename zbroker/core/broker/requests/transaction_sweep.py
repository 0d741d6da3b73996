"""Ends the transactions in this node's partitions and groups that no coordinator is going to end.

An open transaction holds back all readers of its partition until its marker comes. The marker, or the coordinator's
record of the transaction, can be lost when an operator gives up a disk (`accept-loss`). The transaction would then stay
open for ever.

So every `SWEEP_MS` the node lists the open transactions where it leads. It asks about those that were already open in
the previous sweep. Neither a log nor a group knows a transactional id, so it asks every coordinator, by producer id. If
one has recorded a decision, that marker is written. If one still has the transaction open, nothing happens. A
transaction is aborted only if all coordinators have answered, and none knows it.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from zbroker.core.broker.coordinator.group_service import GroupService
from zbroker.core.broker.coordinator.transaction_service import TransactionService
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.core.broker.partitions.replica_manager import ReplicaManager
from zbroker.core.broker.requests.transaction_markers import TransactionMarkers
from zbroker.core.broker.requests.transactional_produce import record_lost_transaction
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.errors import ZBrokerError
from zbroker.protocol.peer_messages import GROUP, FindOutcomes, Marker, Unfinished
from zbroker.shared.topics import TRANSACTIONS_TOPIC

SWEEP_MS = 60_000
HURRIED_MS = 1000
"""While a producer waits for a lost marker. Its timeout would make the coordinator forget that marker."""
ASKED_MAX = 10_000


class _Open(NamedTuple):
    """An open transaction. `decision`: in a partition the least that ends it, in a group its number."""

    unfinished: Unfinished
    decision: int

    def is_ended_by(self, marker: Marker) -> bool:
        if self.unfinished.target[1] == GROUP:
            return marker.number == self.decision
        return marker.decision >= self.decision


class TransactionSweep:
    """See the module."""

    def __init__(
        self,
        quorum: MetadataQuorum,
        replica_manager: ReplicaManager,
        *,
        groups: GroupService,
        transactions: TransactionService,
        markers: TransactionMarkers,
        report: ReportEvent,
    ) -> None:
        self._quorum, self._replica_manager, self._groups = quorum, replica_manager, groups
        self._transactions, self._markers, self._report = transactions, markers, report
        self._seen: dict[_Open, str] = {}
        self._last_sweep = -SWEEP_MS

    def on_tick(self, now: int) -> None:
        """About every 100 ms."""
        is_due = now - self._last_sweep >= (HURRIED_MS if self._transactions.is_marker_missed else SWEEP_MS)
        if not is_due or (topic := self._quorum.cluster_state.topic_by_name(TRANSACTIONS_TOPIC)) is None:
            return
        self._last_sweep, self._transactions.is_marker_missed = now, False
        before, self._seen = self._seen, self._find_open()
        old = [each for each in self._seen if each in before][:ASKED_MAX]
        unanswered, known = set(range(len(topic.partitions))), dict[int, Marker | None]()

        def on_answer(number: int, answer: dict[int, Marker | None] | ZBrokerError, now: int) -> None:
            if isinstance(answer, dict):
                known.update(answer)
                unanswered.discard(number)
                if answer or not unanswered:
                    self._end(old, known, now, all_answered=not unanswered)

        question = FindOutcomes([each.unfinished for each in old])
        for number in range(len(topic.partitions)) if old else ():
            self._transactions.ask(number, question, partial(on_answer, number), now)

    def _find_open(self) -> dict[_Open, str]:
        """What is open where this node leads, each with the name of its place."""
        found = {}
        for partition in self._replica_manager:
            if partition.leads and partition.log.state == "open" and partition.log.producers.transactions:
                for producer_id, state in partition.log.producers.open_transactions().items():
                    unfinished = Unfinished(producer_id, state.epoch, (partition.topic_id, partition.number))
                    found[_Open(unfinished, state.decision + 1)] = partition.name
        for unfinished, number in self._groups.pending():
            found[_Open(unfinished, number)] = f"group {unfinished.target[0]!r}"
        return found

    def _end(self, old: list[_Open], known: dict[int, Marker | None], now: int, *, all_answered: bool) -> None:
        still_open = self._find_open()  # a marker that has come meanwhile voids the answers
        for place, each in enumerate(old):
            marker = known.get(place)
            if each not in still_open or (place in known and marker is None):
                continue
            if marker is not None and each.is_ended_by(marker):
                self._markers.write(marker, [each.unfinished.target], lambda _: None, now)
            elif all_answered:
                self._abort_as_lost(each, still_open[each], now)

    def _abort_as_lost(self, lost: _Open, place: str, now: int) -> None:
        producer_id, epoch, target = lost.unfinished
        partition = None if target[1] == GROUP else self._replica_manager.find(*target)

        def abort(now: int) -> None:
            self._report("transaction_lost", producer_id=producer_id, place=place)
            self._markers.write(Marker(producer_id, epoch, False, lost.decision), [target], lambda _: None, now)

        if partition is None:
            abort(now)
            return

        def on_confirmed(error: ZBrokerError | None) -> None:
            state = partition.log.producers.transactions.get(producer_id)
            if error is None and state is not None and state.decision < lost.decision:
                record_lost_transaction(partition, producer_id)
                abort(partition.now)

        # A deposed leader lacks the markers that its successor has.
        partition.wake(now)
        partition.when_leadership_confirmed(on_confirmed)

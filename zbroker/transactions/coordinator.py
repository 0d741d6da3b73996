"""What the leader of one partition of `__transactions` decides. It never waits, and sends nothing.

========== ==================================== ========== ============================================================
state      on                                   next       effect
========== ==================================== ========== ============================================================
idle       init                                 idle       the next epoch, which fences every earlier instance
idle       add                                  open       the next number; the timeout begins
open       add                                  open       remembers partitions and groups
open       commit                               committing the next epoch, unless the client keeps its own
open       abort, init, timeout, an operator    aborting   the same; markers leave once the record is committed
idle       abort                                aborting   the same, without markers: a late batch opens nothing
committing every marker is confirmed            idle       the outcome is kept for repeated requests
aborting   every marker is confirmed            idle       the same
any        add or init while markers are due    same       `TransactionBusy`: the caller holds the request
idle       nothing for `EXPIRE_IDS_MS`          idle       the id is forgotten
========== ==================================== ========== ============================================================

The step to `idle` needs no record in time, since a new leader only sends the markers again. So it is written with the
id's next record, or `COMPLETE_MS` later, and a busy producer pays no flush for it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import nsmallest
from itertools import chain, islice, takewhile

from msgspec.structs import replace

from zbroker.errors import (
    InvalidRequest,
    InvalidTransactionState,
    ProducerFenced,
    TransactionAborted,
    TransactionBusy,
    UnknownTransaction,
    ZBrokerError,
)
from zbroker.protocol.batch import EncodedRecord
from zbroker.protocol.messages import AbortTransaction, EndTransaction, InitProducerId, ListTransactions
from zbroker.protocol.peer_messages import GROUP, CheckTransaction, Marker, Target, Unfinished
from zbroker.reserve import RESERVE_ADVICE, users_share
from zbroker.transactions.records import Cause, Producer, Transaction, encode
from zbroker.units import format_duration

EPOCH_MAX = 32_766
"""The highest epoch of a producer. Kafka's have 16 bits, and a marker needs one more."""
EXPIRE_IDS_MS = 7 * 86_400_000
IDS_KEPT = 10_000
"""An id with at most one transaction is forgotten behind so many newer ones: Flink has one for each checkpoint."""
IDS_MAX = 50_000
"""The most ids in one partition of the internal topic."""
COMPLETE_MS = 1000
TARGETS_MAX = 10_000
"""Partitions and groups of one transaction: each of its records lists them all."""
REQUEST_IDS_KEPT = 4
TICK_RECORDS_MAX = 100
"""Ids that one tick aborts, completes or forgets, each."""
LISTED_MAX = 1000


class TransactionCoordinator:
    """See the module. A decision changes `transactions` at once, and leaves its record for `take_records`.

    Attributes:
        transactions: by id, in the order of their last records.
        unfinished: the ids that are not idle.
        decided: the ids whose markers are to leave once all records so far are committed; the caller empties it.
        run_time: the cluster's, ms; set by the caller.
        refusal: why no record can be written now; set by the caller.
    """

    def __init__(
        self,
        transactions: dict[str, Transaction],
        *,
        leader_epoch: int,
        run_time: int,
        may_lack_records: bool,
        new_producer_id: Callable[[], int],
        report: Callable[..., None],
    ) -> None:
        """
        Args:
            may_lack_records: this leader's election was unclean.
            new_producer_id: may raise an error after which a retry helps.
        """
        self.transactions = transactions
        self.unfinished = {name: None for name, each in transactions.items() if each.state != "idle"}
        self.decided = [name for name in self.unfinished if transactions[name].is_ending]
        self.run_time = run_time
        self.refusal: ZBrokerError | None = None
        self._least_decision = leader_epoch << 32
        self._new_producer_id = new_producer_id
        self._report = report
        self._changed: dict[str, Transaction | None] = {}
        self._completed: dict[str, int] = {}
        """Ids that are idle without a record of that, each with the run time since when."""
        self._doubted = {each.producer[0] for each in transactions.values()} if may_lack_records else set()
        """Producer ids of which partitions may know a higher epoch, and would fence the next."""
        for name in self.unfinished:  # a restart of the cluster loses some run time, which must not delay a timeout
            transactions[name] = replace(transactions[name], started=min(transactions[name].started, run_time))

    # Producers ---

    def init(self, request: InitProducerId, *, spares_reserve: bool = False) -> Producer:
        """Gives the id to a new instance, or a new epoch to the present one.

        Args:
            spares_reserve: a new id may not come out of the administrators' reserve.
        """
        name, request_id = request.transactional_id, request.request_id
        named = (request.producer_id, request.producer_epoch) if request.producer_id >= 0 else None
        old = self.transactions.get(name)
        if old is None:
            self._check_room(spares_reserve=spares_reserve)
            old = Transaction((self._new_producer_id(), -1), 0)
        elif old.is_ending:
            raise _busy(name)
        elif request_id and request_id in old.request_ids:
            if request_id != old.request_ids[-1]:
                raise _fenced(name)
            return old.producer
        elif named is not None and named != old.producer:
            if named != old.former or old.cause == "end":
                raise _fenced(name)
            if old.cause == "init":  # the request is repeated
                return old.producer
        new = replace(
            self._next_epoch(old, "init"), former=named, timeout=request.transaction_timeout,
            request_ids=(*old.request_ids, request_id)[-REQUEST_IDS_KEPT:],
        )  # fmt: skip
        if old.state == "open":
            self._decide(name, old, new, commit=False)
            raise _busy(name)  # the new instance is to find the earlier one's transaction ended
        self._write(name, new)
        return new.producer

    def _check_room(self, *, spares_reserve: bool) -> None:
        count = len(self.transactions)
        if count >= IDS_MAX:
            advice = "an id is forgotten after 7 days without a transaction, so give each program a lasting id"
        elif spares_reserve and count >= users_share(IDS_MAX):
            advice = RESERVE_ADVICE
        else:
            return
        raise InvalidRequest(f"{count:,} transactional ids are coordinated here, and no new id is accepted; {advice}")

    def add(self, name: str, producer: Producer, targets: Iterable[Target]) -> Transaction:
        """Adds partitions and groups, and opens a transaction if none is open."""
        old = self._find_own(name, producer)
        if old.is_ending:
            raise _busy(name)
        added = [target for target in dict.fromkeys(targets) if not old.has(target)]
        if not added:
            return old
        if len(added) + len(old.groups) + sum(map(len, old.partitions.values())) > TARGETS_MAX:
            raise InvalidRequest(f"a transaction has at most {TARGETS_MAX} partitions and groups; commit more often")
        partitions, groups = dict(old.partitions), list(old.groups)
        for key, number in added:
            if number == GROUP:
                groups.append(key)
            else:
                partitions[key] = [*partitions.get(key, ()), number]
        new = replace(old if old.state == "open" else self._opened(old), partitions=partitions, groups=groups)
        self._write(name, new)
        return new

    def check(self, request: CheckTransaction) -> int:
        """Lets a first batch or a pending offset in. Returns the least decision that its transaction can get."""
        name, producer = request.transactional_id, (request.producer_id, request.producer_epoch)
        found = self.add(name, producer, [request.target]) if request.adds else self._find_own(name, producer)
        if found.state != "open" or not found.has(request.target):
            what = "group" if request.target[1] == GROUP else "partition"
            raise InvalidTransactionState(f"{name!r} has no open transaction to which this {what} was added")
        return self._least_decision + found.number

    def end(self, request: EndTransaction) -> Producer:
        """Commits or aborts, or repeats that this was done. Returns what the producer goes on with."""
        name, producer = request.transactional_id, (request.producer_id, request.producer_epoch)
        old = self.find(name)
        # Whoever has kept its epoch means the next transaction if one is open, or if it asks for a new epoch.
        is_next = producer == old.producer and (old.state == "open" or not (request.commit or request.keep_epoch))
        if old.marker is not None and producer == old.decided_for and not is_next:
            is_own = producer == old.producer or (producer == old.former and old.cause != "init")
            if old.marker.commit == request.commit and (is_own or request.commit):
                return old.producer if is_own else producer  # it must not learn its successor's epoch
            if producer == old.producer or (is_own and old.cause == "end"):
                outcome = "committed" if old.marker.commit else "aborted"
                raise InvalidTransactionState(f"the transaction of {name!r} is {outcome} already")
        self._find_own(name, producer)
        if old.is_ending:
            raise _busy(name)
        if old.state == "idle":
            if request.commit or request.keep_epoch:
                raise InvalidTransactionState(f"{name!r} has no open transaction: nothing was added to one")
            old = self._opened(old)
        new = old if request.keep_epoch else self._next_epoch(old, "end")
        self._decide(name, old, new, commit=request.commit)
        return new.producer

    def _find_own(self, name: str, producer: Producer) -> Transaction:
        """The id, if this is the producer that may go on with it."""
        found = self.find(name)
        if producer == found.producer:
            return found
        if producer == found.former and found.cause in ("timeout", "operator"):
            why = f"because it was open for longer than its timeout of {format_duration(found.timeout)}"
            why = why if found.cause == "timeout" else "by an operator"
            raise TransactionAborted(f"the transaction of {name!r} was aborted {why}", reason=found.cause)
        if producer[0] == found.producer[0] and producer > found.producer:
            raise ProducerFenced(f"the coordinator has lost the last transactions of {name!r}: start a new producer")
        raise _fenced(name)

    # Operators and other nodes ---

    def find(self, name: str) -> Transaction:
        """What is known of an id."""
        if name not in self.transactions:
            raise UnknownTransaction(
                f"there is no transactional id {name!r}: no producer has started with it, or it was idle for "
                f"{format_duration(EXPIRE_IDS_MS)}"
            )
        return self.transactions[name]

    def abort(self, request: AbortTransaction) -> None:
        """An operator aborts the open transaction."""
        name, producer = request.transactional_id, (request.producer_id, request.producer_epoch)
        old, is_any = self.find(name), request.producer_id < 0
        if old.state == "open" and (is_any or producer == old.producer):
            self._abort(name, old, "operator")
        elif old.cause != "operator" or old.decided_for != old.former or not (is_any or producer == old.former):
            raise InvalidTransactionState(f"the transaction of {name!r} is not open any more; it may be committed")

    def page(self, request: ListTransactions) -> tuple[list[str], int]:
        """Ids in the order of their producer ids, and where the next page begins."""
        names = self.transactions if request.include_idle else self.unfinished
        listed = ((self.transactions[name].producer[0], name) for name in names)
        page = nsmallest(LISTED_MAX, (each for each in listed if each[0] > request.after))
        return [name for _, name in page], page[-1][0] if len(page) == LISTED_MAX else -1

    def outcomes(self, asked: list[Unfinished]) -> dict[int, Marker | None]:
        """Those that are known here, by their place in the list: the marker, or None for one that is open."""
        wanted = {each.producer_id for each in asked}
        known = {
            producer: each
            for each in self.transactions.values()
            for producer in (each.decided_for, each.producer)
            if producer is not None and producer[0] in wanted
        }
        outcomes: dict[int, Marker | None] = {}
        for place, (producer_id, epoch, target) in enumerate(asked):
            if (found := known.get(producer := (producer_id, epoch))) is not None:
                is_open, is_decided = (found.state, found.producer) == ("open", producer), found.decided_for == producer
                if is_open and (found.has(target) or not is_decided):
                    outcomes[place] = None
                elif is_decided:
                    outcomes[place] = found.marker
        return outcomes

    # Markers and time ---

    def complete(self, name: str, marker: Marker) -> None:
        """Every copy of a marker is committed and flushed."""
        old = self.transactions.get(name)
        if old is not None and old.is_ending and old.marker == marker:
            self.transactions[name] = replace(old, state="idle", partitions={}, groups=[])
            self._completed[name] = self.run_time
            del self.unfinished[name]

    def on_tick(self) -> None:
        """Aborts, completes and forgets what is due. Raises where that has to wait for a later tick."""
        now, transactions = self.run_time, self.transactions
        opened = ((name, transactions[name]) for name in self.unfinished if transactions[name].state == "open")
        for name in _some(name for name, each in opened if now - each.started >= each.timeout):
            self._abort(name, transactions[name], "timeout")
        for name in _some(takewhile(lambda name: now - self._completed[name] >= COMPLETE_MS, self._completed)):
            self._write(name, transactions[name])
        old = takewhile(lambda name: now - transactions[name].updated >= EXPIRE_IDS_MS, transactions)
        surplus = islice(transactions.items(), max(0, len(transactions) - IDS_KEPT))
        due = chain(old, (name for name, each in surplus if each.number <= 1))
        for name in _some(name for name in due if name not in self.unfinished and name not in self._completed):
            self._write(name, None)

    # Records ---

    def take_records(self) -> list[EncodedRecord]:
        """What is to be appended: one record for each id, however many requests have changed it."""
        changed, self._changed = self._changed, {}
        return [encode(name, new) for name, new in changed.items()]

    def _opened(self, old: Transaction) -> Transaction:
        return replace(old, state="open", number=old.number + 1, started=self.run_time)

    def _next_epoch(self, old: Transaction, cause: Cause) -> Transaction:
        producer_id, epoch = old.producer
        if epoch >= EPOCH_MAX or producer_id in self._doubted:
            producer_id = self._new_producer_id()
        # Flink takes epoch 0 for an id that was never used, so a new producer id alone does not begin there.
        return replace(
            old, producer=(producer_id, 0 if epoch >= EPOCH_MAX else epoch + 1), former=old.producer, cause=cause
        )

    def _abort(self, name: str, old: Transaction, cause: Cause) -> None:
        self._decide(name, old, self._next_epoch(old, cause), commit=False)
        event = "transaction_timed_out" if cause == "timeout" else "transaction_aborted"
        self._report(event, transactional_id=name, age=format_duration(max(0, self.run_time - old.started)))

    def _decide(self, name: str, old: Transaction, new: Transaction, *, commit: bool) -> None:
        """Ends the open transaction. Its markers keep its producer id, and fence it if `new` has another producer."""
        producer_id, epoch = old.producer
        marker = Marker(producer_id, epoch + (new.producer != old.producer), commit, self._least_decision + old.number)
        self._write(
            name, replace(new, state="committing" if commit else "aborting", marker=marker, decided_for=old.producer)
        )
        self.decided.append(name)

    def _write(self, name: str, new: Transaction | None) -> None:
        if self.refusal is not None:
            raise self.refusal
        self.transactions.pop(name, None)
        self._completed.pop(name, None)
        if new is not None:
            new = self.transactions[name] = replace(new, updated=self.run_time)
            if new.state != "idle":
                self.unfinished[name] = None
        self._changed[name] = new


def _some(names: Iterable[str]) -> list[str]:
    return list(islice(names, TICK_RECORDS_MAX))


def _busy(name: str) -> TransactionBusy:
    return TransactionBusy(
        f"the last transaction of {name!r} is decided, but has not reached all its partitions and groups; if that "
        "lasts, see `zbroker cluster status`"
    )


def _fenced(name: str) -> ProducerFenced:
    return ProducerFenced(f"a newer producer has the transactional id {name!r}: this one must stop")

"""Decides the transactions of the transactional ids in one partition of `__transactions`, as Kafka's coordinator does.

A transaction writes to several partitions and groups, its *targets*, and must take effect in all of them or in none. So
its outcome is decided in one place. A producer registers its id (`init`), names each target (`add`), and asks for a
commit or an abort (`end`). The coordinator records the decision. Once that record is committed, the caller sends a
marker to each target, and reports when all have it (`complete`). A new coordinator finds the decision in the records,
and has the markers sent again. This class never waits, and sends nothing: it changes its state, and queues the records
to append.

An *instance* is one run of a producer with the id, known by its producer id and epoch. A higher epoch fences the
earlier instances. The end of a transaction raises the epoch too, which fences its late requests, unless the client asks
to keep its epoch.

For example, a producer commits at epoch 4, and the answer, which gives it epoch 5, is lost. It repeats the request with
epoch 4. The id's state still has that epoch as `decided_for`, so the producer gets the same answer, and is not fenced.

After a crash of all nodes, or a start from disk images, an open transaction may have lost some of its targets or
batches (`may_be_partial`). Its commit is then refused, unless the producer checks the transaction itself, or could not
repeat it (`_describe_loss`).

The table shows the states of one id:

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
open       commit while commits are paused      open       the same; no transaction times out during the pause
idle       nothing for `EXPIRE_IDS_MS`          idle       the id is forgotten
========== ==================================== ========== ============================================================

The step to `idle` need not be recorded at once: without the record, a new coordinator only sends the markers again. So
it is written with the id's next record, or `COMPLETE_MS` later, and a busy producer pays no flush for it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import nsmallest
from itertools import chain, islice, takewhile

from msgspec.structs import replace

from zbroker.base.units import format_duration
from zbroker.core.admin_reserve import RESERVE_ADVICE, users_share
from zbroker.core.transactions.records import Cause, Producer, Transaction, encode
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

EPOCH_MAX = 32_766
"""The highest epoch of a producer. Kafka's have 16 bits, and a marker needs one more."""
EXPIRE_IDS_MS = 7 * 86_400_000
IDS_KEPT = 10_000
"""Beyond this many ids, the oldest that were used at most once are dropped. Flink uses a new id per checkpoint."""
IDS_MAX = 50_000
"""The most ids in one partition of the internal topic."""
COMPLETE_MS = 1000
TARGETS_MAX = 10_000
"""Partitions and groups of one transaction: each of its records lists them all."""
REQUEST_IDS_KEPT = 4
"""How many of an id's last `init` requests are remembered, so that a late copy of one fences no newer instance."""
TICK_RECORDS_MAX = 100
"""The most ids that one tick aborts. The same limit applies to completing ids, and to dropping ids."""
LISTED_MAX = 1000
"""The most ids in one reply to `ListTransactions`."""
REPEATABLE_TIMEOUT_MS = 60_000
"""Up to this timeout, Kafka's default, a producer must expect that an outage aborts its transaction. A producer with a
longer timeout may be unable to repeat the transaction: Flink commits after its checkpoint, so an abort loses data."""


class TransactionCoordinator:
    """Coordinates transactional ids. Each change updates `transactions`, and queues a record for `take_records`.

    Attributes:
        transactions: by id, in the order of their last records.
        unfinished: the ids that are not idle.
        decided: the ids whose markers must be sent once all records so far are committed. The caller clears it.
        run_time: the cluster's run time in ms, set by the caller.
        refusal: why no record can be written now; set by the caller.
        is_paused: a backup is reading where the partitions end, so commits have to wait; set by the caller.
        commits: how many commits this coordinator has decided.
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
            may_lack_records: this election or an earlier one was unclean, so the state may lack its last changes. An
                earlier one counts since its leader may have ended before it had loaded the state and acted on that.
            new_producer_id: may raise an error after which a retry helps.
        """
        self.transactions = transactions
        self.unfinished = {name: None for name, each in transactions.items() if each.state != "idle"}
        self.decided = [name for name in self.unfinished if transactions[name].is_ending]
        self.run_time = run_time
        self.refusal: ZBrokerError | None = None
        self.is_paused = False
        self.commits = 0
        self._least_decision = leader_epoch << 32
        """A marker's decision has the leader epoch above its low 32 bits, and the transaction's number in them."""
        self._new_producer_id = new_producer_id
        self._report = report
        self._changed: dict[str, Transaction | None] = {}
        self._completed: dict[str, int] = {}
        """Ids that are idle without a record of that, each with the run time since when."""
        self._doubted = {each.producer[0] for each in transactions.values()} if may_lack_records else set()
        """The loaded producer ids, if records may be lost. Partitions may know a higher epoch of such an id, and would
        fence its next epoch. So it is replaced by a new producer id when its epoch is raised."""
        self._inherited = {each.producer[0] for each in transactions.values()}
        """All loaded producer ids. An `init` replaces such an id by a new one. The state may come from a disk image,
        and a running instance may then have any later epoch of the old id."""
        self._unsaved_doubts: dict[str, None] = {}
        """Ids whose `may_be_partial` is in no record yet."""
        for name in self.unfinished:  # a restart of the cluster loses some run time, which must not delay a timeout
            transactions[name] = replace(transactions[name], started=min(transactions[name].started, run_time))

    def doubt_transactions(self) -> None:
        """Notes that the state may come from a disk image. Even an idle id may have begun a transaction since."""
        for name, old in self.transactions.items():
            if not old.may_be_partial:
                self.transactions[name] = replace(old, may_be_partial=True)
                self._unsaved_doubts[name] = None

    # Producers ---

    def init(self, request: InitProducerId, *, spares_reserve: bool = False) -> Producer:
        """Registers a new producer instance for the id, or gives the current instance a new epoch.

        Args:
            spares_reserve: a new id may not come out of the administrators' reserve.
        """
        name = request.transactional_id
        request_id = request.request_id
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
            self._next_epoch(old, "init"),
            former=named,
            may_be_partial=False,
            timeout=request.transaction_timeout,
            request_ids=(*old.request_ids, request_id)[-REQUEST_IDS_KEPT:],
        )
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
        partitions = dict(old.partitions)
        groups = list(old.groups)
        for key, number in added:
            if number == GROUP:
                groups.append(key)
            else:
                partitions[key] = [*partitions.get(key, ()), number]
        new = replace(old if old.state == "open" else self._opened(old), partitions=partitions, groups=groups)
        self._write(name, new)
        return new

    def check(self, request: CheckTransaction) -> int:
        """Admits a first batch or a pending offset. Returns the lowest decision number its transaction can get."""
        name = request.transactional_id
        producer = (request.producer_id, request.producer_epoch)
        found = self.add(name, producer, [request.target]) if request.adds else self._find_own(name, producer)
        if found.state != "open" or not found.has(request.target):
            what = "group" if request.target[1] == GROUP else "partition"
            raise InvalidTransactionState(f"{name!r} has no open transaction to which this {what} was added")
        return self._least_decision + found.number

    def end(self, request: EndTransaction, *, lacks_topic: bool = False) -> Producer:
        """Commits or aborts, or confirms a repeated request. Returns the producer id and epoch to use next.

        Args:
            lacks_topic: a topic of the open transaction was deleted.
        """
        name = request.transactional_id
        producer = (request.producer_id, request.producer_epoch)
        old = self.find(name)
        if _is_about_last_transaction(old, producer, request):
            repeated = _repeat_outcome(name, old, producer, commit=request.commit)
            if repeated is not None:
                if request.keep_epoch:  # the request may also be about a later transaction that is lost as a whole
                    self._report_if_unchecked(old, request)
                return repeated
        self._find_own(name, producer)
        if old.is_ending:
            raise _busy(name)
        if request.commit and (loss := _describe_loss(old, request, lacks_topic=lacks_topic)):
            if name in self._unsaved_doubts:  # the next coordinator has to refuse the commit too
                self._write(name, old)
            raise TransactionAborted(loss, reason="records_lost")
        if old.state == "idle":
            if request.commit or request.keep_epoch:
                raise InvalidTransactionState(f"{name!r} has no open transaction: nothing was added to one")
            old = self._opened(old)
        if request.commit and self.is_paused:
            raise TransactionBusy(f"the commit of {name!r} waits for a backup; try again in a moment")
        new = old if request.keep_epoch else self._next_epoch(old, "end")
        self._decide(name, old, replace(new, may_be_partial=False), commit=request.commit)
        self._report_if_unchecked(old, request)
        return new.producer

    def _report_if_unchecked(self, old: Transaction, request: EndTransaction) -> None:
        if _is_unchecked(old, request):
            self._report("transaction_unchecked", transactional_id=request.transactional_id)

    def _find_own(self, name: str, producer: Producer) -> Transaction:
        """Returns the state of an id. Raises an error unless `producer` is its current producer."""
        found = self.find(name)
        if producer == found.producer:
            return found
        if producer == found.former and found.cause in ("timeout", "operator"):
            why = "by an operator"
            if found.cause == "timeout":
                why = f"because it was open for longer than its timeout of {format_duration(found.timeout)}"
            raise TransactionAborted(f"the transaction of {name!r} was aborted {why}", reason=found.cause)
        if producer[0] == found.producer[0] and producer > found.producer:
            raise ProducerFenced(f"the coordinator has lost the last transactions of {name!r}: start a new producer")
        raise _fenced(name)

    # Operators and other nodes ---

    def find(self, name: str) -> Transaction:
        """Returns the state of an id. Raises `UnknownTransaction` if there is none."""
        if name not in self.transactions:
            raise UnknownTransaction(
                f"there is no transactional id {name!r}: no producer has started with it, or it was idle for "
                f"{format_duration(EXPIRE_IDS_MS)}"
            )
        return self.transactions[name]

    def abort(self, request: AbortTransaction) -> None:
        """Aborts the open transaction for an operator. Repeating the request is not an error."""
        name = request.transactional_id
        producer = (request.producer_id, request.producer_epoch)
        old = self.find(name)
        is_any_producer = request.producer_id < 0
        if old.state == "open" and (is_any_producer or producer == old.producer):
            self._abort(name, old, "operator")
            return
        was_aborted_by_operator = old.cause == "operator" and old.decided_for == old.former
        is_repeated = was_aborted_by_operator and (is_any_producer or producer == old.former)
        if not is_repeated:
            raise InvalidTransactionState(f"the transaction of {name!r} is not open any more; it may be committed")

    def page(self, request: ListTransactions) -> tuple[list[str], int]:
        """Returns a page of ids, sorted by producer id, and the `after` of the next page or -1."""
        names = self.transactions if request.include_idle else self.unfinished
        listed = ((self.transactions[name].producer[0], name) for name in names)
        page = nsmallest(LISTED_MAX, (each for each in listed if each[0] > request.after))
        next_after = page[-1][0] if len(page) == LISTED_MAX else -1
        return [name for _, name in page], next_after

    def count_committing(self) -> int:
        """Returns how many commits are decided, but have markers under way."""
        return sum(self.transactions[name].state == "committing" for name in self.unfinished)

    def outcomes(self, asked: list[Unfinished]) -> dict[int, Marker | None]:
        """Returns the known outcomes by index in `asked`: the marker, or None for an open transaction."""
        wanted = {each.producer_id for each in asked}
        known = {
            producer: each
            for each in self.transactions.values()
            for producer in (each.decided_for, each.producer)
            if producer is not None and producer[0] in wanted
        }
        outcomes: dict[int, Marker | None] = {}
        for place, (producer_id, epoch, target) in enumerate(asked):
            producer = (producer_id, epoch)
            found = known.get(producer)
            if found is None:
                continue
            is_open = found.state == "open" and found.producer == producer
            is_decided = found.decided_for == producer
            if is_open and (found.has(target) or not is_decided):
                outcomes[place] = None
            elif is_decided:
                outcomes[place] = found.marker
        return outcomes

    # Markers and time ---

    def complete(self, name: str, marker: Marker) -> None:
        """Makes an id idle, after its marker is committed and flushed in every partition."""
        old = self.transactions.get(name)
        if old is not None and old.is_ending and old.marker == marker:
            self.transactions[name] = replace(old, state="idle", partitions={}, groups=[])
            self._completed[name] = self.run_time
            del self.unfinished[name]

    def on_tick(self) -> None:
        """Aborts, completes and drops the ids that are due. Raises an error if no record can be written now."""
        now = self.run_time
        transactions = self.transactions
        opened = ((name, transactions[name]) for name in self.unfinished if transactions[name].state == "open")
        if not self.is_paused:  # a commit that came in time may be waiting
            for name in _some(name for name, each in opened if now - each.started >= each.timeout):
                self._abort(name, transactions[name], "timeout")
        for name in _some(takewhile(lambda name: now - self._completed[name] >= COMPLETE_MS, self._completed)):
            self._write(name, transactions[name])
        for name in _some(self._unsaved_doubts):
            self._write(name, transactions[name])
        old = takewhile(lambda name: now - transactions[name].updated >= EXPIRE_IDS_MS, transactions)
        surplus = islice(transactions.items(), max(0, len(transactions) - IDS_KEPT))
        due = chain(old, (name for name, each in surplus if each.number <= 1))
        for name in _some(name for name in due if name not in self.unfinished and name not in self._completed):
            self._write(name, None)

    # Records ---

    def take_records(self) -> list[EncodedRecord]:
        """Returns the records to append: one per id, however many requests have changed it."""
        changed = self._changed
        self._changed = {}
        return [encode(name, new) for name, new in changed.items()]

    def _opened(self, old: Transaction) -> Transaction:
        return replace(old, state="open", number=old.number + 1, started=self.run_time)

    def _next_epoch(self, old: Transaction, cause: Cause) -> Transaction:
        producer_id, epoch = old.producer
        may_be_in_use = cause == "init" and producer_id in self._inherited
        if epoch >= EPOCH_MAX or may_be_in_use or producer_id in self._doubted:
            producer_id = self._new_producer_id()
        # Flink takes epoch 0 for an id that was never used, so a new producer id alone does not begin there.
        next_epoch = 0 if epoch >= EPOCH_MAX else epoch + 1
        return replace(old, producer=(producer_id, next_epoch), former=old.producer, cause=cause)

    def _abort(self, name: str, old: Transaction, cause: Cause) -> None:
        self._decide(name, old, self._next_epoch(old, cause), commit=False)
        event = "transaction_timed_out" if cause == "timeout" else "transaction_aborted"
        self._report(event, transactional_id=name, age=format_duration(max(0, self.run_time - old.started)))

    def _decide(self, name: str, old: Transaction, new: Transaction, *, commit: bool) -> None:
        """Ends the open transaction. If `new` has another producer, the markers fence the old producer."""
        producer_id, epoch = old.producer
        if new.producer != old.producer:
            epoch += 1
        marker = Marker(producer_id, epoch, commit, self._least_decision + old.number)
        self._write(
            name, replace(new, state="committing" if commit else "aborting", marker=marker, decided_for=old.producer)
        )
        self.decided.append(name)
        if commit:
            self.commits += 1

    def _write(self, name: str, new: Transaction | None) -> None:
        if self.refusal is not None:
            raise self.refusal
        self.transactions.pop(name, None)
        self._completed.pop(name, None)
        self._unsaved_doubts.pop(name, None)
        if new is not None:
            new = replace(new, updated=self.run_time)
            self.transactions[name] = new
            if new.state != "idle":
                self.unfinished[name] = None
        self._changed[name] = new


def _is_unchecked(old: Transaction, request: EndTransaction) -> bool:
    """Returns whether nobody knows that a commit is whole. A producer that sets `min_targets` checks its batches."""
    return request.commit and old.may_be_partial and not request.min_targets


def _describe_loss(old: Transaction, request: EndTransaction, *, lacks_topic: bool) -> str:
    """Returns why a commit would, or might, cover only a part of its transaction; empty if it may go ahead."""
    name = request.transactional_id
    if lacks_topic:
        return f"a topic was deleted while the transaction of {name!r} had records in it; repeat the transaction"
    if len(old.targets()) < request.min_targets:
        return f"the cluster has lost a part of the transaction of {name!r}, as after a start from an old disk image"
    can_retry = old.timeout <= REPEATABLE_TIMEOUT_MS and not request.cannot_retry
    if _is_unchecked(old, request) and can_retry:
        return (
            f"all nodes have crashed or were put back to disk images, and the producer {name!r} cannot check that its "
            "transaction is still whole; abort the transaction, and repeat it"
        )
    return ""


def _is_about_last_transaction(old: Transaction, producer: Producer, request: EndTransaction) -> bool:
    """Returns whether a request to end a transaction refers to the last transaction that was decided."""
    if old.marker is None or producer != old.decided_for:
        return False
    if producer != old.producer:
        return True
    # The producer has kept its epoch, so its last and its next transaction look alike.
    asks_for_new_epoch = not request.commit and not request.keep_epoch
    is_about_next = old.state == "open" or asks_for_new_epoch
    return not is_about_next


def _repeat_outcome(name: str, old: Transaction, producer: Producer, *, commit: bool) -> Producer | None:
    """Answers a request to end a transaction that is already decided. Returns None if the producer was fenced.

    Raises:
        InvalidTransactionState: the producer itself has ended the transaction with the opposite outcome.
    """
    assert old.marker is not None
    has_kept_epoch = producer == old.producer
    has_previous_epoch = producer == old.former
    if old.marker.commit == commit:
        is_current_instance = has_kept_epoch or (has_previous_epoch and old.cause != "init")
        if is_current_instance:
            return old.producer
        if commit:
            return producer  # a replaced instance learns of its commit, but must not learn its successor's epoch
    has_ended_it = has_kept_epoch or (has_previous_epoch and old.cause == "end")
    if has_ended_it:
        outcome = "committed" if old.marker.commit else "aborted"
        raise InvalidTransactionState(f"the transaction of {name!r} is {outcome} already")
    return None


def _some(names: Iterable[str]) -> list[str]:
    return list(islice(names, TICK_RECORDS_MAX))


def _busy(name: str) -> TransactionBusy:
    return TransactionBusy(
        f"the last transaction of {name!r} is decided, but has not reached all its partitions and groups; if that "
        "lasts, see `zbroker cluster status`"
    )


def _fenced(name: str) -> ProducerFenced:
    return ProducerFenced(f"a newer producer has the transactional id {name!r}: this one must stop")

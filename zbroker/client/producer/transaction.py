"""Provides `Transaction`, the context manager in whose `with` block a transactional producer sends.

This runs in the application's threads or tasks. Entering the block waits until the producer's earlier transactions have
ended, since it has one at a time. Leaving it commits, or aborts after an error, and waits for the outcome. The
`transaction_manager` on the client's thread talks to the coordinator.

A block may also commit a consumer's offsets. The consumer's `transaction_input` decides which offsets it may commit,
and a `Claim` is this block's use of that consumer. If the block fails, the consumer has to return the same records
again. So the block reports its outcome to the consumers that were passed to it. It also reports a failure to the
process's other consumers with uncommitted records, since it may have failed before it could name them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from threading import get_ident
from time import monotonic
from types import TracebackType
from typing import Any, Literal, NamedTuple, NoReturn

from zbroker.client.base_client import EXIT_TIMEOUT, require
from zbroker.client.consumer import offset_committer
from zbroker.client.consumer.consumer import BaseConsumer, Consumer, transaction_inputs
from zbroker.client.consumer.transaction_input import Claim, TransactionInput
from zbroker.client.latch import check_not_client_thread, check_timeout
from zbroker.client.producer.delivery import Delivery, DeliveryGroup, OnDelivery
from zbroker.client.producer.transaction_manager import TransactionManager, TransactionState, abort_reason
from zbroker.client.records import Record
from zbroker.client.waiter import Waiter, run
from zbroker.errors import (
    ClientClosed,
    InvalidRequest,
    InvalidTimestamp,
    InvalidTopic,
    MessageTooLarge,
    ProducerFenced,
    SerializationError,
    TransactionAborted,
    UnknownPartition,
    WaitTimedOut,
    ZBrokerError,
    clone_error,
)

Refusals = tuple[type[ZBrokerError], ...]

SEND_MANY_REFUSALS: Refusals = (InvalidRequest, InvalidTimestamp, InvalidTopic, SerializationError)
"""Errors that `send_many` raises before it has taken any record. They leave the transaction open."""
SEND_REFUSALS: Refusals = (*SEND_MANY_REFUSALS, MessageTooLarge, UnknownPartition)
"""Errors that `send` raises without having taken the record. They leave the transaction open."""
FORKED_TRANSACTIONS = (
    "the process forked, and a producer's transactional_id and transactions stay with the parent; open a producer with "
    "another id in the child"
)


class Transactions:
    """What the transactions of one producer share.

    Args:
        producer: a `Producer` or an `AsyncProducer`. Its own `send` and `send_many` are refused from now on.
    """

    def __init__(
        self, producer: Any, manager: TransactionManager, waiter: Waiter, stall_reason: Callable[[], str]
    ) -> None:
        producer.send = producer.send_many = _refuse_send  # so that an ordinary `send` needs no check
        self.manager = manager
        self.waiter = waiter
        self.stall_reason = stall_reason
        self.callers: dict[object, TransactionState] = {}
        """The threads, or tasks, that are in a block or wait for their turn."""
        self.has_committed = False
        self._pid = os.getpid()

    def is_inherited(self) -> bool:
        """Returns whether this process is a forked child of the producer's."""
        return os.getpid() != self._pid

    def check_process(self) -> None:
        """Raises `ClientClosed` in a forked child."""
        if self.is_inherited():
            raise ClientClosed(FORKED_TRANSACTIONS)

    def is_first(self, state: TransactionState) -> bool:
        """Returns whether a block may begin. The previous block must be left first, which notifies its consumers."""
        return self.manager.is_open(state) and not any(one.error or one.done for one in self.callers.copy().values())

    async def wait(self, is_over: Callable[[], object], timeout: float | None) -> bool:
        """Waits until the client's thread makes `is_over` true. Returns False on timeout."""
        deadline = None if timeout is None else monotonic() + timeout
        while not is_over():
            event, wake = self.waiter.new_event()
            try:
                self.manager.listeners.add(wake)
                if not is_over() and not await self.waiter.wait(event, _time_left(deadline)):
                    return bool(is_over())
            finally:
                self.manager.listeners.discard(wake)
        return True

    async def flush(self, deadline: float | None, *, is_closing: bool) -> None:
        """Waits for a transaction that is ending. With `is_closing`, also waits for an open transaction."""
        state = self.manager.current
        if state is not None and (is_closing or state.is_ending):
            await self.settle(state, _time_left(deadline), deadline)

    def note_unheard(self, state: TransactionState) -> None:
        """Notes that a block was left while its commit went on."""
        unheard = self.manager.unheard
        for earlier in list(unheard):
            if earlier.outcome == "committed":
                unheard.pop(earlier, None)
        unheard[state] = None

    def check_unheard(self) -> None:
        """Raises the error of a commit that has failed after its block was left, unless its `outcome` was asked for."""
        failed = [state for state in list(self.manager.unheard) if state.error is not None]
        for state in failed:
            self.manager.unheard.pop(state, None)
        if failed:
            raise _error_of(failed[0], self.manager) from failed[0].error

    async def settle(self, state: TransactionState, timeout: float | None, deadline: float | None) -> None:
        """Waits for the outcome of an ending transaction, and then briefly for its markers to reach readers."""
        if not await self.wait(lambda: state.outcome, _time_left(deadline)):
            raise self.timed_out("is still being committed, and may succeed or not", timeout, unknown=True)
        await self.wait(lambda: state.done, EXIT_TIMEOUT if timeout is None else min(timeout, EXIT_TIMEOUT))

    def timed_out(self, what: str, timeout: float | None, *, unknown: bool) -> WaitTimedOut:
        """Returns the error for a wait that has timed out."""
        reason = self.manager.trouble or self.stall_reason()
        if not reason and len(self.callers) > 1:
            reason = "another thread or task is in a transaction of this producer, which has one at a time"
        sentence = f"after {timeout or 0:g} s, the transaction of {self.manager.transactional_id!r} {what}"
        return WaitTimedOut(f"{sentence}; {reason}" if reason else sentence, outcome_unknown=unknown, trouble=reason)


def _error_of(state: TransactionState, manager: TransactionManager) -> ZBrokerError:
    """Returns the error that says why a transaction is not committed, or may not be."""
    cause = state.error
    is_unknown = state.outcome == "unknown"
    assert cause is not None
    name = manager.transactional_id
    fate = "may be committed or not" if is_unknown else "is aborted"
    if manager.fenced is not None:
        return ProducerFenced(
            f"a newer producer has taken the transactional_id {name!r}, or the cluster has lost its last "
            f"transactions, and this one {fate}. Close this producer; producers that run at the same time need "
            "different ids",
            outcome_unknown=is_unknown,
        )
    if is_unknown:
        return type(cause)(f"the transaction of {name!r} {fate}: {cause}", outcome_unknown=True, **cause.details)
    reason = abort_reason(cause)
    if reason == "timeout":
        message = f"{cause}. Keep transactions shorter, or raise transaction_timeout"
    elif reason == "operator":
        message = str(cause)
    else:
        message = f"the transaction of {name!r} {fate}: {cause}"
    return TransactionAborted(message, reason=reason)


def _time_left(deadline: float | None) -> float | None:
    if deadline is None:
        return None
    return max(0, deadline - monotonic())


def _refuse_send(*_args: Any, **_options: Any) -> NoReturn:
    raise InvalidRequest(
        "a producer with a transactional_id sends only in transactions: `with producer.transaction() as tx: "
        "tx.send(...)`; use another producer for other records"
    )


def split_arguments(consumer: Any, timeout: float | None, default_timeout: float) -> tuple[Any, float]:
    """Returns the consumer and the timeout of a call of `transaction`, whose first argument may be either."""
    if timeout is None and isinstance(consumer, int | float):
        return None, consumer
    return consumer, default_timeout if timeout is None else timeout


def _checked_records(records: Any) -> Collection[Record]:
    if isinstance(records, Record):
        return [records]
    if not isinstance(records, Collection):  # an iterator would be used up before the block has seen its records
        raise InvalidRequest(
            "transaction(consumer, records) takes a list of the consumer's records, or one record, "
            f"not a {type(records).__name__}"
        )
    if other_kinds := set(map(type, records)) - {Record}:
        kind = other_kinds.pop()
        raise InvalidRequest(f"transaction(consumer, records) takes the consumer's records, not a {kind.__name__}")
    return records


class _NamedInput(NamedTuple):
    """The arguments of `transaction(consumer, records)`."""

    consumer: BaseConsumer
    source: TransactionInput
    claim: Claim
    records: Collection[Record]
    length: int
    """The length of `records` when the block was created."""


class BaseTransaction:
    """The base class of `Transaction` and `AsyncTransaction`, which differ only in how they wait."""

    def __init__(
        self, producer: Any, shared: Transactions | None, timeout: float, consumer: Any = None, records: Any = None
    ) -> None:
        check_timeout(timeout)
        if shared is None:
            raise InvalidRequest('transactions need an id that stays across restarts: Producer(transactional_id="…")')
        self._send = partial(type(producer).send, producer)
        self._send_many = partial(type(producer).send_many, producer)
        self._shared = shared
        self._timeout = timeout
        self._state = TransactionState(shared.manager.hurry)
        self._caller: object = None
        self._is_open = False
        self._has_results = False
        self._claims: dict[TransactionInput, Claim] = {}
        """The consumers that were passed to the block."""
        self._would_skip_input = False
        """Whether the block's offsets would skip the input of an earlier abort. It still collects its consumers."""
        self._named: _NamedInput | None = None
        if consumer is not None or records is not None:
            source = self._input_of(consumer)
            records = _checked_records(records)
            claim = Claim.of_records(shared.manager.transactional_id, records)
            self._named = _NamedInput(consumer, source, claim, records, len(records))
            self._claims[source] = claim

    def _set_transaction_timeout(self, seconds: float) -> None:
        """Changes the producer's `transaction_timeout` from this transaction on. Call it before the block."""
        self._state.timeout_ms = max(1, round(seconds * 1000))

    def _input_of(self, consumer: Any) -> TransactionInput:
        if not isinstance(consumer, BaseConsumer):
            raise InvalidRequest(
                "a transaction takes the offsets of a Consumer (with asyncio: an AsyncConsumer), "
                f"not of a {type(consumer).__name__}"
            )
        return consumer._transaction_input(self._shared.waiter)

    def _check_cluster(self, consumer: BaseConsumer) -> None:
        """Raises `InvalidRequest` for a consumer of another cluster, whose offsets no commit here can cover."""
        clusters = {self._shared.manager.cluster_id, consumer._handler.metadata.cluster_id} - {""}
        require(
            len(clusters) < 2,
            "the consumer reads from another cluster than the producer writes to, and a transaction stays within one "
            "cluster: copy the topic with a bridge first",
        )

    @property
    def outcome(self) -> Literal["open", "committed", "aborted", "unknown"]:
        """The transaction's state: `"open"`, `"committed"`, `"aborted"` or `"unknown"`.

        `"unknown"` means that a commit was requested, and the producer does not know the result yet.
        """
        if outcome := self._state.outcome:
            self._shared.manager.unheard.pop(self._state, None)
            return outcome
        return "unknown" if self._state.wants_commit else "open"

    async def _enter(self) -> None:
        state = self._state
        shared = self._shared
        caller = self._shared.waiter.current_caller()
        shared.check_process()
        check_not_client_thread()
        require(caller not in shared.callers, "transactions cannot be nested: pass `tx` on, or end the outer one first")
        require(self._caller is None, "a transaction is used once: call producer.transaction() again")
        try:
            self._caller = caller
            shared.callers[caller] = state
            shared.manager.begin(state)
            if not await shared.wait(lambda: state.done or shared.is_first(state), self._timeout):
                raise shared.timed_out("could not begin", self._timeout, unknown=False)
            if state.error is not None:
                raise _error_of(state, shared.manager) if shared.manager.fenced else clone_error(state.error)
            if self._named is not None:
                self._check_cluster(self._named.consumer)
                self._named.source.admit_records(self._named.claim)
            self._is_open = True
        except BaseException as error:
            self._leave(error)
            raise

    async def _exit(self, error: BaseException | None) -> None:
        state = self._state
        shared = self._shared
        if error is not None and shared.is_inherited():
            return  # the child's own exception, such as its `SystemExit`, says more
        shared.check_process()
        try:
            deadline = monotonic() + self._timeout
            if error is None and state.error is None:
                await self._finish_input()
            self._close(error)
            if error is None or isinstance(error, Exception):  # nobody waits after Ctrl-C or a cancellation
                await shared.settle(state, self._timeout, deadline)
        except BaseException as interruption:
            self._leave(interruption)
            if self.outcome != "aborted":
                interruption.add_note("This has not aborted the transaction: its `outcome` has the result.")
            if isinstance(interruption, WaitTimedOut) and state.outcome is None:
                shared.note_unheard(state)
            raise
        self._leave(error)
        is_fenced = isinstance(error, TransactionAborted) and shared.manager.fenced  # the abort has revealed it
        if state.error is not None and (error is None or is_fenced):
            raise _error_of(state, shared.manager) from state.error

    async def _finish_input(self) -> None:
        """Checks that the block's offsets cover all of its input, and sends the offsets of the records it names."""
        for source, claim in self._claims.items():
            source.check_offsets(claim)
        if self._named is None:
            return
        require(
            len(self._named.records) <= self._named.length,
            "the transaction is aborted, because its list of records has grown within the block, and the results of "
            "the new records could be written twice: collect all records before the block",
        )
        with suppress(TransactionAborted):  # `_exit` raises it, after the abort
            await self._await_call((), self._commit_records, self._named)

    def _close(self, error: BaseException | None) -> None:
        """Commits, or aborts after an error, unless the outcome is decided. Safe to repeat after Ctrl-C."""
        self._is_open = False
        self._state.calls.discard(self._caller)  # Ctrl-C may have left it there
        if error is None and self._would_skip_input:
            sentence = (
                "its consumer has to rewind to the records of an earlier transaction: discard the current records, "
                "and poll again"
            )
            self._state.abort(TransactionAborted(sentence, reason="input"))
        elif error is None or self._state.wants_commit:
            self._state.commit()
        else:
            self._state.abort(_aborted_by(error))

    def _leave(self, error: BaseException | None) -> None:
        """Lets the next block begin. Unless the transaction is committed, its consumers are rewound."""
        shared = self._shared
        try:
            if self._is_open or not self._state.done:
                self._close(error)
            outcome = self.outcome
            for source, claim in self._claims.items():
                source.on_end(claim, outcome, has_results=self._has_results)
            if outcome == "committed":
                shared.has_committed = True
            elif error is not None or not self._would_skip_input:  # else two consumers abort each other for ever
                self._tell_unnamed_consumers()
        finally:
            shared.callers.pop(self._caller, None)
            shared.manager.notify()

    def _tell_unnamed_consumers(self) -> None:
        """Notifies consumers that were not passed to the failed block. It may have processed their records."""
        shared = self._shared
        sources = [one for one in transaction_inputs() if one not in self._claims and one.has_uncommitted]
        own = [one for one in sources if one.owner == self._caller and not self._claims]
        for source in sources:
            whose: Literal["sole", "caller", "other"] = "other"
            if source in own:
                whose = "sole" if len(own) == 1 else "caller"
            source.on_unnamed_failure(shared.manager.transactional_id, lambda: shared.has_committed, whose)

    def _begin_call(self, caller: object) -> None:
        """Keeps the transaction from ending until `_end_call`, so that nothing slips into the next one."""
        self._state.calls.add(caller)
        if not self._is_open or self._state.error is not None:
            self._end_call(caller)
            self._shared.check_process()
            require(self._is_open, "this transaction is not open: use it only within its `with` block")
            raise _error_of(self._state, self._shared.manager)

    def _end_call(self, caller: object) -> None:
        self._state.calls.discard(caller)
        if not self._is_open or self._state.error is not None:
            self._state.hurry()

    def _call(self, refusals: Refusals, send: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Calls a function within the transaction. Any error aborts the transaction, except for `refusals`."""
        caller = get_ident()
        self._begin_call(caller)
        try:
            return send(*args, **options)
        except refusals:
            raise
        except BaseException as error:
            self._state.abort(_aborted_by(error))
            raise
        finally:
            self._end_call(caller)

    async def _await_call(self, refusals: Refusals, call: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """As `_call`, for a coroutine function."""
        caller = self._shared.waiter.current_caller()
        self._begin_call(caller)
        try:
            return await call(*args, **options)
        except refusals:
            raise
        except BaseException as error:
            self._state.abort(_aborted_by(error))
            raise
        finally:
            self._end_call(caller)

    async def _commit_records(self, named: _NamedInput) -> None:
        with self._sending_offsets(named.claim) as into:
            await named.consumer._group_for_commit().commit_records(named.claim, self._timeout, into)

    async def _commit_offsets(self, consumer: BaseConsumer, offsets: Any) -> None:
        self._shared.check_process()
        source = self._input_of(consumer)
        claim = self._claims.setdefault(source, Claim(self._shared.manager.transactional_id))
        self._check_cluster(consumer)
        require(claim.records is None, "this block names its records, and commits their offsets: drop commit_offsets")
        with self._sending_offsets(claim) as into:
            group = consumer._group_for_commit()
            if self._would_skip_input or not group.admit_offsets(claim, offsets):
                self._would_skip_input = True
            else:
                await group.commit_offsets(claim, offsets, self._timeout, into)

    @contextmanager
    def _sending_offsets(self, claim: Claim) -> Iterator[offset_committer.Transaction]:
        """Yields the transaction's identity for a consumer's commit. Aborts if the offsets are refused."""
        state = self._state
        manager = self._shared.manager
        had_offsets = state.has_offsets
        state.has_offsets = True
        state.hurry()  # the records travel meanwhile
        try:
            ids = manager.transactional_id, manager.producer_id, manager.producer_epoch
            yield offset_committer.Transaction(*ids, has_failed=lambda: state.error is not None)
            state.has_offsets = had_offsets or bool(claim.positions)
        except InvalidRequest:
            raise
        except ZBrokerError as error:
            state.abort(error)
            raise _error_of(self._state, self._shared.manager) from error


def _aborted_by(error: BaseException) -> ZBrokerError:
    if isinstance(error, ZBrokerError):
        return error
    return TransactionAborted(f"the application has raised {type(error).__name__}", reason="application")


class Transaction(BaseTransaction):
    """Records and offsets that are committed together or not at all. `Producer.transaction` creates it."""

    def send(
        self,
        topic: str,
        value: Any,
        key: Any = None,
        *,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
        headers: Any = (),
        on_delivery: OnDelivery | None = None,
    ) -> Delivery:
        """Sends a record, as `Producer.send` does. If its delivery fails, the transaction is aborted.

        If this call itself rejects the record, for example with `SerializationError`, the record is not part of the
        transaction. You can catch the error and continue.
        """
        self._has_results = True
        delivery: Delivery = self._call(
            SEND_REFUSALS, self._send, topic, value, key, partition, timestamp, headers, on_delivery
        )
        return delivery

    def send_many(
        self,
        topic: str,
        values: Iterable[Any],
        keys: Iterable[Any] | None = None,
        *,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
        headers: Any = (),
        on_delivery: OnDelivery | None = None,
        timestamps: Iterable[int | datetime] | None = None,
    ) -> DeliveryGroup:
        """Sends many records, as `Producer.send_many` does."""
        self._has_results = True
        group: DeliveryGroup = self._call(
            SEND_MANY_REFUSALS,
            self._send_many,
            topic,
            values,
            keys,
            partition=partition,
            timestamp=timestamp,
            headers=headers,
            on_delivery=on_delivery,
            timestamps=timestamps,
        )
        return group

    def commit_offsets(self, consumer: Consumer, offsets: Any = None) -> None:
        """Commits a consumer's offsets as part of this transaction. Pass `offsets` as in `Consumer.commit`.

        The consumer needs a `group` and `auto_commit=False`. If the transaction is not committed, the consumer rewinds:
        its next `poll` starts again at the first uncommitted records. Prefer `producer.transaction(consumer, records)`,
        which checks that the offsets match the records that the block has processed.

        If a transaction fails before it reaches `commit_offsets`, the producer may not know which consumer to rewind.
        The consumer is rewound only if two conditions hold. First, you have passed the consumer to an earlier
        transaction. Second, no other consumer of the same thread or task has uncommitted records.

        Otherwise the consumer continues reading. The next transaction to which you pass the consumer is then aborted,
        and the consumer is rewound at that point. A consumer with `until_end` may reach the end of its input first. If
        all the producer's transactions have failed so far, the consumer rewinds there, up to ten times.

        Raises:
            TransactionAborted: the offsets were refused, for instance because other members now own the partitions.
        """
        run(self._await_call, (), self._commit_offsets, consumer, offsets)

    def _commit_offsets_with(self, commit: Callable[[offset_committer.Transaction], None]) -> None:
        """Calls a function that adds offsets to this transaction without a consumer. Any error aborts."""
        state = self._state
        manager = self._shared.manager
        state.has_offsets = True
        ids = manager.transactional_id, manager.producer_id, manager.producer_epoch
        self._call((), commit, offset_committer.Transaction(*ids, has_failed=lambda: state.error is not None))

    def __enter__(self) -> Transaction:
        try:
            run(self._enter)
        except (KeyboardInterrupt, SystemExit) as error:  # from a signal's handler, which may run at any call
            self._leave(error)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            run(self._exit, error)
        except (KeyboardInterrupt, SystemExit) as interruption:
            self._leave(interruption)
            raise

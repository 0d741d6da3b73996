"""`Transaction`: the block in which a transactional producer sends.

Owns the waits at the block's ends, the errors that they raise, and sending consumers back after an abort. The
`transaction_manager` decides.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from functools import partial
from threading import get_ident
from time import monotonic
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, NoReturn

from zbroker.client.base_client import EXIT_TIMEOUT, open_clients, require
from zbroker.client.consumer import offset_committer
from zbroker.client.latch import check_not_client_thread, check_timeout
from zbroker.client.producer.delivery import Delivery, DeliveryGroup
from zbroker.client.producer.transaction_manager import TransactionManager, TransactionState
from zbroker.client.waiter import Waiter, run
from zbroker.errors import InvalidRequest, ProducerFenced, TransactionAborted, WaitTimedOut, ZBrokerError, clone_error

if TYPE_CHECKING:
    from zbroker.client.consumer.consumer import BaseConsumer, Consumer


class Transactions:
    """What the transactions of one producer share.

    Args:
        producer: a `Producer` or an `AsyncProducer`. Its own `send` and `send_many` are refused from now on.
    """

    def __init__(
        self, producer: Any, manager: TransactionManager, waiter: Waiter, stall_reason: Callable[[], str]
    ) -> None:
        producer.send = producer.send_many = _refuse_send  # so that other producers need no test in theirs
        self.manager = manager
        self.waiter = waiter
        self.stall_reason = stall_reason
        self.callers: dict[object, TransactionState] = {}
        """The threads, or tasks, that are in a block or wait for their turn."""
        self.consumers: weakref.WeakKeyDictionary[BaseConsumer, list[Any]] = weakref.WeakKeyDictionary()
        """Those that any block has named, each with the `offsets` arguments of the last one that could commit."""

    def has_turn(self, state: TransactionState) -> bool:
        """Whether a block may begin. One that has failed must be left first: only then do its consumers know."""
        return self.manager.is_open(state) and not any(one.error for one in self.callers.copy().values())

    async def wait(self, is_over: Callable[[], object], timeout: float | None) -> bool:
        """Waits for the client's thread; True if it was in time."""
        deadline = None if timeout is None else monotonic() + timeout
        while not is_over():
            event, wake = self.waiter.new_event()
            try:
                self.manager.listeners.add(wake)
                if not is_over() and not await self.waiter.wait(event, deadline and max(0, deadline - monotonic())):
                    return bool(is_over())
            finally:
                self.manager.listeners.discard(wake)
        return True

    async def flush(self, deadline: float | None, *, is_closing: bool) -> None:
        """Waits for a transaction that is ending; closing ends one."""
        state = self.manager.current
        if state is not None and (is_closing or state.is_ending):
            await self.settle(state, deadline and max(0, deadline - monotonic()))

    async def settle(self, state: TransactionState, timeout: float | None) -> None:
        """Waits for the outcome of a transaction that is ending, and a moment for readers to be rid of an abort."""
        if not await self.wait(lambda: state.outcome, timeout):
            raise self.timed_out("is still being committed, and may succeed or not", timeout, unknown=True)
        await self.wait(lambda: state.done, EXIT_TIMEOUT if timeout is None else min(timeout, EXIT_TIMEOUT))

    def timed_out(self, what: str, timeout: float | None, *, unknown: bool) -> WaitTimedOut:
        """The error of a wait whose time is up."""
        reason = self.manager.trouble or self.stall_reason()
        if not reason and len(self.callers) > 1:
            reason = "another thread or task is in a transaction of this producer, which has one at a time"
        sentence = f"after {timeout or 0:g} s, the transaction of {self.manager.transactional_id!r} {what}"
        return WaitTimedOut(f"{sentence}; {reason}" if reason else sentence, outcome_unknown=unknown, trouble=reason)


def _refuse_send(*_args: Any, **_options: Any) -> NoReturn:
    raise InvalidRequest(
        "a producer with a transactional_id sends only in transactions: `with producer.transaction() as tx: "
        "tx.send(...)`; use another producer for other records"
    )


class BaseTransaction:
    """What `Transaction` and `AsyncTransaction` share: everything but how they wait."""

    def __init__(self, producer: Any, shared: Transactions | None, timeout: float) -> None:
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
        self._consumers: dict[BaseConsumer, Any] = {}
        """Those that it has named, each with its positions at that moment; None with explicit offsets."""
        self._is_echo = False
        """Whether its offsets would skip the input of an earlier abort. It goes on, to name all its consumers."""

    @property
    def outcome(self) -> Literal["open", "committed", "aborted", "unknown"]:
        """What has become of it. `"unknown"` changes as soon as the producer finds out."""
        return self._state.outcome or ("unknown" if self._state.wants_commit else "open")

    async def _enter(self) -> None:
        state, shared, caller = self._state, self._shared, self._shared.waiter.current_caller()
        check_not_client_thread()
        require(caller not in shared.callers, "transactions cannot be nested: pass `tx` on, or end the outer one first")
        require(self._caller is None, "a transaction is used once: call producer.transaction() again")
        try:
            self._caller = caller
            shared.callers[caller] = state
            shared.manager.begin(state)
            if not await shared.wait(lambda: state.done or shared.has_turn(state), self._timeout):
                raise shared.timed_out("could not begin", self._timeout, unknown=False)
            if state.error is not None:
                raise self._error() if shared.manager.fenced else clone_error(state.error)
            self._is_open = True
        except BaseException as error:
            self._leave(error)
            raise

    async def _exit(self, error: BaseException | None) -> None:
        state, shared = self._state, self._shared
        try:
            for consumer, positions in list(self._consumers.items()):
                if error is None and state.error is None and positions is not None:
                    require(
                        not (consumer._subscription.is_beyond(positions) and consumer._has_uncommitted()),
                        "the transaction is aborted, because its consumer has handed out records after commit_offsets, "
                        "and their results could be written twice: call commit_offsets after the block's last poll",
                    )
            self._close(error)
            if error is None or isinstance(error, Exception):  # nobody waits after Ctrl-C or a cancellation
                await shared.settle(state, self._timeout)
        except BaseException as interruption:
            self._leave(interruption)
            if self.outcome != "aborted":
                interruption.add_note("This has not aborted the transaction: its `outcome` says what becomes of it.")
            raise
        self._leave(error)
        is_fenced = isinstance(error, TransactionAborted) and shared.manager.fenced  # which the abort has brought out
        if state.error is not None and (error is None or is_fenced):
            raise self._error() from state.error

    def _close(self, error: BaseException | None) -> None:
        """Commits, or aborts because of an error, unless that is decided. Safe to repeat after Ctrl-C."""
        self._is_open = False
        self._state.calls.discard(self._caller)  # Ctrl-C may have left it there
        if error is None and self._is_echo:
            sentence = "its consumer has to go back to the records of an earlier one: forget the records, and poll"
            self._state.abort(TransactionAborted(sentence, reason="input"))
        elif error is None or self._state.wants_commit:
            self._state.commit()
        else:
            self._state.abort(_aborted_by(error))

    def _leave(self, error: BaseException | None) -> None:
        """Gives up the turn. Unless the transaction is committed, its consumers hand out their records again."""
        shared = self._shared
        try:
            if self._is_open or not self._state.done:
                self._close(error)
            if (outcome := self.outcome) != "committed":
                for consumer in list(self._consumers):
                    if outcome == "unknown":  # a repetition could double its results
                        consumer._went_on_after[shared.manager.transactional_id] = True
                    consumer._on_failed_transaction(shared.manager.transactional_id, rewinds=True)
                if error is not None or not self._is_echo:  # else two consumers abort each other's blocks for ever
                    self._warn_unnamed()
        finally:
            shared.callers.pop(self._caller, None)
            shared.manager.notify()

    def _warn_unnamed(self) -> None:
        """The block may have failed before it named a consumer, so none may commit behind what it has in hand.

        Only one that is surely the block's goes back at once: another's program still has its records.
        """
        shared = self._shared
        clients: list[Any] = open_clients()
        consumers = [one for one in clients if hasattr(one, "_commit") and one._has_uncommitted()]
        own = [] if self._consumers else [one for one in consumers if one._owner == self._caller]
        for one in consumers:
            name = "" if one in own else shared.manager.transactional_id  # the caller may use several producers
            one._on_failed_transaction(name, rewinds=own == [one] and one in shared.consumers)

    def _error(self) -> ZBrokerError:
        """Why the transaction is not committed, or not for certain."""
        manager, cause, is_unknown = self._shared.manager, self._state.error, self.outcome == "unknown"
        assert cause is not None
        name = manager.transactional_id
        fate = "may be committed or not" if is_unknown else "is aborted"
        if manager.fenced is not None:
            return ProducerFenced(
                f"a newer producer has taken the transactional_id {name!r}, or the cluster has lost its last "
                f"transactions, and this one {fate}. Close this producer; those that are meant to run side by side "
                "need ids of their own", outcome_unknown=is_unknown,
            )  # fmt: skip
        if is_unknown:
            return type(cause)(f"the transaction of {name!r} {fate}: {cause}", outcome_unknown=True, **cause.details)
        reason = cause.details.get("reason") if isinstance(cause, TransactionAborted) else cause.code
        advice = ". Keep transactions shorter, or raise transaction_timeout" if reason == "timeout" else ""
        what = "" if reason in ("timeout", "operator") else f"the transaction of {name!r} {fate}: "  # or the cause does
        return TransactionAborted(f"{what}{cause}{advice}", reason=reason)

    def _begin_call(self, caller: object) -> None:
        """Keeps the transaction from ending until `_end_call`, so that nothing slips into the next one."""
        self._state.calls.add(caller)
        if not self._is_open or self._state.error is not None:
            self._end_call(caller)
            require(self._is_open, "this transaction is not open: use it only within its `with` block")
            raise self._error()

    def _end_call(self, caller: object) -> None:
        self._state.calls.discard(caller)
        if not self._is_open or self._state.error is not None:
            self._state.hurry()

    def _call(self, send: Callable[..., Any], *args: Any, **options: Any) -> Any:
        self._begin_call(caller := get_ident())
        try:
            return send(*args, **options)
        except BaseException as error:
            self._state.abort(_aborted_by(error))
            raise
        finally:
            self._end_call(caller)

    async def _await_call(self, call: Callable[..., Any], *args: Any, **options: Any) -> Any:
        self._begin_call(caller := self._shared.waiter.current_caller())
        try:
            return await call(*args, **options)
        except BaseException as error:
            self._state.abort(_aborted_by(error))
            raise
        finally:
            self._end_call(caller)

    async def _commit_offsets(self, consumer: BaseConsumer, offsets: Any) -> None:
        state, shared, manager = self._state, self._shared, self._shared.manager
        require(
            hasattr(consumer, "_commit") and consumer._waiter.wait is shared.waiter.wait,
            "commit_offsets(consumer, offsets=None) takes the offsets of a Consumer (with asyncio: an AsyncConsumer), "
            f"not of a {type(consumer).__name__}",
        )
        is_first = consumer not in self._consumers
        if consumer._group is not None:
            self._consumers[consumer] = None
        named, batch = shared.consumers.setdefault(consumer, []), consumer._subscription.batch
        # Other explicit offsets are those of a poll's next records. In an iteration, each record is a call.
        is_repeat = offsets is None or offsets in named or (batch is not None and batch.in_iteration)
        for name in (manager.transactional_id, ""):
            if name in consumer._went_on_after and (consumer._went_on_after[name] or not is_repeat):
                self._is_echo = True
        if self._is_echo:
            return
        named[:] = [*(() if is_first else named), dict(offsets) if isinstance(offsets, dict) else offsets]
        for name in (manager.transactional_id, ""):
            consumer._went_on_after.pop(name, None)
        had_offsets, state.has_offsets = state.has_offsets, True
        state.hurry()  # the records travel meanwhile
        try:
            ids = manager.transactional_id, manager.producer_id, manager.producer_epoch
            into = offset_committer.Transaction(*ids, has_failed=lambda: state.error is not None)
            state.has_offsets = await consumer._commit(offsets, None, into) or had_offsets
            if offsets is None:
                self._consumers[consumer] = consumer._subscription.to_commit(in_hand=True)
        except InvalidRequest:
            raise
        except ZBrokerError as error:
            state.abort(error)
            raise self._error() from error


def _aborted_by(error: BaseException) -> ZBrokerError:
    if isinstance(error, ZBrokerError):
        return error
    return TransactionAborted(f"the application has raised {type(error).__name__}", reason="application")


class Transaction(BaseTransaction):
    """Records and offsets that count together, or not at all; see `Producer.transaction`."""

    def send(self, topic: str, value: Any, key: Any = None, **options: Any) -> Delivery:
        """As `Producer.send`. If the record fails, now or later, the transaction is aborted."""
        return self._call(self._send, topic, value, key, **options)  # type: ignore[no-any-return]

    def send_many(
        self, topic: str, values: Iterable[Any], keys: Iterable[Any] | None = None, **options: Any
    ) -> DeliveryGroup:
        """As `Producer.send_many`."""
        return self._call(self._send_many, topic, values, keys, **options)  # type: ignore[no-any-return]

    def commit_offsets(self, consumer: Consumer, offsets: Any = None) -> None:
        """As `consumer.commit(offsets)`, but the offsets count only if the transaction is committed.

        The consumer needs a `group` and `auto_commit=False`. After a block that does not end as committed, its next
        `poll` goes on at the group's committed offsets.

        Raises:
            TransactionAborted: the offsets were refused, for instance because others have the partitions by now.
        """
        run(self._await_call, self._commit_offsets, consumer, offsets)

    def __enter__(self) -> Transaction:
        try:
            run(self._enter)
        except (KeyboardInterrupt, SystemExit) as error:  # from a signal's handler, which may run at any call
            self._leave(error)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:  # fmt: skip
        try:
            run(self._exit, error)
        except (KeyboardInterrupt, SystemExit) as interruption:
            self._leave(interruption)
            raise

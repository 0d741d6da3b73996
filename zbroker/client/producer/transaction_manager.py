"""Registers a transactional producer with its coordinator, and has each of its transactions committed or aborted.

Registering the transactional id gives the producer its id and epoch, and fences any earlier producer with that name. A
producer has one open transaction at a time. Those of other threads wait in a first-in, first-out *line*, so every
unfinished batch belongs to the first. A transaction's *end* is the request that commits or aborts it.

Application threads only add to the line and set fields of their `TransactionState`. The client's thread makes all
decisions, without I/O, and reports "aborted" only if the transaction cannot have been committed.

============================================= =========================================================================
event                                         effect
============================================= =========================================================================
the first step                                the id is registered, which fences its former producer
a batch fails, the application aborts, or the the batches that are left fail, and the abort is sent. No commit will ever
producer closes before the commit             be sent, so the outcome is known at once
the application commits                       once every batch is in the log, the commit is sent until it is answered
a connection is lost, or a leader changes     the commit's next attempt waits for `last_batches`. A lost batch counts as
                                              a refusal of the commit
an end is confirmed                           the next transaction opens, with the epoch of the answer
an end is refused                             the id is registered again, with the old epoch: a successor stays
a commit is refused, or the thread ends,      the outcome is unknown for good, unless the coordinator says that it has
after an attempt that may have got through    aborted the transaction
registering is refused                        all in line fail. The next one tries again, unless the producer is fenced
============================================= =========================================================================
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Literal

from zbroker.client.network.backoff import RetryBackoff, earliest
from zbroker.client.network.coordinator_locator import CoordinatorLocator
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, ReplyOrError
from zbroker.client.network.routed_request import RoutedRequest
from zbroker.client.producer.last_batches import LastBatches
from zbroker.errors import (
    Forbidden,
    OutOfOrderSequence,
    ProducerFenced,
    TransactionAborted,
    UnknownTransaction,
    ZBrokerError,
)
from zbroker.protocol import messages
from zbroker.protocol.batch import NO_PRODUCER


def abort_reason(cause: ZBrokerError) -> str | None:
    """Returns the `reason` of the `TransactionAborted` that an error causes."""
    return cause.details.get("reason") if isinstance(cause, TransactionAborted) else cause.code


class TransactionState:
    """One transaction, between the application's threads and the client's."""

    def __init__(self, hurry: Callable[[], object]) -> None:
        self.hurry = hurry
        """Wakes the client's thread, which then sends the lingering batches and looks at this transaction's fields."""
        self.calls: set[object] = set()
        """Threads or tasks that may be adding to it. It does not end before they have returned."""
        self.timeout_ms: int | None = None
        """A new timeout for it and all later ones, for which the id is registered again. Set before it is in line."""
        self.has_offsets = False
        self.wants_commit = False
        self.error: ZBrokerError | None = None
        """Why it is not committed, or not for certain."""
        self.answer: Literal["committed", "unknown"] | None = None
        self.is_sent = False
        """Whether its end has gone to the coordinator."""
        self.done = False
        """Whether it has left the line."""

    @property
    def outcome(self) -> Literal["committed", "aborted", "unknown"] | None:
        """None while that may still change."""
        error = self.error  # first: an unknown outcome is set before its error
        return self.answer or (None if error is None else "aborted")

    @property
    def is_ending(self) -> bool:
        """Whether nothing more may be added."""
        return self.wants_commit or self.error is not None

    def commit(self) -> None:
        """Has it committed, unless something in it fails. This cannot be taken back."""
        self.wants_commit = True
        self.hurry()

    def abort(self, error: ZBrokerError) -> None:
        """Has it aborted. After `commit`, only the client's thread and one of `calls` may do so."""
        if not self.is_sent and not self.done:
            self.error = self.error or error
        self.hurry()


class TransactionManager:
    """The transactions of one producer. It also supplies the producer id and epoch to the `Sender`s."""

    def __init__(
        self, transactional_id: str, transaction_timeout: float, attempt_timeout: float, hurry: Callable[[], object],
        network: NetworkClient, metadata: MetadataCache, random: Callable[[], float],
    ) -> None:  # fmt: skip
        self.transactional_id = transactional_id
        self.producer_id, self.producer_epoch = NO_PRODUCER, -1
        self.line: deque[TransactionState] = deque()
        self.unheard: dict[TransactionState, None] = {}
        """Transactions whose block was left before their commit had an outcome, until the program learns it."""
        self.has_begun = False
        """Whether any transaction was put in line."""
        self.fenced: ProducerFenced | None = None
        self.listeners: set[Callable[[], None]] = set()
        """Called when a transaction may have opened or ended."""
        self.on_end: Callable[[TransactionState], None] = lambda _: None
        self.last_batches = LastBatches(network, metadata, random, attempt_timeout)
        self._timeout = max(1, round(transaction_timeout * 1000))
        self._attempt_timeout = attempt_timeout
        self.hurry = hurry
        self._network = network
        self._random = random
        self._locator = CoordinatorLocator(transactional_id, network, metadata, random, transaction=True)
        self._request: RoutedRequest | None = None
        self._is_registered = self._has_tried = False
        self._failure: ZBrokerError | None = None

    # Any thread ---

    def begin(self, transaction: TransactionState | None = None) -> TransactionState:
        """Puts a new transaction in line."""
        transaction = transaction or TransactionState(self.hurry)
        self.has_begun = True
        self.line.append(transaction)
        if self._failure is not None:
            transaction.error, transaction.done = self._failure, True
        elif not self.is_open(transaction):
            self.hurry()
        return transaction

    @property
    def cluster_id(self) -> str:
        """The id of the cluster, as a connected node has named it; empty if none has."""
        return next((hello.cluster_id for hello in self._network.connected.copy().values() if hello.cluster_id), "")

    @property
    def current(self) -> TransactionState | None:
        """The first in line."""
        try:
            return self.line[0]
        except IndexError:
            return None

    def is_open(self, transaction: TransactionState | None) -> bool:
        """Whether a transaction's turn has come, and nothing in it has failed."""
        if (
            transaction is None
            or transaction is not self.current
            or transaction.timeout_ms not in (None, self._timeout)
        ):
            return False
        return self._is_registered and not transaction.error

    @property
    def known(self) -> bool:
        """Whether batches may be sent."""
        return self.is_open(self.current)

    @property
    def trouble(self) -> str:
        """Why the coordinator has not answered yet; empty if nothing is known to be wrong."""
        request = self._request
        if request is None:
            return ""
        return self.last_batches.trouble or str(request.last_error or self._locator.last_error or "")

    # The client's thread ---

    def step(self, now: float, *, is_flushed: bool, partitions: int) -> float | None:
        """Sends what is due; returns when to call again.

        Args:
            is_flushed: whether the current transaction is ending, and has neither a call nor a batch under way.
            partitions: how many partitions its batches may have reached.
        """
        current = self.current
        if self.fenced is not None:
            self._fail_line(self.fenced)
        elif current is not None and is_flushed and not current.is_sent:
            if partitions or current.has_offsets:
                current.is_sent = True
                ids = self.transactional_id, self.producer_id, self.producer_epoch
                targets = partitions + int(current.has_offsets)
                end = messages.EndTransaction(*ids, commit=current.error is None, min_targets=targets)
                self._ask(end, self._on_ended, now)
            else:  # the coordinator has never heard of it
                current.answer = None if current.error else "committed"
                self._pop()
                self.hurry()
        if self._request is not None and current is not None and current.is_sent and current.outcome is None:
            if self.last_batches.loss:
                self._give_up_commit(self._request, now)
            elif (due := self.last_batches.check(now)) is not None or self.last_batches.checks:
                return due
        if self._request is None and (first := self.current) and first.timeout_ms and first.timeout_ms != self._timeout:
            self._is_registered = False  # first, since `is_open` runs in other threads
            self._timeout = first.timeout_ms
        if self._request is None and not (self._is_registered or self.fenced) and (self.line or not self._has_tried):
            self._has_tried = True
            message = messages.InitProducerId(
                self.transactional_id, self._timeout, self.producer_id, self.producer_epoch,
                request_id=f"{int(self._random() * 2**53):x}{int(self._random() * 2**53):x}",
            )  # fmt: skip
            self._ask(message, self._on_registered, now)
        return None if self._request is None else earliest(self._locator.step(now), self._request.step(now))

    def on_failure(self, error: ZBrokerError) -> None:
        """The thread ends."""
        self._failure = error
        if self._request is not None:
            self._request.fail(error, 0.0)
        self._fail_line(error)

    def notify(self) -> None:
        """Has waiting callers look again."""
        for listener in list(self.listeners):
            listener()

    def _ask(self, message: messages.Request, on_answer: Callable[[ReplyOrError, float], None], now: float) -> None:
        self._locator.fatal_error = None
        self._request = RoutedRequest(
            message, self._locator, self._network, RetryBackoff(self._random), on_answer, now=now,
            attempt_timeout=self._attempt_timeout,
        )  # fmt: skip

    def _give_up_commit(self, request: RoutedRequest, now: float) -> None:
        """Stops committing a transaction that has lost a batch. Registering again aborts it, if it is still open."""
        loss = self.last_batches.loss
        if request.outcome_unknown or request.last_error is not None:  # an earlier attempt may have committed it
            request.fail(OutOfOrderSequence(loss), now)
        else:
            request.fail(TransactionAborted(loss, reason="records_lost"), now)

    def _on_ended(self, outcome: ReplyOrError, _now: float) -> None:
        current, request, self._request = self.line[0], self._request, None
        assert request is not None
        if isinstance(outcome, messages.EndTransactionReply):
            self.producer_id, self.producer_epoch = outcome.producer_id, outcome.producer_epoch
            current.answer = None if current.error else "committed"
            self._pop()
            return
        assert isinstance(outcome, ZBrokerError)
        self._is_registered = False
        if current.error is None:
            # A successor's registration makes the coordinator forget a commit whose answer was lost.
            is_first = request.last_error is None and not request.maybe_applied
            is_refused = is_first and isinstance(outcome, ProducerFenced | UnknownTransaction | Forbidden)
            current.answer = None if is_refused or isinstance(outcome, TransactionAborted) else "unknown"
            current.error = outcome

    def _on_registered(self, outcome: ReplyOrError, _now: float) -> None:
        self._request = None
        if isinstance(outcome, messages.InitProducerIdReply):
            self.producer_id, self.producer_epoch = outcome.producer_id, outcome.producer_epoch
            if self.line and self.line[0].is_sent:
                self._pop()
            self._is_registered = True
            self.notify()
        else:
            assert isinstance(outcome, ZBrokerError)
            if isinstance(outcome, ProducerFenced):
                self.fenced = outcome
            self._fail_line(outcome)

    def _fail_line(self, error: ZBrokerError) -> None:
        while self.line:
            self.line[0].error = self.line[0].error or error
            self._pop()

    def _pop(self) -> None:
        self.on_end(self.line[0])
        self.last_batches.clear()
        self.line.popleft().done = True
        self.notify()

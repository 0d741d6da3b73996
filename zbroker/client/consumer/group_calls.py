"""Carries out the application's calls that concern its consumer group: rebalance callbacks, commits, and leaving.

It runs in the application's thread or task, because the callbacks must run between the application's polls. It turns
the argument of `commit` into positions, and refuses those of records that are outdated: from an expired session, from
an earlier assignment of the partition, or from a log that has diverged. Then it passes the request to the
`ConsumerCoordinator` on the client's thread, and waits for the answer.

A member is *out* when it has been removed from its group. Records are *in hand* from when the application gets them
until it asks for more. A `Claim` here is the set of input records whose offsets a producer's transaction is to commit.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from time import monotonic
from typing import Any

from zbroker.client.base_client import require
from zbroker.client.consumer.consumer_coordinator import ConsumerCoordinator
from zbroker.client.consumer.expired_sessions import ExpiredSessions
from zbroker.client.consumer.offset_committer import OffsetCommit, Transaction
from zbroker.client.consumer.subscription import RebalanceEvent
from zbroker.client.consumer.transaction_input import Claim, Positions, TransactionInput
from zbroker.client.logger import log
from zbroker.client.network.connection import Connection
from zbroker.client.records import Record, TopicPartition
from zbroker.client.waiter import Waiter
from zbroker.errors import (
    Diverged,
    InvalidRequest,
    MemberFenced,
    NotOwned,
    TransactionAborted,
    UnknownGroup,
    ZBrokerError,
    clone_error,
)

THREAD_CHECK_INTERVAL = 0.25
"""Seconds between two checks that the client's thread still runs, while a call waits for its answer."""

RebalanceCallback = Callable[[list[TopicPartition]], Any]


class GroupCalls:
    """The group of one consumer, to its application.

    Args:
        callbacks: the application's rebalance callbacks, by the kind of `RebalanceEvent`.
        transaction_input: None if the consumer commits automatically.
    """

    def __init__(
        self,
        coordinator: ConsumerCoordinator,
        connection: Connection,
        waiter: Waiter,
        callbacks: dict[str, RebalanceCallback | None],
        transaction_input: TransactionInput | None,
    ) -> None:
        self.in_callback = False
        self._input = transaction_input
        self._coordinator = coordinator
        self._subscription = coordinator.subscription
        self._connection = connection
        self._waiter = waiter
        self._callbacks = callbacks
        self._request_timeout = coordinator.fetcher.settings.request_timeout
        self._expired = ExpiredSessions(self._subscription)
        self._joined = False
        """Whether the client's thread was told to join, and no error since has said that the member is out."""

    def join(self) -> None:
        """Has the client's thread join the group, unless it did."""
        if not self._joined:
            self._connection.post(self._coordinator.join)
            self._joined = True

    # Callbacks ---

    async def run_callbacks(self, *, in_iteration: bool = False) -> None:
        """Runs pending callbacks, then raises the error of a member that is out of its group.

        If only the session has expired, an iteration with automatic commits joins again instead.
        """
        subscription = self._subscription
        while (event := subscription.events.next()) is not None:
            await self._run_callback(event)
        error = subscription.take_error()
        if error is None:
            return
        self._joined = subscription.is_error_final
        settings = self._coordinator.settings
        if not (in_iteration and settings.auto_commit and _has_only_expired(error, settings.instance)):
            raise clone_error(error)
        self._expired.on_expired()
        log.warning(
            "this member's session in group %s has expired; it joins again, and records may repeat", settings.group
        )
        self.join()

    async def _run_callback(self, event: RebalanceEvent) -> None:
        callback, partitions = self._callbacks[event.kind], event.partitions
        self.in_callback = True
        returned = False
        try:
            self._subscription.events.begin(event)
            if callback is not None and partitions:
                await _call(callback, sorted(partitions))
            returned = True
        finally:
            self.in_callback = False
            try:
                self._on_callback_end(event, returned=returned)
            except BaseException:  # Ctrl-C: the group would wait for partitions that nobody gives back
                self._on_callback_end(event, returned=returned)
                raise

    def _on_callback_end(self, event: RebalanceEvent, *, returned: bool) -> None:
        """A callback has returned, or was interrupted."""
        if event.kind == "assigned" and not returned:
            self._subscription.repeat_event(event)  # it may have been about to seek
        if event.kind == "revoked":
            self._subscription.release(event.partitions)
            self._connection.post(lambda _now: self._coordinator.on_released(event.partitions))

    # Commits ---

    async def commit(self, offsets: Any, timeout: float | None) -> None:
        """See `Consumer.commit`."""
        subscription = self._subscription
        await self._raise_if_out()
        lost: list[TopicPartition] = []
        if offsets is not None:
            positions = self._parse_offsets(offsets)
        else:
            positions = subscription.to_commit(in_hand=not self.in_callback)
            if self._input is not None:
                positions = self._input.without_failed_input(positions)
            if not self.in_callback:
                self._expired.check_all()
                lost = subscription.uncommitted()
        await self._send_commit(positions, timeout, None)
        if self._input is not None:
            self._input.on_plain_commit(positions)
        _raise_if_lost(lost)

    def commit_waiting(self, waiting: Mapping[TopicPartition, range], timeout: float) -> Future[ZBrokerError | None]:
        """See `consumer.commit_waiting`."""
        outcome: Future[ZBrokerError | None] = Future()
        positions = {tp: self._subscription.with_epoch(tp, offsets.start) for tp, offsets in waiting.items()}
        self._coordinator.committer.waits_until.update({tp: offsets.stop for tp, offsets in waiting.items()})
        commit = OffsetCommit(positions, outcome.set_result, monotonic() + timeout)
        if not self._connection.post(lambda _now: self._coordinator.commit(commit)):
            outcome.set_result(self._connection.failure)
        return outcome

    async def commit_records(self, claim: Claim, timeout: float, transaction: Transaction) -> None:
        """Puts the offsets of a claim's records into a transaction. Any error must abort the transaction."""
        assert self._input is not None
        await self._send_commit(self._input.positions_of(claim, self._waiter.current_caller()), timeout, transaction)

    def admit_offsets(self, claim: Claim, offsets: Any) -> bool:
        """Returns whether `commit_offsets` may follow, with the same arguments."""
        assert self._input is not None
        return self._input.admit_offsets(claim, None if offsets is None else self._parse_offsets(offsets))

    async def commit_offsets(self, claim: Claim, offsets: Any, timeout: float, transaction: Transaction) -> None:
        """See `Transaction.commit_offsets`. Any error must abort the transaction."""
        subscription = self._subscription
        await self._raise_if_out()
        if offsets is not None:
            positions = self._parse_offsets(offsets)
        else:
            positions = subscription.to_commit(in_hand=not self.in_callback)
            if self.in_callback and subscription.is_beyond(positions):
                raise TransactionAborted(
                    "its consumer is closing with records that may not be processed yet: commit before close(), or "
                    "pass the offsets", reason="input",
                )  # fmt: skip
            positions |= subscription.unconfirmed()  # it may hold results of these, which need their offsets
        lost = subscription.unsettled(self._coordinator.committer.committed)
        claim.positions |= positions
        await self._send_commit(positions, timeout, transaction)
        _raise_if_lost(lost)

    async def _raise_if_out(self) -> None:
        if self._subscription.error is not None and not self.in_callback:
            await self.run_callbacks()

    async def _send_commit(self, positions: Positions, timeout: float | None, transaction: Transaction | None) -> None:
        self._subscription.mark_processed(positions, transaction)
        if positions:
            deadline = monotonic() + (self._request_timeout if timeout is None else timeout)
            error = await self._ask_thread(
                lambda done, _now: self._coordinator.commit(OffsetCommit(positions, done, deadline, transaction))
            )
            if error is not None:
                raise clone_error(error)

    def _parse_offsets(self, offsets: Any) -> Positions:
        if isinstance(offsets, Record):
            self._check_still_owned(offsets)
            offsets = {(offsets.topic, offsets.partition): offsets.offset + 1}
        if not isinstance(offsets, Mapping):
            raise InvalidRequest(
                "what is committed is {(topic, partition): offset}, a record, or None for all that was handed over, "
                f"not {offsets!r}"
            )
        found = {}
        for key, offset in offsets.items():
            require(
                isinstance(key, tuple) and len(key) == 2 and isinstance(key[0], str)
                and isinstance(key[1], int) and isinstance(offset, int)
                and not isinstance(offset, bool) and offset >= 0,
                f"a position is (topic, partition): offset from 0 on, not {key!r}: {offset!r}",
            )  # fmt: skip
            tp = TopicPartition(*key)
            self._expired.check_position(tp, offset)
            if skipped := self._subscription.skipped_by_commit(tp, offset):
                raise Diverged(
                    f"the log of {tp.topic}/{tp.partition} was rewritten, so this commit would skip the new records "
                    f"at offsets {skipped.start} to {offset - 1}; drop the records from before, and poll again",
                    topic=tp.topic,
                    partition=tp.partition,
                    first=skipped.start,
                    next=offset,
                )
            found[tp] = self._subscription.with_epoch(tp, offset)
        return found

    def _check_still_owned(self, record: Record) -> None:
        """Refuses a record of before the partition went and came back: others have gone on since."""
        tp = TopicPartition(record.topic, record.partition)
        self._expired.check_record(tp, record.offset)
        partition = self._subscription.get_owned(tp)
        if partition is not None and not partition.was_handed_out(record.offset):
            raise NotOwned(
                f"offset {record.offset} of {record.topic}/{record.partition} was handed out before the partition was "
                "given to another member; the partition has come back, and continues from its committed offset",
                partitions=[list(tp)],
            )

    async def committed(self) -> dict[tuple[str, int], int]:
        """See `Consumer.committed`."""
        deadline = monotonic() + self._request_timeout
        outcome = await self._ask_thread(lambda done, now: self._coordinator.fetch_committed(done, deadline, now))
        if isinstance(outcome, UnknownGroup):
            return {}
        if isinstance(outcome, ZBrokerError):
            raise clone_error(outcome)
        return {TopicPartition(one.topic, one.partition): one.offset for one in outcome.offsets if one.offset >= 0}

    async def _ask_thread(self, ask: Callable[[Callable[[Any], None], float], None]) -> Any:
        """Asks the client's thread, and waits for its answer for as long as the thread runs."""
        answer: list[Any] = []
        event, complete = self._waiter.new_event()

        def done(outcome: Any) -> None:
            answer.append(outcome)
            complete()

        self._connection.start()
        if not self._connection.post(lambda now: ask(done, now)):
            return self._connection.failure
        while not answer:
            in_time = await self._waiter.wait(event, THREAD_CHECK_INTERVAL)
            if not in_time and self._connection.join(0.0) and not answer:
                return self._connection.failure
        return answer[0]

    # Leaving ---

    async def leave(self, timeout: float, *, own: bool, is_at_end: bool) -> None:
        """Calls `on_revoked`, and has the member leave.

        Args:
            timeout: seconds that leaving may take.
            own: whether the application's callbacks may run here.
            is_at_end: whether all records of `until_end` are handed out.
        """
        coordinator, connection = self._coordinator, self._connection
        if not connection.running:
            return
        try:
            partitions, on_revoked = self._subscription.owned(), self._callbacks["revoked"]
            if own and on_revoked is not None and partitions:
                self.in_callback = True
                await _call(on_revoked, partitions)
            if is_at_end and self._input is not None:  # not sooner: the callback may commit the last records
                self._input.on_close_at_end(may_raise=own and sys.exception() is None)
        finally:
            self.in_callback = False
            event, on_left = self._waiter.new_event()
            keep, deadline = coordinator.settings.instance is not None, monotonic() + timeout
            if connection.running and connection.post(
                lambda _now: coordinator.close(on_left, keep=keep, deadline=deadline)
            ):
                await self._waiter.wait(event, timeout)


def _has_only_expired(error: ZBrokerError, instance: str | None) -> bool:
    """Returns whether an error says that a session has expired, and joining again would displace no other process."""
    may_have_successor = instance is not None and error.details.get("instance_taken", True)
    return isinstance(error, MemberFenced) and error.details.get("reason") == "session" and not may_have_successor


def _raise_if_lost(partitions: list[TopicPartition]) -> None:
    if partitions:
        raise NotOwned(
            "these partitions were given to other members before all that was handed out of them was committed; "
            "they do that work again: " + ", ".join(f"{one.topic}/{one.partition}" for one in partitions),
            partitions=[list(one) for one in partitions],
        )


async def _call(callback: RebalanceCallback, partitions: list[TopicPartition]) -> None:
    """Calls a function of the application's; that of an `AsyncConsumer` may be a coroutine function."""
    result = callback(partitions)
    if inspect.isawaitable(result):
        await result

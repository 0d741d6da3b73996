"""Runs the transactions of `produce --once`, one after the other, and repeats one that has timed out.

If the command is killed, all readers of the topic wait for its transaction's timeout. So that timeout is short. A slow
machine or a fail-over may exceed it, and then the records are sent again, in a transaction with twice the timeout.

For that, each transaction keeps the calls that have sent its records. One with `LONGEST_TIMEOUT_S` is not repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress

from zbroker.cli.loading.record_sender import Send
from zbroker.client.consumer import offset_committer
from zbroker.client.producer.producer import Producer
from zbroker.client.producer.transaction import Transaction
from zbroker.errors import ProducerFenced, TransactionAborted, ZBrokerError

FIRST_TIMEOUT_S = 5.0
LONGEST_TIMEOUT_S = 60.0


class LoadTransactions(ExitStack):
    """Has at most one open transaction. An error that leaves the `with` block aborts it.

    Attributes:
        current: the open transaction, or else the last one.
    """

    def __init__(self, producer: Producer) -> None:
        super().__init__()
        self.current: Transaction | None = None
        self._producer = producer
        self._timeout_s = FIRST_TIMEOUT_S
        self._sent: list[tuple[Sequence[int], Send]] | None = None
        """None if the transaction will not be repeated."""

    def begin(self, *, may_be_long: bool = False) -> Transaction:
        """Begins the next transaction. With `may_be_long`, it gets the longest timeout at once."""
        timeout_s = LONGEST_TIMEOUT_S if may_be_long else self._timeout_s
        self._sent = [] if timeout_s < LONGEST_TIMEOUT_S else None
        transaction = self._producer.transaction()
        transaction._set_transaction_timeout(timeout_s)
        self.current = self.enter_context(transaction)
        return self.current

    def keep(self, numbers: Sequence[int], send: Send) -> None:
        """Notes records that the open transaction has taken."""
        if self._sent is not None:
            self._sent.append((numbers, send))

    def commit(self, add_offsets: Callable[[offset_committer.Transaction], None]) -> None:
        """Commits the open transaction, with the offsets that a function adds."""
        assert self.current is not None
        self.current._commit_offsets_with(add_offsets)
        self.close()

    def abort_if_late(self, error: ZBrokerError) -> list[tuple[Sequence[int], Send]] | None:
        """Ends a transaction whose timeout has caused an error, and returns what to send again; else None."""
        # A partition only knows that the epoch has changed. If a newer load is the reason, the next `begin` fails.
        reason = error.details.get("reason") if isinstance(error, TransactionAborted) else error.code
        if self._sent is None or self.current is None or reason not in ("timeout", ProducerFenced.code):
            return None
        with suppress(TransactionAborted):
            self.__exit__(type(error), error, error.__traceback__)
        if self.current.outcome != "aborted":
            return None
        self._timeout_s = min(2 * self._timeout_s, LONGEST_TIMEOUT_S)
        return self._sent

"""Keeps the failed records that the program has not noticed, so that no record is lost silently.

`send` returns before a record is delivered, and a program may never look at the outcome. `flush` and `close` raise such
failures. If the program ends without them, its exit status reports the loss.

Takes no lock, because the garbage collector calls it at any moment and in any thread.
"""

from __future__ import annotations

import contextlib
import os
from collections import deque
from typing import NamedTuple

from zbroker.client.exit_status import losses
from zbroker.errors import ZBrokerError, clone_error


class Wait:
    """A call that waits for records, and will return their outcome. It is a context manager."""

    is_active = True

    def __enter__(self) -> Wait:
        return self

    def __exit__(self, *_error: object) -> None:
        self.is_active = False


class Failure:
    """The records of a failed batch whose outcome the program does not know yet, by their indexes."""

    def __init__(self, topic: str, error: ZBrokerError, indexes: set[int], waits: dict[int, Wait]) -> None:
        self.topic = topic
        self.error = error
        self.indexes = indexes
        self.waits = waits


class _Tally(NamedTuple):
    """Failed records, with the topic and the error of the first."""

    topic: str
    error: ZBrokerError
    records: int
    outcome_unknown: bool


class UnnoticedFailures:
    """Those of one producer. Failures without a `Delivery` are only counted, so they take no memory."""

    def __init__(self) -> None:
        self.is_ignored = False
        """Whether the program knows by other means that records may be lost."""
        self._failures: dict[Failure, None] = {}
        self._tallies: deque[_Tally] = deque()
        self._in_losses = object()
        self._pid = os.getpid()

    def update(self, failure: Failure) -> None:
        """Notes a failure that is new, or whose indexes have changed."""
        if failure.indexes:
            self._failures[failure] = None
        else:
            self._failures.pop(failure, None)

    def abandon(self, failure: Failure) -> int:
        """Notes that nobody can ask for a failure any more. Returns the number of its unnoticed records."""
        count = len(failure.indexes)
        if count and not self.is_ignored and os.getpid() == self._pid:
            self._tallies.append(_Tally(failure.topic, failure.error, count, failure.error.outcome_unknown))
            if total := self._take_tallies():
                self._tallies.append(total)
            losses.add(self._in_losses)
        failure.indexes = set()
        self.update(failure)
        return count

    def ignore(self) -> None:
        """Leaves all failures, also later ones, to the log."""
        self.is_ignored = True
        losses.discard(self._in_losses)

    def check(self) -> None:
        """Raises the first failure that nobody has asked for or is waiting for. All of them then count as noticed."""
        if self.is_ignored or not (self._failures or self._tallies):
            return
        for failure in list(self._failures):
            awaited = {index for index, wait in failure.waits.copy().items() if wait.is_active}
            if count := len(failure.indexes - awaited):
                self._tallies.append(_Tally(failure.topic, failure.error, count, failure.error.outcome_unknown))
                failure.indexes &= awaited
                self.update(failure)
        losses.discard(self._in_losses)
        if total := self._take_tallies():
            raise _error_of(total)

    def _take_tallies(self) -> _Tally | None:
        taken = []
        with contextlib.suppress(IndexError):
            while True:
                taken.append(self._tallies.popleft())
        if not taken:
            return None
        return taken[0]._replace(
            records=sum(one.records for one in taken), outcome_unknown=any(one.outcome_unknown for one in taken)
        )


def _error_of(total: _Tally) -> ZBrokerError:
    error = clone_error(total.error)
    if total.records == 1:
        error.message = f"a record sent to {total.topic!r} was not delivered: {error}"
    else:
        error.message = f"{total.records:,} records were not delivered; the first was sent to {total.topic!r}: {error}"
    error.args = (error.message,)
    error.details = {**error.details, "undelivered": total.records}
    error.outcome_unknown = total.outcome_unknown
    return error

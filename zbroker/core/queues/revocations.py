"""Keeps the revocations of one queue: the tasks of Celery that a user has cancelled.

Celery's workers keep revocations only for a few hours, so a revoked task with a later `eta` would run after all. The
queue therefore stores each revocation, until `revoker` has found that no unfinished job has its task.

The queue does not drop the job of a revoked task, because only a worker can store the task's result and notify its
chord (the group of tasks that it may belong to). Instead the job is due at once, and is leased with `REVOKED_HEADER`.
Its worker then discards it as on any broker. Each job is checked when it is leased, so a revocation takes effect at
once, without waiting for a search.
"""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.core.queues.ledger import ITEM_US, Ledger
from zbroker.core.queues.records import RevocationValue
from zbroker.errors import LimitReached
from zbroker.protocol.batch import EncodedRecord
from zbroker.shared.celery_layout import task_in

REVOCATIONS_MAX = 50_000
"""The most revocations in one queue."""

CHECK_US = 4
"""The estimated fixed cost of finding the task in a record's value, in microseconds of the ledger's budget."""
BYTES_CHECKED_PER_US = 500
"""The estimated further cost, which grows with the value's size. It keeps large values from making a step long."""


class Revocations:
    """The revocations of one queue, by the digests of their tasks.

    Attributes:
        tasks: all revocations, as an ordered set.
        unsearched: those that were added or repeated since the last search of `revoker` began.
    """

    def __init__(self, ledger: Ledger, stored: Iterable[bytes]) -> None:
        self.tasks = dict.fromkeys(stored)
        self.unsearched = dict(self.tasks)
        self._ledger = ledger
        self._changed: dict[bytes, None] = {}

    def add(self, tasks: list[bytes]) -> None:
        """Revokes tasks. Raises `LimitReached`, and then changes nothing."""
        new = {task: None for task in tasks if task not in self.tasks}
        if len(self.tasks) + len(new) > REVOCATIONS_MAX:
            raise LimitReached(
                f"queue {self._ledger.name!r} keeps at most {REVOCATIONS_MAX:,} revocations; run a worker, which "
                "discards the revoked tasks, and revoke again"
            )
        self.tasks |= new
        self._changed |= new
        self.unsearched |= dict.fromkeys(tasks)
        self._ledger.budget -= ITEM_US * len(tasks)

    def remove(self, task: bytes) -> None:
        """Removes a revocation, if there is one."""
        if task in self.tasks:
            del self.tasks[task]
            self.unsearched.pop(task, None)
            self._changed[task] = None
        self._ledger.budget -= ITEM_US

    def find_in(self, value: bytes | None) -> bytes | None:
        """Returns the revoked task that a record's value holds, or None."""
        if not self.tasks:
            return None
        self._ledger.budget -= CHECK_US + len(value or b"") // BYTES_CHECKED_PER_US
        task = task_in(value)
        return task if task in self.tasks else None

    def write(self, records: list[EncodedRecord]) -> None:
        """Adds the records of the revocations that have changed."""
        for task in self._changed:
            value = RevocationValue() if task in self.tasks else None
            records.append(self._ledger.record("revoke", (task.hex(),), value))
        self._changed.clear()

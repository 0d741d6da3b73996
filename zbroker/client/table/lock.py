"""Provides `TableLock`: waits for a distributed lock in a table, and renews it from a thread of its own.

`lease` has the protocol, and this module adds the waiting and the thread. The lock counts as lost once `HOLDER_SHARE`
of its ttl (time to live) has passed without a renewal, once a renewal finds its key overwritten, or if a renewal is
refused for good. A lost lock is never held again.
"""

from __future__ import annotations

import os
import random
import threading
import time
from collections.abc import Callable
from math import inf
from typing import Self

from zbroker.client.admin.operations import Operation
from zbroker.client.latch import check_timeout
from zbroker.client.logger import log
from zbroker.client.table.lease import Lease
from zbroker.errors import ClientClosed, CorruptBatch, LeaseLost, WaitTimedOut, ZBrokerError

Run = Callable[[Callable[[], Operation[bool]]], bool]
"""Runs an operation in its turn among a table's calls."""

RENEWALS_PER_TTL = 4
RETRY_INTERVAL = 0.1
"""About how many seconds lie between two attempts to take or to renew a lock."""
_REPLACED = "its key was deleted or overwritten, or the topic was restored or created again"
_FORKED = "stays with the parent, because the process forked after it was taken; take another lock in the child"


def acquire(lease: Lease, run: Run, timeout: float | None) -> TableLock:
    """Tries to take a lock until the timeout. Once the cluster has answered, its outages are waited out."""
    deadline = inf if timeout is None else lease.clock() + timeout
    is_held = run(lease.try_acquire)
    outage: ZBrokerError | None = None
    while not is_held:
        left = deadline - lease.clock()
        if left <= 0:
            holder = repr(lease.rival) if lease.rival else "another program"
            raise outage or WaitTimedOut(f"{lease.name} is held by {holder}", holder=lease.rival or None)
        time.sleep(min(left, RETRY_INTERVAL * random.uniform(0.5, 1.5)))
        try:
            is_held = run(lease.try_acquire)
            outage = None
        except ZBrokerError as error:
            if not _may_pass(error):
                raise
            if outage is None:
                log.warning("%s cannot be taken for now: %s; trying on", lease.name, error)
            outage = error
    return TableLock(lease, run)


def _may_pass(error: ZBrokerError) -> bool:
    return error.retriable and not isinstance(error, CorruptBatch)


class TableLock:
    """A lock that `KeyValueTable.lock` has taken. The lock is renewed until it is released or lost. Thread-safe.

    A forked child does not hold its parent's lock. There, `check` and `release` raise `ClientClosed`.

    Attributes:
        fencing_number: a number that increases each time the lock gets a new holder. Pass the number to the resource
            that the lock protects. The resource can then reject a former holder, for example a paused process that has
            not noticed that it lost the lock.
    """

    def __init__(self, lease: Lease, run: Run) -> None:
        self.fencing_number = lease.fencing_number
        self._lease = lease
        self._run = run
        self._pid = os.getpid()
        self._ended = threading.Event()
        self._mutex = threading.Lock()
        self._is_released = False
        self._loss = ""
        """Why the lock is lost; empty if it is not."""
        self._renewal_error: ZBrokerError | None = None
        threading.Thread(target=self._keep_renewing, name="zbroker-lock", daemon=True).start()

    @property
    def held(self) -> bool:
        """Whether the lock is still held. This sends no request. Once False, it stays False."""
        if self._is_inherited():
            return False
        self._check_expiry()
        return not self._ended.is_set()

    @property
    def time_left(self) -> float:
        """Seconds until the lock is lost if it is not renewed again. 0 if the lock is not held."""
        if not self.held:
            return 0.0
        return max(self._lease.expires_at - self._lease.clock(), 0.0)

    def check(self) -> None:
        """Raises `LeaseLost` unless the lock is still held."""
        self._check_process()
        if not self.held:
            raise self._lost_error()

    def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lock is no longer held, and returns True. Returns False if the timeout passes first."""
        check_timeout(timeout)
        clock = self._lease.clock
        deadline = inf if timeout is None else clock() + timeout
        while self.held:
            if clock() >= deadline:
                return False
            self._ended.wait(min(deadline, self._lease.expires_at) - clock())
        return True

    def release(self) -> None:
        """Releases the lock. If the cluster cannot be reached, the failure is logged and the lock expires later.

        Raises:
            LeaseLost: the lock was lost before this call, so another program may have held the lock in the meantime.
        """
        self._check_process()
        self._check_expiry()
        with self._mutex:
            if self._is_released:
                return
            self._is_released = True
            self._ended.set()
        was_held = not self._loss
        try:
            if not self._run(self._lease.release) and was_held:
                self._loss = _REPLACED
                log.warning("%s", self._lost_error())
        except ZBrokerError as error:
            if was_held:
                log.warning("%s could not be released, and will expire: %s", self._lease.name, error)
        if self._loss:
            raise self._lost_error()

    def __enter__(self) -> Self:
        self.check()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            self.release()
        except (LeaseLost, ClientClosed):
            if kind is None:  # the block's own exception says more
                raise

    def _is_inherited(self) -> bool:
        return os.getpid() != self._pid

    def _check_process(self) -> None:
        if self._is_inherited():
            raise ClientClosed(f"{self._lease.name} {_FORKED}")

    def _keep_renewing(self) -> None:
        interval = self._lease.ttl / RENEWALS_PER_TTL
        pause = interval
        while not self.wait_lost(pause):
            try:
                if not self._run(self._lease.renew):
                    self._lose(_REPLACED)
                self._renewal_error = None
                pause = interval
            except ZBrokerError as error:
                if not _may_pass(error):
                    self._lose(f"it cannot be renewed: {error}")
                self._renewal_error = error
                pause = RETRY_INTERVAL

    def _check_expiry(self) -> None:
        if self._lease.clock() >= self._lease.expires_at:
            cause = f": {self._renewal_error}" if self._renewal_error else ""
            self._lose(f"it was not renewed within its ttl of {self._lease.ttl:g} s{cause}")

    def _lose(self, reason: str) -> None:
        with self._mutex:
            if self._ended.is_set():
                return
            self._loss = reason
            self._ended.set()
        log.warning("%s", self._lost_error())

    def _lost_error(self) -> LeaseLost:
        what = f"is lost: {self._loss}" if self._loss else "was released"
        return LeaseLost(f"{self._lease.name} {what}", fencing_number=self.fencing_number)

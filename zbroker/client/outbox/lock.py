"""Keeps a second program out of an outbox, with a file named `…-lock` that exists while the outbox is open.

SQLite's own lock is not enough. POSIX ends it when the program closes any descriptor of the database, as after copying
the file. The next program to open and close the database would then delete the WAL that the first still writes.
"""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

from zbroker.base.system.forks import after_fork_in_child
from zbroker.base.system.locks import lock_file, remove_locked_file
from zbroker.client.outbox.privacy import PRIVATE, create_lock_file

RETRY_PAUSE = 0.02

_held: dict[OutboxLock, int] = {}
"""The descriptor of each lock that this process holds."""


def _close_in_child() -> None:
    """Closes a forked child's descriptors, which would keep the locks after its parent has died."""
    while _held:
        os.close(_held.popitem()[1])


after_fork_in_child(_close_in_child)


class OutboxLock:
    """The lock of one outbox."""

    def __init__(self, outbox: Path) -> None:
        self._outbox = outbox
        self._path = Path(f"{outbox}-lock")

    def acquire(self, timeout: float) -> bool:
        """Takes the lock unless it is held already. Returns False if another holds it for `timeout` seconds."""
        deadline = time.monotonic() + timeout
        while self not in _held and not self._try_to_acquire():
            if time.monotonic() >= deadline:
                return False
            time.sleep(RETRY_PAUSE)
        return True

    def _try_to_acquire(self) -> bool:
        create_lock_file(self._path, self._outbox)
        descriptor = os.open(self._path, os.O_RDONLY | os.O_CREAT, PRIVATE)
        try:
            with contextlib.suppress(BlockingIOError, FileNotFoundError):
                lock_file(descriptor)
                if os.path.samestat(os.fstat(descriptor), self._path.stat()):  # else the last holder has removed it
                    _held[self] = descriptor
        finally:
            if self not in _held:
                os.close(descriptor)
        return self in _held

    def release(self) -> None:
        """Ends the lock, if it is held."""
        if self in _held:
            remove_locked_file(_held.pop(self), self._path)

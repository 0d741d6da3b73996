"""Shows a task's local store together with state changes that are not yet committed.

The local store may get a change only after the commit log has acknowledged it. Otherwise, after a crash, it could have
state that was never committed. But a task computes its next transaction while a commit is under way, or while it defers
one, and that transaction has to see the changes of the earlier ones.

A `PendingStore` keeps these changes in memory, on top of the store below, and never writes to that store. Reads give
what the store would have after the changes. A change to None is a deletion. For example, with `a=1, b=2` below and the
changes `b=None, c=3`, a scan gives `a=1, c=3`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from itertools import islice

from zbroker.streams.state_store import LocalStore


class PendingStore:
    """A `LocalStore` with one set of uncommitted changes on top of another store."""

    def __init__(self, local: LocalStore) -> None:
        self._local = local
        self._pending: Mapping[bytes, bytes | None] = {}
        self._sorted: list[bytes] | None = None

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Replaces the changes on top. The former changes must be in the store below by now, or among the new ones."""
        self._pending, self._sorted = changes, None

    def get_many(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        pending = self._pending
        if not pending:
            return self._local.get_many(keys)
        found = self._local.get_many([key for key in keys if key not in pending])
        return found | {key: value for key in keys if (value := pending.get(key)) is not None}

    def scan(self, low: bytes, high: bytes, limit: int = -1) -> dict[bytes, bytes]:
        if self._sorted is None:
            self._sorted = sorted(self._pending)
        keys = self._sorted[bisect_left(self._sorted, low) : bisect_left(self._sorted, high)]
        if not keys:
            return self._local.scan(low, high, limit)
        pending = self._pending
        most = None if limit < 0 else limit
        found = dict(islice(((key, value) for key in keys if (value := pending[key]) is not None), most))
        if found and len(found) == limit:  # later keys cannot be among the first
            high = max(found) + b"\0"
        # Pending deletions may hide stored keys, so the store is asked for that many more.
        deleted = bisect_left(keys, high) - len(found)
        stored = self._local.scan(low, high, limit if limit < 0 else limit + deleted)
        found |= {key: value for key, value in stored.items() if key not in pending}
        return {key: found[key] for key in sorted(found)[:most]}

    def clear(self) -> None:
        self.write({})

    def scrub(self) -> None:
        self._local.scrub()

    def close(self) -> None:
        self.clear()

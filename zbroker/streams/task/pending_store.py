"""The local store as the next transaction must see it, while a commit is under way."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from itertools import islice

from zbroker.streams.state_store import LocalStore


class PendingStore:
    """A `LocalStore` with changes on top that it may get only once the commit log has them."""

    def __init__(self, local: LocalStore) -> None:
        self._local = local
        self._pending: Mapping[bytes, bytes | None] = {}
        self._sorted: list[bytes] | None = None

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Puts changes on top, in place of the former ones. The store below has those by now."""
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

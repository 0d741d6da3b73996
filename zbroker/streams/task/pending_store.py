"""The local store as the next transaction must see it, while a commit is under way."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence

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
        changes = {key: self._pending[key] for key in keys}
        deleted = sum(value is None for value in changes.values())
        merged = self._local.scan(low, high, limit if limit < 0 else limit + deleted) | changes
        entries = [(key, value) for key, value in sorted(merged.items()) if value is not None]
        return dict(entries if limit < 0 else entries[:limit])

    def clear(self) -> None:
        self.write({})

    def close(self) -> None:
        self.clear()

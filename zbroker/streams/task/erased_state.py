"""Finds what a task's state has of erased keys, and deletes it in parts that each fit into a commit.

When a key is erased from an app's input, the app has to forget it too (`forgetting`). An erasure has only digests of
its keys, so the keys cannot be looked up. `find` scans all *rows*, which here are the entries of the task's store. Each
operator lists its kinds of rows (`RowKind`), and a kind knows which record keys a row holds, and how to delete them
from it. One row may hold many keys. Records that wait for a retry (`Parcel`) are searched too.

`find` changes nothing, so the task can still decide that it cannot forget the keys. `deletions` only yields changes,
which the caller commits.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

import msgspec

from zbroker.streams.operators.distinct_sets import DistinctSets
from zbroker.streams.operators.key_rows import RowKind, split_kind
from zbroker.streams.state_store import Changes, LocalStore, StateStore
from zbroker.streams.task.commit_log import RETRY
from zbroker.streams.task.progress import Counts
from zbroker.streams.task.retries import Parcel
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.topology import Stage

ROWS_AT_ONCE = 100
"""How many rows are scanned or deleted at a time. They are few, since a row may be a block of 12 KiB."""
MEMBERS_AT_ONCE = 2000
"""How many members of the deleted rows' `distinct` sets are removed in one commit."""


class _Row(NamedTuple):
    prefix: bytes
    stored: bytes
    kind: RowKind
    keys: set[bytes]


class ErasedState:
    """The rows of some keys in a task's store.

    Attributes:
        keys: the erased keys that were found.
        is_complete: False if the store has a row of a kind that its operator does not list, so that its key is unknown.
    """

    def __init__(self, stage: Stage, local: LocalStore) -> None:
        self.keys: set[bytes] = set()
        self.is_complete = True
        self._steps = [planned for planned in stage.steps if planned.step.state]
        self._local = local
        self._rows: list[_Row] = []
        self._parcels: dict[bytes, Parcel] = {}

    async def find(self, scheduler: Scheduler, is_erased: Callable[[bytes], object]) -> None:
        """Searches the whole store. Other tasks can run meanwhile."""
        for planned in self._steps:
            prefix, kinds = planned.prefix, planned.step.operator.key_rows() or {}
            low = prefix
            while rows := self._local.scan(low, prefix + b"\xff", ROWS_AT_ONCE):
                for stored, packed in rows.items():
                    found = split_kind(kinds, stored[len(prefix) :])
                    if found is None:
                        self.is_complete = False
                    elif keys := set(filter(is_erased, found[0].keys_in(found[1], packed))):
                        self._rows.append(_Row(prefix, stored, found[0], keys))
                        self.keys |= keys
                low = max(rows) + b"\0"
                await scheduler.sleep(0)
        for stored, packed in self._local.scan(RETRY, RETRY + b"\xff").items():
            parcel = self._parcels[stored] = msgspec.msgpack.decode(packed, type=Parcel)
            self.keys.update(event.key for _, event in parcel.events if event.key is not None and is_erased(event.key))

    def deletions(self, keys: Collection[bytes], counts: Counts) -> Iterator[Changes]:
        """Yields the changes that delete some keys. The store must have each of them before the next is made."""
        store = StateStore(self._local, 0)

        def take_changes() -> Changes:
            changes = store.changes()
            added, size = store.growth(changes)
            counts.state_keys += added
            counts.state_bytes += size
            store.rollback()
            return changes

        rows = [row for row in self._rows if not row.keys.isdisjoint(keys)]
        for first in range(0, len(rows), ROWS_AT_ONCE):
            for row in rows[first : first + ROWS_AT_ONCE]:
                row.kind.delete(store, row.prefix, row.stored, keys)
            yield take_changes()
        for planned in self._steps:
            while DistinctSets(store, planned.prefix).clean_up(MEMBERS_AT_ONCE):
                yield take_changes()
        for stored, parcel in self._parcels.items():
            kept = [(offset, event) for offset, event in parcel.events if event.key not in keys]
            if len(kept) < len(parcel.events):
                yield {stored: msgspec.msgpack.encode(Parcel(parcel.partition, kept)) if kept else None}

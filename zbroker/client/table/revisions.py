"""Keeps a table's compare-and-set from accepting a revision that now belongs to another value. Pure.

A key's *revision* is the offset of its record, and `put(expected=7)` succeeds if the key is still at offset 7. But a
log that has lost its end, as after an old disk image, gives the same offsets to other records. The caller may have read
A at offset 7, while the key now has B at offset 7. The write would then overwrite B unseen.

The client's *copy* of the table starts over when it notices such a loss. So the revisions of a dropped copy, and those
that writes have returned, are remembered with a hash of their value. `is_reused` then reports the conflict, until the
caller reads the key again.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from zbroker.client.records import Record

WRITTEN_MAX = 10_000
"""For how many keys a client that only writes remembers the revision."""


class _Revision(NamedTuple):
    offset: int
    value_hash: int


class GivenRevisions:
    """The revision that the caller has got last, by key."""

    def __init__(self) -> None:
        self._given: dict[bytes, _Revision] = {}
        self._has_new_copy = False

    def on_read(self, key: bytes) -> None:
        """Notes that the caller gets the key's record from the present copy."""
        self._given.pop(key, None)

    def on_written(self, key: bytes, value: bytes | None, offset: int) -> None:
        """Notes the revision that a write returns."""
        self._given.pop(key, None)
        if value is not None:
            if len(self._given) >= WRITTEN_MAX:
                del self._given[next(iter(self._given))]
            self._given[key] = _Revision(offset, hash(value))

    def on_copy_dropped(self, records: Mapping[bytes, Record]) -> None:
        """Notes the revisions of a copy that is replaced."""
        for key, record in records.items():
            self._given.setdefault(key, _Revision(record.offset, hash(record.value)))
        self._has_new_copy = True

    def on_caught_up(self, records: Mapping[bytes, Record], end: int) -> None:
        """Forgets, once for each copy, the revisions that no other value has or can get."""
        if self._has_new_copy:
            self._has_new_copy = False
            self._given = {
                key: given
                for key, given in self._given.items()
                if given.offset >= end or self.is_reused(records.get(key))
            }

    def is_reused(self, record: Record | None) -> bool:
        """Returns whether the caller knows a record's revision as that of another value."""
        if record is None or record.key not in self._given:
            return False
        given = self._given[record.key]
        return given.offset == record.offset and given.value_hash != hash(record.value)

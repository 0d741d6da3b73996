"""Keeps the copies of one partition's job records, which the queue stores in its own state.

A delayed or dead job would keep retention from deleting its record and all later records of the topic. With a copy of
its record, the job no longer needs the topic's log. `copier` decides when a copy is made.

A job with a copy keeps its offset, its entry in a page, and its place among the jobs of its key. The copy has to live
exactly as long as the job, because the topic's leader may already have deleted the record.

If a record is erased from the topic, its copy must not be handed out either. So `get` checks the topic's erasures each
time, and does not wait for the background task that removes such copies.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from zbroker.core.queues.ledger import Ledger
from zbroker.core.queues.records import PAGE_OFFSETS, CopyValue, decode_copy, encode_value
from zbroker.protocol.batch import EncodedRecord
from zbroker.protocol.erasures import Rules, rules_for
from zbroker.protocol.messages import Erasure, JobRecord

RECORD_BYTES_MAX = 48 << 10
"""The largest copy. A restore sends it in the head of a request."""
COPY_BYTES = 200
"""What a copy takes in memory besides its bytes."""
COPY_US = 10
"""The estimated cost of encoding or decoding a copy, in microseconds."""

SALT_US = 2
"""The estimated cost of hashing a copy's key with one salt. Erasures name their keys by salted hashes."""


def size_of(record: JobRecord) -> int:
    """Returns the size that `RECORD_BYTES_MAX` limits."""
    return len(msgspec.msgpack.encode(record))


class Copies:
    """The copies of one partition. They stay encoded, as they are stored.

    `masks` has a bit for exactly the offsets in `_values`, and `Ledger.copies_bytes` includes the size of each.

    Attributes:
        masks: by page number, the offsets that have a copy. A page has `PAGE_OFFSETS` offsets, and one bit for each.
    """

    def __init__(self, ledger: Ledger) -> None:
        self.masks: dict[int, int] = {}
        self._erasures: tuple[Sequence[Erasure], int] = (), 0
        self._rules: Rules | None = None
        self._ledger = ledger
        self._values: dict[int, bytes] = {}
        self._changed: dict[int, None] = {}

    def __contains__(self, offset: int) -> bool:
        return offset in self._values

    def set_erasures(self, erasures: Sequence[Erasure], partition: int) -> None:
        """Takes the partition's erasures. A copy that they reach is never returned."""
        self._erasures, self._rules = (erasures, partition), None

    def offsets(self) -> list[int]:
        """Returns the offsets that have a copy."""
        return list(self._values)

    def get(self, offset: int) -> JobRecord | None:
        """Returns the record at an offset that has a copy, or None if the record is erased."""
        if self._rules is None:  # most partitions never have a copy
            self._rules = rules_for(*self._erasures)
        self._ledger.budget -= COPY_US + SALT_US * self._rules.salt_count
        record = decode_copy(self._values[offset]).record
        if record is None or self._rules.erases(offset, record.epoch, record.timestamp, record.key):
            return None
        return record

    def is_erased(self, offset: int) -> bool:
        """Returns whether an offset has a copy of a record that is erased."""
        return offset in self._values and self.get(offset) is None

    def load(self, offset: int, value: bytes) -> None:
        """Adds a stored copy."""
        self._values[offset] = value
        self.masks[offset // PAGE_OFFSETS] = self.masks.get(offset // PAGE_OFFSETS, 0) | 1 << (offset % PAGE_OFFSETS)
        self._ledger.copies_bytes += COPY_BYTES + len(value)

    def put(self, offset: int, record: JobRecord | None) -> None:
        """Sets a copy. None stores only the fact that the record is erased."""
        self.remove(offset)
        self.load(offset, encode_value(CopyValue(record)))
        self._ledger.budget -= COPY_US
        self._changed[offset] = None

    def remove(self, offset: int) -> None:
        """Removes a copy, if there is one."""
        value = self._values.pop(offset, None)
        if value is not None:
            self.masks[offset // PAGE_OFFSETS] ^= 1 << (offset % PAGE_OFFSETS)
            if not self.masks[offset // PAGE_OFFSETS]:
                del self.masks[offset // PAGE_OFFSETS]
            self._ledger.copies_bytes -= COPY_BYTES + len(value)
            self._changed[offset] = None

    def write_new(self, place: tuple[str, int], records: list[EncodedRecord]) -> None:
        """Adds the records of the new copies. `place` is the partition, as in their keys."""
        for offset in self._changed:
            if (value := self._values.get(offset)) is not None:
                records.append(self._ledger.record("copy", (*place, offset), decode_copy(value)))

    def write_removed(self, place: tuple[str, int], records: list[EncodedRecord]) -> None:
        """Adds the tombstones of the removed copies. Call this after `write_new`."""
        for offset in self._changed:
            if offset not in self._values:
                records.append(self._ledger.record("copy", (*place, offset), None))
        self._changed.clear()

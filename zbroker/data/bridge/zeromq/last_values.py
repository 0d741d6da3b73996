"""Keeps the newest record or window of each key for `--last-values`, in bounded memory.

A `pub:` sink sends these to each new subscriber, which otherwise would know nothing of a key until its next message.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from zbroker.client.admin.admin import Admin
from zbroker.client.records import Record
from zbroker.data.bridge.early_buffer import size_of
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.outbound.newest import CONFLICT_WARNING_S, Age, Ages, describe_conflict
from zbroker.formats.newest_windows import NewestWindows, window_of

LAST_VALUES_BYTES = 64 << 20


class LastValues:
    """Keeps the last value of each key. Beyond its limit, it forgets the keys that have been unchanged the longest."""

    def __init__(self, job: BridgeRun, admin: Admin) -> None:
        self.records: OrderedDict[bytes | None, Record] = OrderedDict()
        self._job = job
        self._ages = Ages(admin)
        self._windows = NewestWindows[Record](lambda record: record, _size_of)
        self._size = 0
        self._has_repeated_key = False

    def clear(self) -> None:
        self.records.clear()
        self._ages.forget_tombstones()
        self._windows.clear()
        self._size = 0

    def remember(self, records: Sequence[Record], *, is_live: bool = True) -> None:
        """Takes the next records. `is_live` is False for those that were stored before the bridge has read them."""
        self._ages.begin_batch()
        for record in records:
            last = self.records.get(record.key)
            age = self._age_of(last, record)
            # Records without a key are spread over partitions, and old records are read in any order.
            if record.key is not None and (age is Age.UNKNOWN or (age is Age.NEWER and is_live)):
                self._job.warn_seldom(age.name, describe_conflict(record, age, "last value"), CONFLICT_WARNING_S)
            if age is not Age.NEWER:
                self._replace(self._windows.choose(last, record))

    def _age_of(self, last: Record | None, record: Record) -> Age:
        """Returns the age of the value that a record would replace. A window's result replaces no other window."""
        window = window_of(record)
        is_other_window = window and last is not None and window_of(last) not in (None, window)
        age = Age.OLDER if is_other_window else self._ages.of(last, record)
        if age is Age.NEWER:
            return age
        return max(age, self._ages.of_tombstone((record.key, window), record))

    def _replace(self, record: Record) -> None:
        if record.key in self.records:
            self._has_repeated_key = True
            self._forget(record.key)
        if record.value is not None:
            self.records[record.key] = record
            self._size += _size_of(record)
        while self._size > LAST_VALUES_BYTES and len(self.records) > 1:
            self._forget(next(iter(self.records)))
            self._warn_of_limit()

    def _forget(self, key: bytes | None) -> None:
        record = self.records.pop(key)
        self._size -= _size_of(record)

    def _warn_of_limit(self) -> None:
        sentence = f"--last-values keeps {LAST_VALUES_BYTES >> 20} MiB, so a new subscriber misses the oldest keys"
        if not self._has_repeated_key:
            sentence = (
                f"every message so far has a new key, and {sentence}. A message's first frame is its key; for one "
                "last value of a feed, begin each message with a frame that stays the same, such as the feed's name"
            )
        self._job.warn_seldom("last values", sentence, CONFLICT_WARNING_S)


def _size_of(record: Record) -> int:
    return size_of(record.key, record.value, record.headers)

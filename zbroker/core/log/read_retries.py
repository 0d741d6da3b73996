"""Decides what follows from a read error. However long it lasts, it never proves that records are lost.

A card or a USB disk fails all reads during a reset, and is whole afterwards. So a request that meets a read error
changes nothing (`storage.execute`), and is repeated every second. To its caller the disk is only slow. Once the error
has lasted, the request runs with `accepts_bad_blocks`, so that the records around a bad block are served.

Readers of the other records get a retriable error, and never `DataDamaged`, at which queues, coordinators and backups
skip records for good. Only replication sees these records as damaged, because it can replace them by another copy.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zbroker.core.log.cleaner.compaction import CompactionSlice
from zbroker.core.log.damage import damaged_error_at, merge_ranges, subtract_ranges
from zbroker.core.log.log_view import LogView
from zbroker.core.log.storage import StorageRequest
from zbroker.core.log.write_requests import Recover
from zbroker.errors import LimitReached, ZBrokerError

INTERVAL_MS = 1000
TRIES = 10
"""How often a request fails before it skips bad blocks."""
RECOVERY_TRIES = 60
"""How often a recovery fails before it skips bad blocks. It then replaces what can be rebuilt, or copied from another
replica."""
BAD_BLOCKS_MS = 60_000
"""Once a request has used up its tries, other requests skip bad blocks after their first error, for so long. Each read
near a bad block fails, and clients would time out if each waited through all tries."""
RECHECK_MS = 3000
"""For how long unreadable records are not tried again. Each try scans their segment."""
RANGES_SHOWN = 5


class ReadRetries:
    """The requests of one log that wait for the disk to read again.

    Attributes:
        waiting: these requests, in the order in which they have failed.
        unreadable: the ranges of offsets whose read errors have lasted. The log's `limit_error` reports them.
        awaits_leader: no other replica is known to lead, so recovery treats a replicated log as the only copy.
    """

    def __init__(self, log: LogView, clock: Callable[[], int]) -> None:
        self._log = log
        self.waiting: list[StorageRequest] = []
        self.unreadable: list[tuple[int, int]] = []
        self.awaits_leader = False
        self._cause = ""
        self._clock = clock
        self._failed_at = 0
        self._due = 0
        self._has_bad_blocks_until = 0
        self._is_closed = False

    def retry(self, request: StorageRequest, now: int) -> bool:
        """Takes a request that has met a read error. Returns False if its caller gets the error instead."""
        if self._is_closed:
            return False
        if isinstance(request, CompactionSlice):
            return False  # a slice cannot be repeated, so the cleaner repeats the whole compaction
        if isinstance(request, Recover):
            request.is_only_copy = self.awaits_leader or not self._log.settings.is_replicated
        request.failed_reads += 1
        if request.failed_reads >= (RECOVERY_TRIES if isinstance(request, Recover) else TRIES):
            self._has_bad_blocks_until = now + BAD_BLOCKS_MS
        if now < self._has_bad_blocks_until and not request.accepts_bad_blocks:
            request.accepts_bad_blocks = True
            self._log.submit(request)
            return True
        if not self.waiting:
            self._due = now + INTERVAL_MS
        self.waiting.append(request)
        return True

    def on_tick(self, now: int) -> None:
        """Repeats the requests if that is due."""
        if self.unreadable:
            self._forget(self._replaced_or_deleted())
        if self.waiting and now >= self._due:
            self._submit_all()

    def close(self) -> None:
        """Repeats the requests for the last time, because a log that closes gets no ticks."""
        self._is_closed = True
        self._submit_all()

    def _submit_all(self) -> None:
        requests = self.waiting
        self.waiting = []
        for request in requests:
            self._log.submit(request)

    # Errors that last ---

    def on_unreadable(self, ranges: Sequence[tuple[int, int]], cause: str) -> ZBrokerError:
        """Notes offsets that the disk fails to read, and returns the error for their readers."""
        log = self._log
        self.unreadable = merge_ranges([*self.unreadable, *subtract_ranges(ranges, log.damaged)])
        if log.settings.is_replicated:
            log.damaged = merge_ranges([*log.damaged, *ranges])
        self._cause = cause
        self._failed_at = self._clock()
        self._report()
        return _unreadable_error(ranges, cause)

    def on_read(self, offset: int) -> None:
        """Notes that the disk has delivered the bytes at an offset."""
        self._forget(self._ranges_at(offset))

    def refusal_at(self, offset: int) -> ZBrokerError | None:
        """Returns the error for a read that is not worth a try, because its offset is damaged or has just failed."""
        if ranges := self._ranges_at(offset):
            return _unreadable_error(ranges, self._cause) if self._clock() - self._failed_at < RECHECK_MS else None
        damage = damaged_error_at(offset, subtract_ranges(self._log.damaged, self.unreadable))
        if damage is None:
            return None
        first, behind = damage.details["first"], damage.details["next"]
        segments = (each for each in self._log.segments if each.base_offset < behind and first < each.end_offset)
        if any(each.was_unreadable for each in segments):
            # The producers' state and the index may lack these batches, and only recovery rebuilds them.
            cause = "the disk failed to read them at the node's start; check the disk, and restart the node"
            return _unreadable_error([(first, behind)], cause)
        return damage

    def _ranges_at(self, offset: int) -> list[tuple[int, int]]:
        return [(first, behind) for first, behind in self.unreadable if first <= offset < behind]

    def _replaced_or_deleted(self) -> list[tuple[int, int]]:
        log = self._log
        left = log.damaged if log.settings.is_replicated else [(log.start_offset, log.end_offset)]
        return subtract_ranges(self.unreadable, left)

    def _forget(self, ranges: list[tuple[int, int]]) -> None:
        if ranges:
            self._log.damaged = subtract_ranges(self._log.damaged, ranges)
            self.unreadable = subtract_ranges(self.unreadable, ranges)
            self._report()

    def _report(self) -> None:
        if not self._log.full:
            self._log.limit_error = _unreadable_error(self.unreadable, self._cause) if self.unreadable else None


def _unreadable_error(ranges: Sequence[tuple[int, int]], cause: str) -> LimitReached:
    offsets = ", ".join(f"{first} to {behind - 1}" for first, behind in ranges[:RANGES_SHOWN])
    more = " and more" if len(ranges) > RANGES_SHOWN else ""
    sentence = f"readers wait for the records at offsets {offsets}{more}: {cause}"
    return LimitReached(sentence, unreadable=list(ranges[0]))

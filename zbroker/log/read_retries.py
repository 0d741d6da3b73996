"""Decides when bytes that the disk fails to read count as damaged.

A card or a USB disk fails all reads during a reset, and is whole afterwards. So a request that meets a read error
changes nothing (`storage.execute`), and is repeated every second. To its caller the disk is only slow. Once the error
has lasted, the request runs with `accepts_bad_blocks`.
"""

from __future__ import annotations

from zbroker.log.cleaner.compaction import CompactionSlice
from zbroker.log.log_view import LogView
from zbroker.log.storage import StorageRequest
from zbroker.log.write_requests import Recover

INTERVAL_MS = 1000
TRIES = 10
"""How often a request fails before its bad blocks count as damage."""
RECOVERY_TRIES = 60
"""The same for recovery, which then has to take the unreadable end out of the log."""
BAD_BLOCKS_MS = 60_000
"""For how long other requests then do not wait. Each read near a bad block fails, and clients would time out."""


class ReadRetries:
    """The requests of one log that wait for the disk to read again.

    Attributes:
        waiting: these requests, in the order in which they have failed.
    """

    def __init__(self, log: LogView) -> None:
        self._log = log
        self.waiting: list[StorageRequest] = []
        self._due = 0
        self._has_bad_blocks_until = 0
        self._is_closed = False

    def retry(self, request: StorageRequest, now: int) -> bool:
        """Takes a request that has met a read error. Returns False if its caller gets the error instead."""
        if self._is_closed:
            return False
        if isinstance(request, CompactionSlice):
            return False  # a slice cannot be repeated, so the cleaner repeats the whole compaction
        request.failed_reads += 1
        if request.failed_reads >= (RECOVERY_TRIES if isinstance(request, Recover) else TRIES):
            self._has_bad_blocks_until = now + BAD_BLOCKS_MS
        if now < self._has_bad_blocks_until:
            request.accepts_bad_blocks = True
            self._log.submit(request)
            return True
        if not self.waiting:
            self._due = now + INTERVAL_MS
        self.waiting.append(request)
        return True

    def on_tick(self, now: int) -> None:
        """Repeats the requests if that is due."""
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

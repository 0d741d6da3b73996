"""Keeps each log closed after a start, until the journal of the last run has been replayed into it.

After a crash, acknowledged batches may be only in the journal. A log that opened without them would look as if it had
lost them. So the requests to recover or delete a log are held back here until a replay has been tried.
"""

from __future__ import annotations

from zbroker.core.log import read_retries
from zbroker.core.log.journal.replay import Replay
from zbroker.core.log.journal.retirement import concerns
from zbroker.core.log.storage import Completion, Storage, StorageRequest
from zbroker.core.log.write_requests import DeleteFolder, Recover
from zbroker.errors import ZBrokerError

INTERVAL_MS = 2000
"""The time between two tries. Each try reads the whole journal."""


class ReplayGate:
    """Repeats the replay until it has succeeded for every log.

    The recovery of a log that is not replayed ends with the replay's error, so the log reports it and tries again. Such
    a log can be deleted between two tries, which may be the way to make room.
    """

    def __init__(self, storage: Storage) -> None:
        self.is_replaying = False
        self._storage = storage
        self._left: frozenset[str] | None = None
        """The folders of the logs that are not replayed; None while that is not known."""
        self._held: list[StorageRequest] = []
        self._deletions: set[StorageRequest] = set()
        """The requests that are deleting logs which were not replayed. No replay begins meanwhile."""
        self._failing_since: int | None = None
        self._unreadable_since: int | None = None
        """Since when each try has failed to read the journal itself."""
        self._next_try = 0

    @property
    def is_done(self) -> bool:
        """Whether the journal of the last run is gone."""
        return self._left is not None and not self._left

    def hold(self, request: StorageRequest) -> bool:
        """Holds a request back until the next try has ended, if it has to wait. Returns whether it did."""
        if isinstance(request, Recover | DeleteFolder) and (self._left is None or concerns(request, self._left)):
            self._held.append(request)
            return True
        return False

    def on_tick(self, now: int) -> None:
        """Begins a try if it is due."""
        if self.is_replaying or self._deletions or now < self._next_try:
            return
        self.is_replaying = True
        replay = Replay(
            only=self._left,
            accepts_bad_blocks=_has_lasted(self._failing_since, now),
            accepts_bad_frames=_has_lasted(self._unreadable_since, now),
        )
        self._storage.submit(replay)

    def on_done(self, request: StorageRequest) -> None:
        """Notes that a log's request has ended."""
        self._deletions.discard(request)

    def on_replayed(self, completion: Completion, now: int) -> list[Completion]:
        """Submits the held requests that may run, and returns the completions of the refused requests."""
        self.is_replaying = False
        self._next_try = now + INTERVAL_MS
        errors: dict[str, ZBrokerError] = completion.result or {}
        if completion.error is None:
            self._left = frozenset(errors)
        if self._failing_since is None:
            self._failing_since = now
        if completion.is_read_error and self._unreadable_since is None:
            self._unreadable_since = now
        elif not completion.is_read_error and not completion.request.skipped_error:
            self._unreadable_since = None
        refused = []
        for request in self._held:
            error = errors.get(request.owner, completion.error)
            if isinstance(request, DeleteFolder):
                self._deletions.add(request)
            elif error is not None:
                refused.append(Completion(request, None, error))
                continue
            self._storage.submit(request)
        self._held.clear()
        return refused


def _has_lasted(since: int | None, now: int) -> bool:
    """Returns whether an error has lasted as long as a log's recovery waits before it skips bad blocks."""
    return since is not None and now - since >= read_retries.RECOVERY_TRIES * read_retries.INTERVAL_MS

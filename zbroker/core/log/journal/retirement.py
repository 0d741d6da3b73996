"""Decides when the journal's entries are retired, and holds back the requests that have to wait for that.

All entries that are live at one moment are retired together, while new entries are added:

1. Their segments are flushed, one after the other. One flush of the whole file system would be done sooner, but a slow
   card makes every record wait behind its hundreds of writes, and it also writes the files of topics with a long
   `fsync_interval`. So that is left for a round that is urgent.
2. The requests that their logs have running by then are awaited. The system reports a lost page to only one flush, so
   the failure may have gone to such a request.
3. The journal writes a frame that retires them, or removes its file.
"""

from __future__ import annotations

from collections.abc import Collection

from zbroker.core.log import file_names
from zbroker.core.log.journal.frames import Entry, RingPosition
from zbroker.core.log.journal.requests import FlushSegments
from zbroker.core.log.storage import StorageRequest
from zbroker.core.log.write_requests import DeleteFolder

AGE_MAX_MS = 300_000
"""Entries of a node that has become quiet are retired, too. Damage to their frames would be a false alarm."""
SEGMENTS_A_STEP = 8
"""After so many segments, a round looks again whether it has become urgent."""


def concerns(request: StorageRequest, folders: Collection[str]) -> bool:
    """Returns whether a request works on one of these logs. A deletion may be of a whole topic's folder."""
    if request.owner in folders:
        return True
    return isinstance(request, DeleteFolder) and request.owner in map(file_names.parent, folders)


class _Generation:
    """The segments of entries that are retired together, and the requests that wait for that."""

    def __init__(self) -> None:
        self.bases: dict[str, set[int]] = {}
        self.held: list[StorageRequest] = []


class Retirement:
    """Knows which logs have live entries.

    Attributes:
        running: the logs' requests that the storage has, and that may flush a segment. The journal keeps this set.
        end: the place of the first frame that the present round does not retire.
    """

    def __init__(self) -> None:
        self.running: set[StorageRequest] = set()
        self.end = RingPosition(0, 0)
        self._new = _Generation()
        self._new_since = 0
        self._retiring = _Generation()
        self._unflushed: list[str] = []
        """The paths of the round's segments that no request has taken yet."""
        self._awaited: set[StorageRequest] | None = None

    @property
    def has_new_entries(self) -> bool:
        """Whether there are live entries that no round is retiring."""
        return bool(self._new.bases)

    @property
    def is_running(self) -> bool:
        """Whether a round has begun, and has not ended."""
        return bool(self._retiring.bases)

    @property
    def has_unflushed_segments(self) -> bool:
        """Whether the present round needs `next_flush`."""
        return bool(self._unflushed)

    @property
    def is_flushed(self) -> bool:
        """Whether the present round's segments are known to be on disk."""
        return self._awaited is not None and self._awaited.isdisjoint(self.running)

    def has_entries(self, folder: str) -> bool:
        """Returns whether a log has live entries."""
        return folder in self._new.bases or folder in self._retiring.bases

    def add(self, entries: list[Entry], now: int) -> None:
        """Notes the entries of a new frame. Their bytes have to be in their segments' files."""
        if not self._new.bases:
            self._new_since = now
        for entry in entries:
            self._new.bases.setdefault(entry.folder, set()).add(entry.base)

    def hold(self, request: StorageRequest) -> bool:
        """Holds a request back if its log has live entries. Returns whether it did.

        Later entries do not matter: a log never appends to a segment that one of its requests is going to cut.
        """
        for generation in (self._new, self._retiring):
            if concerns(request, generation.bases):
                generation.held.append(request)
                return True
        return False

    def is_due(self, now: int) -> bool:
        """Returns whether a request waits for the new entries, or they have grown old."""
        return bool(self._new.held) or now - self._new_since >= AGE_MAX_MS

    def begin(self, end: RingPosition) -> None:
        """Begins a round for all live entries."""
        assert not self.is_running
        self.end = end
        self._retiring = self._new
        self._new = _Generation()
        segments = [(folder, base) for folder, bases in self._retiring.bases.items() for base in sorted(bases)]
        self._unflushed = [file_names.path(folder, base, file_names.LOG) for folder, base in segments]

    def next_flush(self, *, is_urgent: bool) -> FlushSegments:
        """Returns the round's next request. A round is urgent, too, while a held request waits for it."""
        together = is_urgent or bool(self._retiring.held or self._new.held)
        count = len(self._unflushed) if together else SEGMENTS_A_STEP
        paths = self._unflushed[:count]
        del self._unflushed[:count]
        return FlushSegments(paths=paths, together=together)

    def on_flushed(self) -> None:
        """Notes that the round's last request has succeeded."""
        self._awaited = {request for request in self.running if request.owner in self._retiring.bases}

    def cancel(self) -> None:
        """Ends the round, and leaves its entries to the next round."""
        for folder, bases in self._retiring.bases.items():
            self._new.bases.setdefault(folder, set()).update(bases)
        self._new.held = self.finish() + self._new.held

    def finish(self) -> list[StorageRequest]:
        """Ends the round, and returns the requests that have waited for it."""
        held = self._retiring.held
        self._retiring = _Generation()
        self._unflushed = []
        self._awaited = None
        return held

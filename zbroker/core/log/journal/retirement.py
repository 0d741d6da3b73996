"""Decides when the journal's entries are no longer needed, and holds back the requests that have to wait for that.

The journal lets one flush cover small writes of many logs. Each write goes into its segment without a flush, and a copy
of it, an *entry*, goes into the journal's file. The entries that are flushed together are a *frame*. After a crash, a
replay writes the entries into their segments again. An entry is *live* as long as a replay would do that. To *retire*
it is to flush its segment, and then to record that replays skip it.

Entries have to be retired for two reasons:

- The file has a fixed size, and is used as a ring: new frames overwrite the oldest, which must have no live entry.
- A replay must not undo a later change. If a log truncated a batch that has a live entry, a crash would bring the batch
  back. So a request that may cut, replace or remove a log's batches, such as a truncation, a deletion or the swap of a
  compacted segment, is *held* until the log's entries are retired. Appends and flushes are not held.

A *round* retires all entries that are live when it begins. New entries are added meanwhile, and are left to the next
round. One round runs at a time, in three steps:

1. The entries' segments are flushed, one after the other. One flush of the whole file system would be done sooner. But
   on a slow SD card every new record would wait behind its hundreds of writes, and it would also write the files of
   topics with a long `fsync_interval`. So only an urgent round flushes that way.
2. The round waits for the requests that these logs have running at that moment. The operating system reports a failed
   write of a page to only one flush. If such a request got the error, step 1 has succeeded although the page is not on
   disk, and the entries must stay live.
3. The journal writes a frame which says that replays begin behind these entries, or it removes its file.

For example, frames 0 to 4 have entries of the logs A and B, and A asks for a truncation. The request is held, and a
round flushes the segments of A and B. Meanwhile frame 5 brings another entry of B. Frame 6 then says that replays begin
at frame 5. Once frame 6 is on disk, the truncation runs, and frames 0 to 4 may be overwritten.

This module only keeps the accounts. `journal` begins the rounds, and submits their requests.
"""

from __future__ import annotations

from collections.abc import Collection

from zbroker.core.log import file_names
from zbroker.core.log.journal.frames import Entry, RingPosition
from zbroker.core.log.journal.requests import FlushSegments
from zbroker.core.log.storage import StorageRequest
from zbroker.core.log.write_requests import DeleteFolder

AGE_MAX_MS = 300_000
"""Entries are retired at this age, even if the ring has room and no request waits. Otherwise a quiet node would keep
them live for ever, and damage to their frames would be reported although the segments have the records."""
SEGMENTS_A_STEP = 8
"""After so many segments, a round looks again whether it has become urgent."""


def concerns(request: StorageRequest, folders: Collection[str]) -> bool:
    """Returns whether a request works on one of these logs. A deletion may be of a whole topic's folder."""
    if request.owner in folders:
        return True
    return isinstance(request, DeleteFolder) and request.owner in map(file_names.parent, folders)


class _Generation:
    """The segments of entries that are retired together, and the requests that wait for that.

    Attributes:
        bases: the base offsets of these segments, by the folder of their log.
        held: the requests, oldest first.
    """

    def __init__(self) -> None:
        self.bases: dict[str, set[int]] = {}
        self.held: list[StorageRequest] = []


class Retirement:
    """Knows which segments have live entries, and how far the present round has got.

    Each live entry belongs to `_retiring` if the present round retires it, and else to `_new`.

    Attributes:
        running: the logs' requests that are submitted and not completed, and that may flush a segment. The journal
            keeps this set up to date.
        end: the place in the ring of the first frame that the present round does not retire.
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
        """The requests for which step 2 waits; None until step 1 is done."""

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
        """Whether steps 1 and 2 of the present round are done, so that its segments are known to be on disk."""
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
        """Returns whether the new entries need a round, because a request waits for them or they have grown old."""
        return bool(self._new.held) or now - self._new_since >= AGE_MAX_MS

    def begin(self, end: RingPosition) -> None:
        """Begins a round for all live entries. `end` is the place of the next frame that will be written."""
        assert not self.is_running
        self.end = end
        self._retiring = self._new
        self._new = _Generation()
        segments = [(folder, base) for folder, bases in self._retiring.bases.items() for base in sorted(bases)]
        self._unflushed = [file_names.path(folder, base, file_names.LOG) for folder, base in segments]

    def next_flush(self, *, is_urgent: bool) -> FlushSegments:
        """Returns the request that flushes the round's next few segments, or all that are left if the round is urgent.

        Args:
            is_urgent: the ring is nearly full, or the journal is to be removed. A round is also urgent while any
                request is held.
        """
        together = is_urgent or bool(self._retiring.held or self._new.held)
        count = len(self._unflushed) if together else SEGMENTS_A_STEP
        paths = self._unflushed[:count]
        del self._unflushed[:count]
        return FlushSegments(paths=paths, together=together)

    def on_flushed(self) -> None:
        """Begins step 2, after the last request from `next_flush` has succeeded."""
        self._awaited = {request for request in self.running if request.owner in self._retiring.bases}

    def cancel(self) -> None:
        """Gives up the round, and leaves its entries and its held requests to the next round."""
        for folder, bases in self._retiring.bases.items():
            self._new.bases.setdefault(folder, set()).update(bases)
        self._new.held = self.finish() + self._new.held

    def finish(self) -> list[StorageRequest]:
        """Ends the round after step 3, and returns the held requests that may run now."""
        held = self._retiring.held
        self._retiring = _Generation()
        self._unflushed = []
        self._awaited = None
        return held

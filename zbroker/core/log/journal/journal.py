"""Decides whether a write is flushed in its own segment or in the journal, and what the journal does next.

If hundreds of partitions each get a small record, a flush for each would keep the disk busy for long. So the writes go
into their segments without a flush, and a copy of each, an *entry*, goes into the journal's file. The entries that are
written together are a *frame*, and its one flush completes all their writes. After a crash, entries are replayed into
their segments. They are *retired*, and no longer replayed, once their segments are flushed (`retirement`). The file is
a ring, in which new frames overwrite retired ones (`frames`). To *drain* is to retire all entries and remove the file.

Writing twice pays only if several logs wait. So a few logs flush their own segments side by side, and further writes
wait until a flush ends. If several wait by then, they are *staged*, which means written into their segments, and then
go into a frame. One frame is on its way at a time. The flush of a log with `fsync: interval` counts as a write here,
except that its bytes are in the segment already, and are read from there.

A request that may cut or replace a log's batches is *held* until the log's entries are retired, since a replay would
bring the old batches back.

========== ============================================ ========== ============================================
state      on                                           next       effect
========== ============================================ ========== ============================================
replaying  the last run's journal is replayed, if any   absent     all logs may open
absent     many logs flush at once, and it is allowed   creating   fills the file
creating   the file is on disk                          ready      writes get entries
creating   a limit, such as a full disk                 absent     no new try for a minute
ready      close, drain, or a limit has refused a frame draining   flushes the segments, and removes the file
draining   the file is removed                          absent     held requests run
any        the disk has failed                          failed     nothing is retired; the node has to stop
========== ============================================ ========== ============================================
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Literal, TypeGuard

import msgspec

from zbroker.core.log.journal.frames import Entry, Ring, entry_size
from zbroker.core.log.journal.replay import Replay
from zbroker.core.log.journal.replay_gate import ReplayGate
from zbroker.core.log.journal.requests import (
    CreateJournal,
    FlushingRequest,
    FlushSegments,
    JournalRequest,
    ReadUnflushed,
    RemoveJournal,
    WriteFrame,
)
from zbroker.core.log.journal.retirement import Retirement
from zbroker.core.log.os_errors import LIMIT_ERRORS
from zbroker.core.log.storage import Completion, Storage, StorageRequest
from zbroker.core.log.write_requests import Maintenance, Write
from zbroker.errors import StorageFailed, ZBrokerError

State = Literal["replaying", "absent", "creating", "ready", "draining", "failed"]

WRITE_MAX = 16 << 10
"""The most bytes of a write that is worth writing twice."""
FLUSH_MAX = 2 * WRITE_MAX
"""The most bytes of a flush by `fsync_interval` that are worth writing twice. Such a flush gains more from the journal
than a write does: while a thread flushes, the reactor writes nothing."""
FRAME_WRITES_MAX = 256
"""The most writes in a frame. They are all completed in one turn of the reactor."""
RETRY_MS = 1000
"""The pause after a limit, such as a full disk, has refused a flush of segments or the file's removal. After a `drain`,
the file is not created again for so long either."""
CREATE_RETRY_MS = 60_000
"""The pause before the next creation of the file, after a limit has refused the creation or a frame."""
_CHANGING_LANES = ("write", "flush")
"""The lanes of the requests that change or flush the segments of partitions."""


class JournalSettings(msgspec.Struct, frozen=True):
    """The journal's limits, which simulations lower.

    Attributes:
        size: bytes of the journal's file, in whole pages.
        own_flushes: how many logs flush their own segments at a time. Twice as many cause the journal's creation.
    """

    size: int = 16 << 20
    own_flushes: int = 2


class Journal:
    """A `Storage` that lets the writes of many logs share a flush. See the package for its invariants.

    Args:
        storage: runs the requests. All its completions have to go through `on_done`.
        is_allowed: returns whether a journal may be created now.
        raise_format: see `CreateJournal`.

    Attributes:
        error: why the node has to stop.
        removals: how often the file has been removed.
    """

    def __init__(
        self,
        storage: Storage,
        settings: JournalSettings,
        *,
        is_allowed: Callable[[], bool],
        raise_format: Callable[[], None],
    ) -> None:
        self.state: State = "replaying"
        self.error: ZBrokerError | None = None
        self.write_now = storage.write_now
        self._storage = storage
        self._settings = settings
        self._is_allowed = is_allowed
        self._raise_format = raise_format
        self._gate = ReplayGate(storage)
        self._ring = Ring(settings.size)
        self._retirement = Retirement()
        self._own_flushes: set[StorageRequest] = set()
        """The small writes that are flushing their own segments."""
        self._waiting: list[FlushingRequest] = []
        """The small writes that have neither begun their own flush nor been staged."""
        self._staging: dict[StorageRequest, FlushingRequest] = {}
        """The next frame's writes, by the requests that bring their bytes into the segment or out of it."""
        self._next_frame: dict[FlushingRequest, Entry] = {}
        self._without_frame: list[FlushingRequest] = []
        """The writes whose frame a limit has refused. They are completed when the journal is drained."""
        self._is_writing = False
        """A frame's write, or the file's removal, is under way."""
        self._is_closing = False
        self._must_drain = False
        self.removals = 0
        self._now = 0
        self._retry_at = 0

    def on_tick(self, now: int) -> None:
        """Begins the replay at the first call, and later whatever is due."""
        self._now = now
        if self.state == "replaying" and not self._is_closing:
            self._gate.on_tick(now)
        self._retire()

    def close(self) -> None:
        """Flushes the segments and removes the journal, once all logs are closed. May be called repeatedly."""
        self._is_closing = True
        self._retire()

    def drain(self) -> int:
        """Has the file removed for an erasure, since even retired frames still contain their records.

        Returns the value that `removals` will have once no such frame is left.
        """
        if self.state in ("absent", "creating"):
            return self.removals
        self._must_drain = True
        self._retire()
        return self.removals + 1

    @property
    def is_closed(self) -> bool:
        """Whether `close` has done what it can. If a limit keeps the journal on disk, the next start replays it."""
        if self.state == "replaying":
            return not self._gate.is_replaying
        return self.state == "absent" or (self.state == "draining" and self._now < self._retry_at)

    # Requests ---

    def submit(self, request: StorageRequest) -> None:
        """See `Storage`."""
        if request.lane not in _CHANGING_LANES:
            self._storage.submit(request)
        elif request.may_cut_segments:
            self._submit_unless_held(request)
        elif not _may_get_entry(request):
            self._run(request)
        elif self._own_flushes or self._waiting or self._staging or self._is_writing or not self._settings.own_flushes:
            self._waiting.append(request)
            if self.state != "ready" or len(self._own_flushes) < max(self._settings.own_flushes, 1):
                self._start_writes()
        else:  # the fast path for a lone record
            self._own_flushes.add(request)
            self._run(request)

    def _submit_unless_held(self, request: StorageRequest) -> None:
        if self._gate.hold(request):
            return
        if self._retirement.hold(request):
            self._retire()
        else:
            self._run(request)

    def _run(self, request: StorageRequest) -> None:
        self._retirement.running.add(request)
        self._storage.submit(request)

    def _start_writes(self) -> None:
        """Sends the waiting writes on their way, unless they wait for the present frame."""
        if not self._waiting or self._staging or self._is_writing:
            return
        is_alone = len(self._waiting) == 1 and len(self._own_flushes) < self._settings.own_flushes
        if self.state == "ready" and not (is_alone or self._must_drain) and self._stage_frame():
            return
        many = max(2 * self._settings.own_flushes, 1)
        # The journal will be there before the disk has flushed hundreds of segments.
        count = max(many - len(self._own_flushes), 0) if self.state == "creating" else len(self._waiting)
        for write in self._waiting[:count]:
            self._own_flushes.add(write)
            self._run(write)
        del self._waiting[:count]
        is_needed = len(self._own_flushes) >= many
        if is_needed and self.state == "absent" and self._now >= self._retry_at and self._is_allowed():
            self.state = "creating"
            self._storage.submit(CreateJournal(size=self._settings.size, raise_format=self._raise_format))

    def _stage_frame(self) -> bool:
        """Submits the waiting writes without their flushes. Returns False if the journal has no room for them."""
        writes = self._waiting[:FRAME_WRITES_MAX]
        if not self._ring.has_room(sum([entry_size(write.owner, write.size) for write in writes])):
            return False
        del self._waiting[:FRAME_WRITES_MAX]
        for write in writes:
            self._next_frame[write], staged = _stage(write)
            self._staging[staged] = write
            self._run(staged)
        return True

    def _write_frame(self) -> None:
        retires = self._retirement.is_flushed
        entries = list(self._next_frame.values())
        position, frame = self._ring.add(entries, self._retirement.end if retires else self._ring.tail)
        request = WriteFrame(position, frame, list(self._next_frame), retires, lane="write")
        self._retirement.add(entries, self._now)
        self._next_frame = {}
        self._is_writing = True
        self._storage.submit(request)

    # Retiring ---

    def _retire(self) -> None:
        """Takes the next step that is due towards retiring entries."""
        retirement = self._retirement
        if self.state not in ("ready", "draining") or self._now < self._retry_at:
            return
        is_idle = not self._staging and not self._is_writing
        if (self._is_closing or self._must_drain) and is_idle:
            self.state = "draining"
        is_draining = self.state == "draining"
        if is_draining and retirement.is_flushed and retirement.has_new_entries:
            retirement.cancel()  # the removal retires the new entries, too
        if retirement.has_new_entries and not retirement.is_running:
            if is_draining or self._ring.is_half_full or retirement.is_due(self._now):
                retirement.begin(self._ring.head)
                self._flush_segments()
        elif is_idle and is_draining and (retirement.is_flushed or not retirement.is_running):
            self._is_writing = True
            self._storage.submit(RemoveJournal(writes=self._without_frame))
        elif is_idle and retirement.is_flushed:
            self._write_frame()

    def _flush_segments(self) -> None:
        """Flushes the round's next few segments, or all that are left if it cannot take its time."""
        is_urgent = self._is_closing or self.state == "draining" or self._ring.is_nearly_full
        self._storage.submit(self._retirement.next_flush(is_urgent=is_urgent))

    def _on_retired(self) -> None:
        self._ring.tail = self._retirement.end
        for request in self._retirement.finish():
            self._run(request)

    # Completions ---

    def on_done(self, completions: Iterable[Completion]) -> list[Completion]:
        """Takes the storage's completions, and returns the completions for the logs.

        The journal's own requests are among them, except for frames that have succeeded, so that errors are reported.
        """
        done = []
        has_flushed = False
        for completion in completions:
            request = completion.request
            self._retirement.running.discard(request)
            if completion.error is not None:
                self._check_error(completion)
            if request in self._own_flushes:
                has_flushed = True
                self._own_flushes.remove(request)
                done.append(completion)
            elif request in self._staging:
                done += self._on_staged(completion)
            elif isinstance(request, JournalRequest):
                has_flushed = True
                done += self._on_own_request(completion)
            else:
                done.append(completion)
                if self.state == "replaying":
                    self._gate.on_done(request)
        if self._waiting and (has_flushed or not self._own_flushes):
            self._start_writes()
        if self.state != "absent":
            self._retire()
        return done

    def _check_error(self, completion: Completion) -> None:
        request = completion.request
        error = completion.error
        if isinstance(error, LIMIT_ERRORS) or request.lane not in _CHANGING_LANES or self.state == "failed":
            return
        if isinstance(request, JournalRequest) or self._retirement.has_entries(request.owner):
            self.state = "failed"
            sentence = f"the disk has failed in the folder {request.owner}: {error}; check it with `dmesg`"
            self.error = error if isinstance(error, ZBrokerError) else StorageFailed(sentence)

    def _on_staged(self, completion: Completion) -> list[Completion]:
        staged = completion.request
        write = self._staging.pop(staged)
        refused = []
        if isinstance(staged, ReadUnflushed):
            if len(staged.entry.data) < staged.size:
                del self._next_frame[write]
                self._run(write)
        elif completion.error is not None:
            del self._next_frame[write]
            refused.append(msgspec.structs.replace(completion, request=write))
        if not self._staging and self._next_frame and self.state == "ready":
            self._write_frame()
        return refused

    def _on_own_request(self, completion: Completion) -> list[Completion]:
        request = completion.request
        if self.state == "failed":
            return [completion]
        if isinstance(request, Replay):
            refused = self._gate.on_replayed(completion, self._now)
            if self._gate.is_done:
                self.state = "absent"
                self._must_drain = False
                self.removals += 1
            return [*refused, completion]
        if isinstance(request, WriteFrame | RemoveJournal):
            self._is_writing = False
        if completion.error is not None:
            self._on_limit(request)
            return [completion]
        match request:
            case CreateJournal():
                self.state = "ready"
                self._ring = Ring(self._settings.size)
            case FlushSegments() if self._retirement.has_unflushed_segments:
                self._flush_segments()
            case FlushSegments():
                self._retirement.on_flushed()
            case WriteFrame():
                if request.retires:
                    self._on_retired()
                return list(map(Completion, request.writes))
            case RemoveJournal():
                self.state = "absent"
                self._retry_at = self._now + (RETRY_MS if self._must_drain else CREATE_RETRY_MS)
                self._must_drain = False
                self.removals += 1
                self._without_frame = []
                self._on_retired()
                return [*map(Completion, request.writes), completion]
        return [completion]

    def _on_limit(self, request: StorageRequest) -> None:
        match request:
            case CreateJournal():
                self.state = "absent"
                self._retry_at = self._now + CREATE_RETRY_MS
            case WriteFrame():
                self.state = "draining"
                self._without_frame = request.writes
            case FlushSegments():
                self._retirement.cancel()
                self._retry_at = self._now + RETRY_MS
            case RemoveJournal():
                self._retry_at = self._now + RETRY_MS


def _may_get_entry(request: StorageRequest) -> TypeGuard[FlushingRequest]:
    """Returns whether a request flushes few bytes in one place, and has nothing else to bring to the disk."""
    if isinstance(request, Write):
        if not request.flush or not request.follows_flushed or request.flush_folder or request.epochs is not None:
            return False
        return 0 < request.size <= WRITE_MAX
    return isinstance(request, Maintenance) and 0 < request.size <= FLUSH_MAX


def _stage(write: FlushingRequest) -> tuple[Entry, StorageRequest]:
    """Returns a write's entry, and the request after which both the entry and the segment have its bytes."""
    if isinstance(write, Write):
        data = b"".join(write.marked_buffers())
        without_flush = msgspec.structs.replace(write, buffers=[data], flushed=-1, flush=[])
        return Entry(write.owner, write.base, write.position, data), without_flush
    ((base, end),) = write.flush
    entry = Entry(write.owner, base, end - write.size, b"")
    return entry, ReadUnflushed(owner=write.owner, lane="write", entry=entry, size=write.size)

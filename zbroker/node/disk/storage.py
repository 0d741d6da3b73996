"""Runs the broker's disk requests: on threads, or at once on the reactor's thread if they are quick.

Each lane has a few threads. A log never has two writes outstanding, so the threads of the write lane need no order
among themselves. If many requests wait, because thousands of logs are opened, written or closed together, a lane gets
more threads: the file system can then combine many flushes into one.

A small write into the operating system's cache takes 20 microseconds, but handing it to a thread and back takes 100. So
the reactor runs small writes itself, as long as no thread is writing, flushing or compacting. If they take long all the
same, because another program keeps the disk busy, for example, all requests go to the threads for a second, and for
longer if it happens again soon. A request that fails on the reactor is repeated on a thread, because undoing a write on
a full disk needs a flush.

Writes also take long if other programs have the processor. Threads would only add work then. A write that waits for
the disk sleeps, so the time counts only if the reactor has slept, or if the system does not tell.

A log's first small write of a turn needs no request at all (`write_now`). Its later ones wait for the turn's end, so
that batches which arrive together are written together. If the small writes of a turn have to go to a thread, they go
together: one thread writes to all those logs, and wakes the reactor once.

If many logs save small files at the same time, as for their first records, their requests run in `lockstep`: side by
side, so that one flush of the file system serves them all.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue

from zbroker.base.system.sleeps import count_sleeps
from zbroker.base.system.waiting import Waker
from zbroker.core.log import file_names
from zbroker.core.log.files import Files
from zbroker.core.log.storage import Completion, Lane, StorageRequest, execute
from zbroker.node.disk import lockstep
from zbroker.node.disk.file_system_flush import FileSystemFlush
from zbroker.protocol.batch import Buffer

THREADS: dict[Lane, int] = {"write": 2, "flush": 2, "read": 2, "times": 1, "pack": 1, "compaction": 1, "metadata": 1}
"""The threads of each lane. Metadata have a lane of their own, so that they never wait for data. Compaction, packs and
time maps have only one thread each, since they need much processor time."""
READING_LANES: tuple[Lane, ...] = ("read", "times", "pack")
"""The lanes that flush nothing, and so do not keep the reactor from writing."""
THREADS_MAX: dict[Lane, int] = {"write": 16, "flush": 16}
"""The most threads of a lane while requests wait."""
QUEUED_A_THREAD = 4
"""A lane gets another thread when more than so many requests wait per thread."""
LOCKSTEP_FROM = 8
"""Requests that can share their flushes run in lockstep while more than so many of them are under way."""
COMPLETIONS_A_TURN = 128
"""Thousands of logs may be opened or closed together, and clients are served in between."""
INLINE_MAX_S = 0.01
"""The most seconds that the reactor waits for quick requests in one turn. An occasional task switch takes less."""
INLINE_PAUSE_S, INLINE_PAUSE_MAX_S = 1.0, 60.0
"""How many seconds the threads run quick requests after some took too long: the first pause, and the longest."""


class ThreadedStorage:
    """Runs disk requests, and collects their completions. Only the reactor's thread may call it."""

    def __init__(
        self,
        files: Files,
        clock: Callable[[], float] = time.monotonic,
        *,
        file_system: FileSystemFlush | None = None,
        sleeps: Callable[[], int] = count_sleeps,
    ) -> None:
        """
        Args:
            files: the files that the requests work on.
            clock: returns seconds; measures the quick requests.
            file_system: flushes many files at once. Unless it is trusted, `lockstep` gains nothing.
            sleeps: returns how often the calling thread has slept, or 0 if that is not known.
        """
        self._files = files
        self._clock = clock
        self._sleeps = sleeps
        self._sleeps_before = 0
        """The count before the quick requests that are being timed."""
        self._file_system = file_system
        self._inline: deque[StorageRequest] = deque()
        self._written_now: set[str] = set()
        """The logs that have written at once in this turn."""
        self._spent_now = 0.0
        """The seconds that they took."""
        self._on_threads = 0
        """How many requests other than reads are on threads."""
        self._inline_pause, self._inline_paused_until = INLINE_PAUSE_S, 0.0
        self._completions: deque[Completion] = deque()
        self._is_signalled = False
        self._waker = Waker()
        self._lanes: dict[Lane, SimpleQueue[list[StorageRequest] | None]] = {lane: SimpleQueue() for lane in THREADS}
        self._threads: dict[Lane, list[threading.Thread]] = {lane: [] for lane in THREADS}
        self._sharing: set[StorageRequest] = set()
        """The requests under way that can share their flushes."""
        self._lockstep = lockstep.Runner(files, self._complete, lambda: bool(file_system and file_system.has_room()))
        for lane, count in THREADS.items():
            for _ in range(count):
                self._start_thread(lane)

    def submit(self, request: StorageRequest) -> None:
        """Queues a request. Never blocks."""
        if request.may_run_inline:
            self._inline.append(request)
            return
        has_syncfs = self._file_system is not None and self._file_system.is_trusted
        if has_syncfs and request.shares_flushes and request.lane != "metadata":
            self._sharing.add(request)
            if len(self._sharing) > LOCKSTEP_FROM and self._lockstep.start():
                self._on_threads += 1
                self._lockstep.submit(request)
                return
        self._hand_to_thread([request])

    def write_now(self, folder: str, base: int, position: int, batch: Buffer) -> bool:
        """See `Storage`."""
        if self._on_threads or folder in self._written_now or (began := self._clock()) < self._inline_paused_until:
            return False
        if not self._written_now:
            self._sleeps_before = self._sleeps()
        self._written_now.add(folder)
        try:
            self._files.write(file_names.path(folder, base, file_names.LOG), position, (batch,))
        except OSError:
            return False
        self._spent_now += (ended := self._clock()) - began
        if self._spent_now > INLINE_MAX_S:
            self._spent_now = 0.0
            self._pause_if_disk_is_slow(began, ended)
        return True

    def fileno(self) -> int:
        """A descriptor that is readable while `completions` has something to return."""
        return self._waker.reader

    def run_inline(self) -> deque[Completion]:
        """Runs the queued quick requests, oldest first, and returns their completions.

        The reactor calls this until it returns nothing, and only then waits for events again.
        """
        done: deque[Completion] = deque()
        self._written_now.clear()
        self._spent_now = 0.0
        if not self._inline:
            return done
        began = self._clock()
        self._sleeps_before = self._sleeps()
        while self._inline and not self._on_threads and began >= self._inline_paused_until:
            request = self._inline.popleft()
            try:
                request.run_inline(self._files)
            except OSError:
                self._hand_to_thread([request])
            else:
                done.append(Completion(request))
            if (ended := self._clock()) - began > INLINE_MAX_S:
                self._pause_if_disk_is_slow(began, ended)
                began = ended
        if self._inline:
            self._hand_over_inline()
        return done

    def _hand_over_inline(self) -> None:
        """Hands the queued quick requests to one thread of each of their lanes."""
        by_lane: dict[Lane, list[StorageRequest]] = {}
        for request in self._inline:
            by_lane.setdefault(request.lane, []).append(request)
        self._inline.clear()
        for requests in by_lane.values():
            self._hand_to_thread(requests)

    def completions(self) -> deque[Completion]:
        """The threads' oldest completions, in order. Call this when `fileno()` is readable."""
        done: deque[Completion] = deque()
        try:
            self._waker.drain()
        except BlockingIOError:
            return done
        # Reset the flag before reading the completions: a thread that adds one now then signals again.
        self._is_signalled = False
        for _ in range(min(COMPLETIONS_A_TURN, len(self._completions))):
            completion = self._completions.popleft()
            if completion.request.lane not in READING_LANES:
                self._on_threads -= 1
                self._sharing.discard(completion.request)
            done.append(completion)
        if self._completions:
            self._signal()
        return done

    def close(self) -> None:
        """Finishes all queued requests, then ends the threads."""
        self.run_inline()
        self._lockstep.close()
        for lane, threads in self._threads.items():
            for _ in threads:
                self._lanes[lane].put(None)
        for threads in self._threads.values():
            for thread in threads:
                thread.join()
        self._waker.close()

    def _hand_to_thread(self, requests: list[StorageRequest]) -> None:
        """Queues requests of one lane for one of its threads, and starts another thread if too many wait."""
        lane = requests[0].lane
        if lane not in READING_LANES:
            self._on_threads += len(requests)
        queue = self._lanes[lane]
        threads = len(self._threads[lane])
        queue.put(requests)
        if threads < THREADS_MAX.get(lane, 0) and queue.qsize() > QUEUED_A_THREAD * threads:
            with contextlib.suppress(RuntimeError):  # the system allows no more threads: the present ones do the work
                self._start_thread(lane)

    def _start_thread(self, lane: Lane) -> None:
        threads = self._threads[lane]
        thread = threading.Thread(
            target=self._run_thread,
            args=(lane,),
            name=f"storage-{lane}-{len(threads)}",
            daemon=True,
        )
        thread.start()
        threads.append(thread)

    def _pause_if_disk_is_slow(self, began: float, ended: float) -> None:
        """Sends all requests to threads for a while, longer each time, unless the slow requests have never slept."""
        if 0 < self._sleeps_before == self._sleeps():
            return
        recent = began < self._inline_paused_until + 10 * self._inline_pause
        self._inline_pause = min(2 * self._inline_pause, INLINE_PAUSE_MAX_S) if recent else INLINE_PAUSE_S
        self._inline_paused_until = ended + self._inline_pause

    def _run_thread(self, lane: Lane) -> None:
        queue = self._lanes[lane]
        while (requests := queue.get()) is not None:
            self._complete([execute(self._files, request) for request in requests])

    def _complete(self, completions: list[Completion]) -> None:
        self._completions.extend(completions)
        self._signal()

    def _signal(self) -> None:
        if not self._is_signalled:
            self._is_signalled = True
            with contextlib.suppress(BlockingIOError):
                self._waker.wake()

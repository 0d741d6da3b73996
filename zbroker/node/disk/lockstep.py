"""Runs requests of many logs side by side, so that they share each of their flushes.

A log's first record needs a folder and several small files, and each step has to be on disk before the next begins.
Here each request runs unchanged on a thread of its own. A flush waits until all other requests wait for a flush too, or
have ended. Then one flush serves them all.

If the file system cannot do that, the group breaks up, and each request is completed as soon as it ends. Otherwise no
request would end before hundreds of flushes, and a slow disk would count as stalled.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, cast

from zbroker.core.log.files import Files
from zbroker.core.log.storage import Completion, StorageRequest, execute
from zbroker.core.log.write_requests import Maintenance

REQUESTS_MAX = 64
WORKING_MAX = 16
"""How many requests of a group use the disk at a time.

If the group breaks up, this limits the flushes behind which the node's other disk work has to wait.
"""


class Runner:
    """A thread that runs the waiting requests in groups, and passes each group's completions to `complete`.

    Each request of a group has a temporary file at the same time, and a full disk has too few spare files for that. So
    the requests run one after the other unless `has_room` returns True.
    """

    def __init__(
        self, files: Files, complete: Callable[[list[Completion]], None], has_room: Callable[[], bool]
    ) -> None:
        self._files = files
        self._has_room = has_room
        self._complete = complete
        self._waiting: list[list[StorageRequest]] = [[], [], []]
        """The requests by their `_rank`."""
        self._changed = threading.Condition()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="storage-groups", daemon=True)

    def start(self) -> bool:
        """Starts the thread, unless it runs already. Returns False if the system allows no more threads."""
        if not self._thread.is_alive():
            try:
                self._thread.start()
            except RuntimeError:
                return False
        return True

    def submit(self, request: StorageRequest) -> None:
        """Queues a request, after `start`."""
        with self._changed:
            self._waiting[_rank(request)].append(request)
            self._changed.notify()

    def close(self) -> None:
        """Finishes all queued requests, then ends the thread."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        while group := self._next_group():
            if self._has_room():
                run_in_lockstep(self._files, group, self._complete)
            else:
                for request in group:
                    self._complete([execute(self._files, request)])

    def _next_group(self) -> list[StorageRequest]:
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or any(self._waiting))
            most_urgent = next((requests for requests in self._waiting if requests), [])
            group = most_urgent[:REQUESTS_MAX]
            del most_urgent[:REQUESTS_MAX]
        return group


def _rank(request: StorageRequest) -> int:
    """Returns 0 for a write, 1 for a checkpoint that a write waits for, and 2 for any other checkpoint."""
    if not isinstance(request, Maintenance):
        return 0
    return 1 if request.purpose == "mark" else 2


def run_in_lockstep(
    files: Files, requests: Sequence[StorageRequest], complete: Callable[[list[Completion]], None]
) -> None:
    """Runs requests, and passes their completions to `complete`, from any thread."""
    group = _Group(files, len(requests), complete)
    threads = []
    without_thread = []
    for request in requests:
        thread = threading.Thread(target=group.run, args=(request,), name="storage-lockstep", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the system allows no more threads
            without_thread.append(request)
            group.leave()
        else:
            threads.append(thread)
    for thread in threads:
        thread.join()
    complete(group.completions)
    for request in without_thread:
        complete([execute(files, request)])


class _Group:
    """The `Files` of requests that run in lockstep."""

    def __init__(self, files: Files, members: int, complete: Callable[[list[Completion]], None]) -> None:
        self.completions: list[Completion] = []
        self._files = files
        self._members = members
        self._complete = complete
        self._has_broken_up = False
        self._lock = threading.Lock()
        self._working = threading.Semaphore(WORKING_MAX)
        self._paths: list[str] = []
        self._step: Future[bool] = Future()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)

    def run(self, request: StorageRequest) -> None:
        with self._working:
            completion = execute(cast("Files", self), request)
        if self._has_broken_up:
            self._complete([completion])
        else:
            self.completions.append(completion)
        self.leave()

    def leave(self) -> None:
        with self._lock:
            self._members -= 1
            self._flush_if_all_wait()

    def flush(self, path: str) -> None:
        self._share(path, self._files.flush)

    def flush_folder(self, folder: str) -> None:
        self._share(folder, self._files.flush_folder)

    def _share(self, path: str, own_flush: Callable[[str], None]) -> None:
        if self._has_broken_up or not self._flush_with_others(path):
            self._has_broken_up = True
            own_flush(path)

    def _flush_with_others(self, path: str) -> bool:
        self._working.release()
        with self._lock:
            step = self._step
            self._paths.append(path)
            self._flush_if_all_wait()
        try:
            return step.result()
        finally:
            self._working.acquire()

    def _flush_if_all_wait(self) -> None:
        if not self._paths or len(self._paths) < self._members:
            return
        try:
            self._step.set_result(self._files.flush_together(self._paths))
        except Exception as error:  # the requests fail with it, and do not wait for ever
            self._step.set_exception(error)
        self._paths = []
        self._step = Future()

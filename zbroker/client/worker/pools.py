"""Reports a failed job's outcome, and keeps a broken executor from using up the attempts of innocent jobs.

A handler may give its work to a pool of the application, which this module never starts, uses or ends. If the same pool
refuses two jobs in a row, the worker ends, since it would fail every further job.

When a child of a `ProcessPoolExecutor` dies, the pool is *broken* for good: all its futures fail, and it refuses
`submit`. What that means for a job depends on when the pool broke:

===================== ================================================================================================
before the job began  the job is not to blame, and is released
while the job ran     the job may be to blame, even if it was refused: an earlier `submit` may have killed the child.
                      It fails as if its lease had expired, so that the coordinator keeps it apart from its neighbours
===================== ================================================================================================
"""

from __future__ import annotations

import sys
import threading
import traceback
import weakref
from collections.abc import Iterator
from concurrent.futures import BrokenExecutor, Executor
from typing import TYPE_CHECKING, TypeGuard

from zbroker.client.logger import log
from zbroker.client.worker.job import Job, error_text
from zbroker.errors import WorkerFailed

if TYPE_CHECKING:
    from multiprocessing.pool import AsyncResult

Pools = tuple["weakref.ref[Executor]", ...]


class PoolWatch:
    """Gives the failed jobs of one `run` their outcomes, and notices a pool that stays broken. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._refusing: Pools = ()
        """The pools that have refused a job since the last job that ended in another way."""

    def broken_pools(self) -> Pools:
        """Returns the pools that are known to refuse work now. Call it before a handler begins."""
        return self._refusing + _broken_process_pools()

    def on_success(self) -> None:
        """Notes that a handler has returned."""
        self._refusing = ()

    def on_error(self, job: Job, error: BaseException, broken_before: Pools) -> WorkerFailed | None:
        """Reports the outcome of a job whose handler has raised. Returns an error if the worker has to end.

        Args:
            broken_before: what `broken_pools` returned before the handler began.
        """
        causes = list(_causes(error))
        pool = next(filter(None, map(_refusing_pool, causes)), None)
        has_crashed = any(isinstance(cause, BrokenExecutor) for cause in causes)
        if pool in broken_before:
            log.warning("%r is put back, since its pool takes no work: %s", job, error_text(error))
            job.release()
        else:
            log.error("the handler of %r failed: %s", job, error_text(error), cause=error)
            job._has_crashed = has_crashed and not job._is_settled
            job.retry(error=error)
        if pool is None and not has_crashed:
            self._refusing = ()
        if pool is None or not self._has_refused_before(pool):
            return None
        failure = WorkerFailed(f"a pool has refused two jobs in a row, the last being {job!r}: {error_text(error)}")
        failure.__cause__ = error
        return failure

    def _has_refused_before(self, pool: weakref.ref[Executor]) -> bool:
        with self._lock:
            earlier = tuple(each for each in self._refusing if each() is not None)
            if pool in earlier:
                return True
            self._refusing = (*earlier, pool)
            return False


def is_async_result(part: object) -> TypeGuard[AsyncResult[object]]:
    """Returns whether something comes from a method such as `apply_async` of a `multiprocessing.Pool`."""
    module = sys.modules.get("multiprocessing.pool")
    return isinstance(part, getattr(module, "AsyncResult", ()))


def is_pool_iterator(part: object) -> bool:
    """Returns whether something comes from `imap` or `imap_unordered` of a `multiprocessing.Pool`."""
    module = sys.modules.get("multiprocessing.pool")
    return isinstance(part, getattr(module, "IMapIterator", ()))


def _broken_process_pools() -> Pools:
    """Returns the process pools that are broken, even if no job has noticed yet, as after the death of an idle child.

    Python has no public way to ask. Without these private names, the first job that a pool refuses uses an attempt.
    """
    managers = getattr(sys.modules.get("concurrent.futures.process"), "_threads_wakeups", None)
    if managers is None:
        return ()
    references = [getattr(manager(), "executor_reference", None) for manager in managers.keyrefs()]
    return tuple(pool for pool in references if pool is not None and getattr(pool(), "_broken", False))


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yields an error, and those that it wraps with `raise … from` or as a group."""
    pending = [error]
    seen: set[int] = set()
    while pending:
        cause = pending.pop()
        if id(cause) in seen:
            continue
        seen.add(id(cause))
        yield cause
        if cause.__cause__ is not None:
            pending.append(cause.__cause__)
        if isinstance(cause, BaseExceptionGroup):
            pending.extend(cause.exceptions)


def _refusing_pool(error: BaseException) -> weakref.ref[Executor] | None:
    """Returns the pool whose `submit` has raised an error. Its futures raise the same class of error."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not (isinstance(error, RuntimeError) and frames):
        return None
    frame = frames[-1]
    # Python's pools refuse only when they are broken or shut down. Other pools may also refuse while they are full.
    is_pythons = frame.f_globals.get("__package__") == "concurrent.futures"
    pool = frame.f_locals.get("self") if is_pythons and frame.f_code.co_name == "submit" else None
    return weakref.ref(pool) if isinstance(pool, Executor) else None

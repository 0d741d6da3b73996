"""Runs jobs on a few threads, so that one waits for a disk while another waits for the network.

Ctrl-C interrupts only the main thread. The others finish the step that they are at, so a piece is never half saved.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait

from zbroker.client.latch import WAIT_MAX

WORKERS = 4


def run_parallel(jobs: Iterable[Callable[[], None]], abort: Callable[[], None]) -> None:
    """Runs all jobs. The first error ends the run, once the jobs that are running have ended.

    Args:
        abort: makes running jobs fail soon.
    """
    has_failed = False

    def run(job: Callable[[], None]) -> None:
        nonlocal has_failed
        try:
            if not has_failed:  # the main thread may be slow to cancel the rest
                job()
        except BaseException:
            has_failed = True
            raise

    with ThreadPoolExecutor(WORKERS, "zbroker-backup") as pool:
        futures = [pool.submit(run, job) for job in jobs]
        try:
            waiting = set(futures)
            while waiting:
                done, waiting = wait(waiting, WAIT_MAX, FIRST_EXCEPTION)
                for future in done:
                    future.result()
        except BaseException:
            for future in futures:
                future.cancel()
            abort()
            raise

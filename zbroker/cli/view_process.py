"""Runs the worker of `zbroker view run` in a thread, watches it, and stops it at a signal.

The worker has a thread because DuckDB lets no signal through. The reports have another, because they wait in an outage.

The main thread checks once a second whether the worker hangs. If a node runs the command as a service, the main thread
writes a sign of life for that node, but only while the worker makes progress.

The nodes raise a finding for a view whose worker is missing. So a worker that was stopped on purpose *retires*: it
stores that the stop was wanted. It does not do so if it was stopped while it hung, or because its terminal was closed.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import time
from concurrent.futures import Future, wait
from functools import partial

from zbroker.base.service_reports import REPORTS_VARIABLE, SIGN_OF_LIFE
from zbroker.cli.query_results.interruption import start_thread
from zbroker.cli.terminal import Terminated, print_error
from zbroker.data.views.findings import Reporter
from zbroker.data.views.worker import Worker

TICK_S = 1.0
STOP_S = 5.0
"""For how long a stopped worker may finish its transaction and commit its offsets."""
RETIRE_S = 3.0
"""For how long it may then try to store that it was stopped. Both end within a service's default `stop_timeout`."""


def run_worker(worker: Worker, *, until_end: bool) -> None:
    """Runs a worker until it is over or a signal comes, and closes it.

    Args:
        until_end: whether a signal is a failure. Otherwise it may end the process here, with the status 0.
    """
    is_over = threading.Event()
    working = start_thread(worker.run)
    reporting = start_thread(partial(_keep_reporting, worker, is_over))
    try:
        _watch(worker, working, reporting)
    except KeyboardInterrupt as interrupt:
        # A node also stops a service that hangs, and that is no wish for the view to stop.
        is_wanted = not (_is_hang_up(interrupt) or worker.watchdog.is_stuck)
        if not (_stop(worker, working, is_wanted=is_wanted) or until_end):
            # Python's shutdown would end a thread inside DuckDB or ZeroMQ, and that aborts the process.
            sys.stderr.flush()
            os._exit(0)
        raise
    finally:
        is_over.set()
        wait([reporting], TICK_S)
        if working.done():
            worker.close()  # otherwise the next worker removes the copies
    working.result()


def _watch(worker: Worker, working: Future[None], reporting: Future[None]) -> None:
    """Waits for the worker's end, and shows the node that runs it as a service that it is alive."""
    is_service = bool(os.environ.get(REPORTS_VARIABLE))
    was_stuck = False
    while not wait([working], TICK_S).done:  # on Windows, Ctrl-C does not end a wait
        if reporting.done():
            reporting.result()
        worker.watchdog.on_second()
        is_stuck = worker.watchdog.is_stuck
        if is_stuck and not was_stuck:
            print_error(f"the worker hangs: it has made no progress for {worker.watchdog.limit_s:g} s", "warning")
        was_stuck = is_stuck
        if is_service and not is_stuck:
            with contextlib.suppress(OSError):
                os.write(1, SIGN_OF_LIFE + b"\n")


def _keep_reporting(worker: Worker, is_over: threading.Event) -> None:
    reporter = Reporter(worker.client)
    while not is_over.wait(TICK_S):
        if not worker.watchdog.is_stuck:
            reporter.report(worker.troubles, time.monotonic(), worker.served)
    reporter.report({}, time.monotonic())


def _is_hang_up(interrupt: KeyboardInterrupt) -> bool:
    """Returns whether the terminal was closed, which is seldom meant to stop a view."""
    return isinstance(interrupt, Terminated) and signal.Signals(interrupt.number).name == "SIGHUP"


def _stop(worker: Worker, working: Future[None], *, is_wanted: bool) -> bool:
    """Stops the worker, and returns whether its threads have ended."""
    worker.stop(is_wanted=is_wanted)
    deadline = time.monotonic() + STOP_S
    while not wait([working], TICK_S).done and time.monotonic() < deadline:
        worker.interrupt()
    if not is_wanted:
        return working.done()
    retiring = start_thread(worker.retire)
    if not wait([retiring], RETIRE_S).done or retiring.exception() is not None:
        print_error("the nodes could not be told of this stop, so they may report the worker as missing", "warning")
    return working.done() and retiring.done()

"""A pytest plugin that ends a test process which still hangs after pytest-timeout's signal.

The signal raises one exception, so it frees neither a test that waits in C nor a test whose clean-up waits too.
pytest's own `faulthandler_timeout` knows no limits for single tests, and does not cover the teardown after a failure.
"""

from __future__ import annotations

import faulthandler
import os

import pytest
from pytest_timeout import is_debugging


class Watchdog:
    """Prints the stacks of all threads and exits. xdist then names the test, and gives the rest to another worker."""

    def __init__(self, grace):
        """`grace` is how many seconds a test has for its clean-up after its timeout."""
        self._grace = grace
        self._limit = None
        self._stderr = os.dup(2)  # while a test runs, descriptor 2 is captured

    def pytest_timeout_set_timer(self, settings):
        self._limit = settings.timeout + self._grace
        self._start()

    @pytest.hookimpl(trylast=True)
    def pytest_exception_interact(self):
        """Starts the timer again, because pytest cancels it at a failure."""
        self._start()

    def pytest_runtest_logfinish(self):
        self._limit = None
        faulthandler.cancel_dump_traceback_later()

    def pytest_unconfigure(self):
        faulthandler.cancel_dump_traceback_later()
        os.close(self._stderr)

    def _start(self):
        if self._limit is not None and not is_debugging():
            faulthandler.dump_traceback_later(self._limit, file=self._stderr, exit=True)

"""A pytest plugin that keeps the log lines of earlier tests' clients from counting as the present test's.

A Celery app's clients live as long as their process. A minute after their test's node has stopped, they warn of it.
"""

from __future__ import annotations

import threading

import pytest

from support.patience import PATIENCE
from zbroker.client.latch import client_threads
from zbroker.client.logger import log


class EarlierClients:
    """Silences the clients from other files' tests. Those from the same file may belong to a shared fixture."""

    def __init__(self):
        self._file = None
        self._silenced = set()
        self._call_later = log.call_later

    def pytest_sessionstart(self):
        log.call_later = self._log

    def pytest_sessionfinish(self):
        log.call_later = self._call_later

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        if item.path != self._file:
            self._file = item.path
            self._silenced = {thread for thread in threading.enumerate() if _is_a_clients(thread)}
        log.flush(PATIENCE)

    def _log(self, action):
        if threading.current_thread() not in self._silenced:
            self._call_later(action)


def _is_a_clients(thread):
    return thread.ident in client_threads or thread.name.endswith("-reader")  # see zbroker/celery/shared_topics.py

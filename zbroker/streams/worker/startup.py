"""Makes an app's worker, and with `wait_for_cluster` keeps trying until the cluster answers.

An app may start before the cluster, as after a power cut. Errors that only mean that the cluster is away are then
logged, and the start is repeated. Any other error, such as an invalid program, is raised at once. A `stop` from another
thread or a signal handler is not lost, whether it comes during the wait or while the worker is being made.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

from zbroker.client.admin.batch_client import StreamsClient
from zbroker.client.cluster_wait import ClusterWait, is_cluster_away
from zbroker.client.network.network_client import ReplyOrError
from zbroker.client.part_names import APP_PREFIX
from zbroker.errors import InvalidApp, ZBrokerError
from zbroker.protocol import messages
from zbroker.streams.worker.host import WAIT_MAX
from zbroker.streams.worker.worker import Worker, WorkerSettings

SILENT_WAIT = 2.0
"""Seconds without an answer after which the log says that the app waits."""

T = TypeVar("T")
_is_refusing = threading.Event()


@contextlib.contextmanager
def workers_refused() -> Iterator[None]:
    """Lets no worker start during a block, so that a program can be imported for a check without running."""
    _is_refusing.set()
    try:
        yield
    finally:
        _is_refusing.clear()


class Startup:
    """One start of a worker. `stop` ends the wait, or is passed on to the worker once that exists."""

    def __init__(self, app: str, settings: WorkerSettings, make_worker: Callable[[], Worker]) -> None:
        if _is_refusing.is_set():
            raise InvalidApp(f'importing the program starts app {app}; start it under `if __name__ == "__main__":`')
        self._app = app
        self._settings = settings
        self._make_worker = make_worker
        self._wait = ClusterWait(f"app {app}")
        self._worker: Worker | None = None
        self._is_stopped = False
        self._is_on_purpose = False

    def stop(self, *, on_purpose: bool) -> None:
        """Stops the wait or the worker, as `Worker.stop` does. For any thread."""
        self._is_on_purpose |= on_purpose
        self._is_stopped = True
        if self._worker is not None:
            self._worker.stop(on_purpose=on_purpose)

    def start(self) -> Worker:
        """Returns the worker, or raises why it cannot be made now."""
        self._worker = self._make_worker()
        if self._is_stopped:
            self._worker.stop(on_purpose=self._is_on_purpose)
        return self._worker

    def when_cluster_answers(self, action: Callable[[], T]) -> T | None:
        """Returns an action's result, or None after `stop`. Raises the errors that waiting does not end."""
        settings = self._settings
        with StreamsClient(settings.servers, key=settings.key, client_id=APP_PREFIX + self._app) as client:
            while not self._is_stopped:
                try:
                    if self._is_answered(client):
                        result = action()
                        self._wait.end()
                        return result
                except ZBrokerError as error:
                    if not is_cluster_away(error):
                        raise
                    self._wait.note(error, time.monotonic())
                    time.sleep(WAIT_MAX)
        return None

    def _is_answered(self, client: StreamsClient) -> bool:
        """Asks any node, and returns False after `stop`. A plain call would not notice `stop` until its timeout."""
        outcomes: queue.SimpleQueue[ReplyOrError] = queue.SimpleQueue()
        client.submit(messages.Metadata(topics=[]), None, lambda outcome, _body: outcomes.put(outcome))
        asked_at = time.monotonic()
        while not self._is_stopped:
            try:
                outcome = outcomes.get(timeout=WAIT_MAX)
            except queue.Empty:
                if time.monotonic() >= asked_at + SILENT_WAIT:
                    self._wait.note("no node answers, or none is ready", time.monotonic())
                continue
            if isinstance(outcome, ZBrokerError):
                raise outcome
            return True
        return False

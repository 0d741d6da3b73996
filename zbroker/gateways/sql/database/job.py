"""The work on one question, and the two ways in which it is stopped: by the client, or by its time limit.

A `Job` here is one statement at the SQL port, and has nothing to do with a queue's jobs. Cancelling only moves its
deadline to the present. Code that waits checks the deadline every `POLL_S`, and a watchdog thread calls `interrupt` to
end a statement that is running in DuckDB.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from time import monotonic, sleep

import duckdb

from zbroker.gateways.sql.sql_error import SqlError, State

RUN_MAX_S = 30.0
POLL_S = 0.05
"""How soon a waiting job notices that it was stopped."""


class Job:
    """One question. Its own thread works on it, and any thread may stop it.

    Attributes:
        deadline: the monotonic time at which it has to stop.
    """

    def __init__(self) -> None:
        self.started_at = monotonic()
        self.deadline = self.started_at + RUN_MAX_S
        self._connection: duckdb.DuckDBPyConnection | None = None
        self._lock = threading.Lock()

    def cancel(self) -> None:
        """Has the job stop now."""
        self.deadline = min(self.deadline, monotonic())

    def check(self) -> None:
        """Raises `SqlError` if the job has to stop. Nobody waits for the error of a job that was cancelled."""
        if monotonic() >= self.deadline:
            raise SqlError(
                State.CANCELLED,
                f"the query was stopped after {RUN_MAX_S:g} s; check its joins, or choose a shorter period",
            )

    def pause(self) -> None:
        """Waits for a moment, and raises `SqlError` if the job has to stop."""
        sleep(POLL_S)
        self.check()

    @contextlib.contextmanager
    def holding(self, lock: threading.Lock | threading.Semaphore) -> Iterator[None]:
        """Holds a lock during a block. Raises `SqlError` if the job has to stop before it gets the lock."""
        while not lock.acquire(timeout=POLL_S):
            self.check()
        try:
            yield
        finally:
            lock.release()

    @contextlib.contextmanager
    def using(self, connection: duckdb.DuckDBPyConnection) -> Iterator[None]:
        """Lets `interrupt` end a connection's statements during a block."""
        self._connection = connection
        try:
            yield
        finally:
            with self._lock:
                self._connection = None

    def interrupt(self) -> None:
        """Ends the statement that DuckDB is running for the job. It does not stop later ones, so call it repeatedly."""
        with self._lock:
            if self._connection is not None:
                self._connection.interrupt()

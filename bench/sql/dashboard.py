"""The cases with a dashboard of eight panels over a topic that grows. Each is measured once."""

from __future__ import annotations

import contextlib
import re
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import psycopg

from bench.harness.worker import BenchError
from bench.peers.base import retry
from bench.sql import goals
from bench.sql.port import Connection, Port
from bench.sql.site import Site
from bench.sql.speed import Figure
from bench.sql.workload import DASHBOARD, DAY, Readings
from zbroker.formats.times import now_ms

REFRESH_S = 5.0
WRITES_PER_S = 200
PATIENCE_S = 300.0
SAMPLE_S = 0.02
RUNAWAY_PAUSE_S = 0.1


class Dashboard(contextlib.ExitStack):
    """The panels, each with its own connection."""

    def __init__(self, port: Port, readings: Readings) -> None:
        super().__init__()
        self._readings = readings
        self._connections = [self.enter_context(port.connect()) for _ in DASHBOARD]
        self._threads = self.enter_context(ThreadPoolExecutor(len(DASHBOARD)))

    def refresh(self, end_ms: int) -> list[str]:
        """Asks for all panels at once, and returns their errors."""
        statements = [panel.sql(self._readings.topic, end_ms) for panel in DASHBOARD]
        return [error for error in self._threads.map(_error_of, self._connections, statements) if error]

    def show(self, end_ms: int) -> None:
        """Refreshes, and raises `BenchError` if a panel fails."""
        if errors := self.refresh(end_ms):
            raise BenchError(errors[0])

    def open(self, end_ms: int) -> None:
        """Refreshes until the copy is ready."""
        deadline = time.monotonic() + PATIENCE_S
        while errors := self.refresh(end_ms):
            if time.monotonic() > deadline:
                raise BenchError(errors[0])


def runaway(site: Site, case: str, sql: str) -> Iterator[Figure]:
    """Refreshes without a pause, while readings arrive and the panels' user sends a runaway query again and again."""
    live = site.live
    live.fill(now_ms())
    errors: list[str] = []
    times: list[float] = []
    memories: list[float] = []
    with site.port() as port, Dashboard(port, live) as dashboard, port.connect() as other:
        dashboard.open(now_ms())
        with (
            _repeating(
                lambda: memories.append(port.highest_mib()), SAMPLE_S
            ),  # an ended database takes its figure along
            _repeating(live.send, 1 / WRITES_PER_S),
            _repeating(lambda: _run_away(other, sql), RUNAWAY_PAUSE_S, other.cancel_safe),
        ):
            end = time.monotonic() + site.size.runaway_s
            while (began := time.monotonic()) < end:
                errors += dashboard.refresh(now_ms())
                times.append(1000 * (time.monotonic() - began))
        site.producer.flush()
        dashboard.open(now_ms())
        _check_count(other, live)
    for error in dict.fromkeys(errors):
        print(f"{case}: a panel has failed: {error}")
    yield Figure(case, goals.ANSWERS, len(times) * len(DASHBOARD))
    yield Figure(case, goals.ERRORS, len(errors))
    yield Figure(case, goals.REFRESH, statistics.median(times))
    yield Figure(case, goals.SLOWEST, max(times))
    yield Figure(case, goals.PEAK, max(memories))


def writes(site: Site) -> Iterator[Figure]:
    """Counts the bytes for a day's readings, which arrive at once, and adds those of a day's refreshes."""
    live, seconds = site.live, site.size.watch_s
    with site.port() as port, Dashboard(port, live) as dashboard:

        def refresh() -> None:
            live.fill(now_ms())
            dashboard.show(now_ms())

        def watch(work: Callable[[], None]) -> int:
            before, end = port.written_bytes(), time.monotonic() + seconds
            while (began := time.monotonic()) < end:
                work()
                time.sleep(max(0, min(began + REFRESH_S, end) - time.monotonic()))
            return port.written_bytes() - before

        dashboard.open(live.end_ms)
        for_readings = watch(refresh)
        for_refreshes = watch(refresh) * DAY / 1000 / seconds
        yield Figure(goals.WRITES, goals.OPEN, (for_readings + for_refreshes) / 1e9)
        yield Figure(goals.WRITES, goals.IDLE, watch(lambda: None))


def _error_of(connection: Connection, sql: str) -> str:
    try:
        connection.execute(sql.encode())
    except psycopg.Error as error:
        return str(error).splitlines()[0]
    return ""


def _run_away(connection: Connection, sql: str) -> None:
    error = _error_of(connection, sql)
    if not re.search("memory|stopped|cancel", error):
        raise BenchError(f"this query does not run away: {sql}: {error}")


def _check_count(connection: Connection, readings: Readings) -> None:
    ((count,),) = retry(lambda: connection.execute(f"select count(*) from {readings.topic}".encode()).fetchall())
    if count != readings.count:
        raise BenchError(f"the copy has {count:,} of {readings.count:,} readings")


@contextlib.contextmanager
def _repeating(work: Callable[[], None], every_s: float, stop: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Has a thread repeat some work during a block. `stop` makes the work return."""
    is_over = threading.Event()

    def repeat() -> None:
        due = time.monotonic()
        while not is_over.wait(max(0, due - time.monotonic())):
            work()
            due += every_s

    with ThreadPoolExecutor(1) as thread:
        repeated = thread.submit(repeat)
        try:
            yield
        finally:
            is_over.set()
            while not repeated.done():
                stop()
                time.sleep(SAMPLE_S)
        repeated.result()

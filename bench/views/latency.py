"""The time from `send` to the changed row, for a view, a materialized view in PostgreSQL and a stream app."""

from __future__ import annotations

import bisect
import contextlib
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, Protocol

import psycopg
from psycopg.rows import dict_row

from bench.harness.worker import BenchError
from bench.peers.base import retry, wait_until_quiet
from bench.views import goals
from bench.views.site import PATIENCE_S, Program, Site, Tables
from bench.views.workload import SPACING_MS, Query, Readings, Row
from zbroker.formats.times import now_ms

WARM_UP_S = 1.0
TUNING = ("work_mem = '256MB'", "jit = off", "synchronous_commit = off", "time zone 'UTC'")
"""For the session that refreshes: no sort on disk, no compilation for each refresh, and no wait for a flush."""


class Result(Protocol):
    """A query's result that some system keeps up to date."""

    def counted(self) -> tuple[float, int]:
        """Returns the time of the next result, and how many readings that result has counted."""

    def rows(self) -> list[Row]:
        """Returns the rows of the last result."""


class Materialized:
    """A materialized view that is refreshed without a pause, and without CONCURRENTLY, which takes longer."""

    def __init__(self, connection: psycopg.Connection[Row], bridge: Program) -> None:
        self._connection = connection
        self._bridge = bridge

    def counted(self) -> tuple[float, int]:
        """Refreshes once. The time to read the result does not count."""
        self._bridge.check()
        self._connection.execute("refresh materialized view result")
        refreshed_at = time.monotonic()
        (row,) = self._connection.execute("select sum(n)::bigint as n from result")
        return refreshed_at, row["n"]

    def rows(self) -> list[Row]:
        """Returns the rows of the last refresh."""
        return self._connection.execute("select * from result").fetchall()


class Running(NamedTuple):
    """A result that is up to date, its input, and the command that reads this input."""

    result: Result
    readings: Readings
    program: Program


@contextlib.contextmanager
def _following(site: Site, readings: Readings, program: Program, topic: str) -> Iterator[Running]:
    try:
        tables = Tables(site, program, [topic])
        tables.wait_for(readings.count)
        yield Running(tables, readings, program)
    finally:
        program.kill()


def view(site: Site, query: Query, name: str) -> contextlib.AbstractContextManager[Running]:
    """Runs a view."""
    return _following(site, site.readings, site.run_view(name, query, site.readings), name)


def app(site: Site, query: Query, name: str) -> contextlib.AbstractContextManager[Running]:
    """Runs the equal stream app. Its readings end now, because a window refuses readings far ahead of the clock."""
    readings = site.history(f"{query.app}_input", now_ms())
    program = Program(site, f"{name} app", ["app", "run", f"bench.views.apps:{query.app}"])
    return _following(site, readings, program, f"{query.app}_app")


@contextlib.contextmanager
def postgres(site: Site, query: Query, name: str) -> Iterator[Running]:
    """Runs the bridge, and defines the materialized view over tables that are vacuumed and analyzed."""
    readings = site.readings
    words = ["bridge", f"topic:{readings.topic}", f"sql:{site.database}", "--table", readings.topic, "--group", "db"]
    bridge = Program(site, f"{name} bridge", words)
    with psycopg.connect(site.database, autocommit=True, row_factory=dict_row) as connection:

        def has_all_readings() -> bool:
            (row,) = connection.execute(f"select count(*) as n from {readings.topic}")
            return bool(row["n"] == readings.count)

        try:
            retry(has_all_readings, PATIENCE_S, 1)
            site.versions[goals.POSTGRES] = str(connection.info.parameter_status("server_version")).split()[0]
            for setting in TUNING:
                connection.execute(f"set {setting}")
            connection.execute("vacuum (freeze, analyze)")
            connection.execute("checkpoint")
            connection.execute("drop materialized view if exists result")
            connection.execute(f"create materialized view result as {query.sql(readings.topic)}")
            yield Running(Materialized(connection, bridge), readings, bridge)
        finally:
            bridge.kill()


SYSTEMS = {goals.VIEW: view, goals.POSTGRES: postgres, goals.APP: app}


def measure(site: Site, query: Query, name: str, system: str) -> Iterator[dict[str, float]]:
    """Yields the figures of each run, and then checks the rows."""
    with SYSTEMS[system](site, query, name) as (result, readings, program):
        wait_until_quiet([program.pid])
        delays_ms(readings, result, min(WARM_UP_S, site.size.seconds))
        for _ in range(site.size.runs):
            delays = sorted(delays_ms(readings, result, site.size.seconds))
            yield {goals.MEDIAN: statistics.median(delays), goals.TAIL: delays[len(delays) * 95 // 100]}
        readings.check(query, result.rows())


def delays_ms(readings: Readings, result: Result, seconds: float) -> list[float]:
    """Sends readings at the devices' pace, whatever the result does. Returns how long each took to be counted."""
    first = readings.count
    count = max(1, round(1000 * seconds / SPACING_MS))

    def send() -> list[float]:
        times = []
        began = time.monotonic()
        for number in range(count):
            time.sleep(max(0, began + number * SPACING_MS / 1000 - time.monotonic()))
            times.append(time.monotonic())
            readings.send()
        return times

    deadline = time.monotonic() + seconds + PATIENCE_S
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send)
        seen = [result.counted()]
        while seen[-1][1] < first + count:
            if time.monotonic() > deadline:
                raise BenchError(f"the result has counted {seen[-1][1]:,} of {first + count:,} readings")
            seen.append(result.counted())
    totals = [total for _, total in seen]
    arrivals = [seen[bisect.bisect_right(totals, number)][0] for number in range(first, first + count)]
    return [1000 * (arrival - sent) for arrival, sent in zip(arrivals, sending.result(), strict=True)]

"""The cases that time single statements. Each function yields its figures run by run, and checks the rows."""

from __future__ import annotations

import math
import resource
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from types import ModuleType
from typing import Any, NamedTuple

import psycopg

from bench.harness.results import Results
from bench.harness.worker import BenchError
from bench.peers.base import Client, Unsupported
from bench.sql import goals
from bench.sql.port import Connection
from bench.sql.site import Site
from bench.sql.workload import HOURLY_MEANS, LAST_MINUTES, ONE_DAY, Readings, time_text

WARM_UP_CALLS = 2
SHORT_CALLS_FACTOR = 5
"""A day's statement takes milliseconds, so it is called more often."""
LAST_MS = 5 * 60_000


class Figure(NamedTuple):
    """One run's value."""

    case: str
    metric: str
    value: float
    system: str = goals.PORT


def measure(name: str, run: Callable[[], Iterator[Figure]], names: ModuleType, found: Results, skipped: str) -> None:
    """Adds a measurement's figures to the results, unless an answer is wrong.

    Args:
        names: the command's module `goals`.
        skipped: the system that is noted as skipped if the measurement cannot run here.
    """
    began = time.monotonic()
    try:
        for case, metric, value, system in list(run()):
            client = Client(names.SYSTEMS[system], (), frozenset(), python=True)
            found.add(names.SCENARIO, case, system, client, metric, value)
    except Unsupported as reason:
        found.skip(skipped, names.SCENARIO, name, str(reason))
    except (BenchError, psycopg.Error) as error:
        found.fail(goals.PORT, names.SCENARIO, name, str(error))
    print(f"{name}: took {time.monotonic() - began:.0f} s", flush=True)


def warm(site: Site) -> Iterator[Figure]:
    """Times two panels at the port and at PostgreSQL, in turn. Then PostgreSQL gets the best index for one sensor."""
    topic, peer, calls = site.week.topic, site.database, site.size.calls
    day, week = (panel.sql(topic, site.end_ms) for panel in (ONE_DAY, HOURLY_MEANS))
    with site.port() as port, port.connect() as own:
        # The week comes first, so that the day is found in a copy of all readings.
        for case, sql, count in ((goals.WEEK, week, calls), (goals.DAY, day, SHORT_CALLS_FACTOR * calls)):
            check_equal(*(connection.execute(sql.encode()).fetchall() for connection in (own, peer)))
            for own_ms, peer_ms in _in_turn([(own, sql), (peer, sql)], site.size.runs, count):
                yield Figure(case, goals.TIME, own_ms)
                yield Figure(case, goals.TIME, peer_ms, goals.POSTGRES)
    peer.execute(f"create index on {topic} (_key, _timestamp) include (celsius)".encode())
    for (peer_ms,) in _in_turn([(peer, day)], site.size.runs, SHORT_CALLS_FACTOR * calls):
        yield Figure(goals.DAY, goals.TIME, peer_ms, goals.INDEXED)


def history(site: Site) -> Iterator[Figure]:
    """Measures a day's first answer and its later answers, after a short and a long history, in turn."""
    for _ in range(site.size.runs):
        short_s, long_s = (_first_answer_cpu_s(site, readings) for readings in (site.short, site.week))
        yield Figure(goals.FIRST, goals.CPU, long_s)
        yield Figure(goals.HISTORY, goals.COLD_RATIO, long_s / short_s)
    with site.port() as port, port.connect() as own:
        statements = [(own, ONE_DAY.sql(readings.topic, site.end_ms)) for readings in (site.short, site.week)]
        for short_ms, long_ms in _in_turn(statements, site.size.runs, SHORT_CALLS_FACTOR * site.size.calls):
            yield Figure(goals.HISTORY, goals.WARM_RATIO, long_ms / short_ms)


def where(site: Site) -> Iterator[Figure]:
    """Measures `zbroker query` for the week's last five minutes, with `where` and with `--from` in turn."""
    topic, since = site.week.topic, time_text(site.end_ms - LAST_MS)
    for _ in range(site.size.runs):
        where_s, rows = _query_cpu_s(site, LAST_MINUTES.format(f"{topic} where _timestamp >= '{since}'"))
        from_s, same_rows = _query_cpu_s(site, LAST_MINUTES.format(topic), "--from", since)
        if rows != same_rows:
            raise BenchError("`where` and `--from` give different rows")
        yield Figure(goals.WHERE, goals.WHERE_CPU, where_s)
        yield Figure(goals.WHERE, goals.FROM_CPU, from_s)
        yield Figure(goals.WHERE, goals.WHERE_RATIO, where_s / from_s)


def check_equal(found: Sequence[tuple[Any, ...]], wanted: Sequence[tuple[Any, ...]]) -> None:
    """Raises `BenchError` unless two results have the same rows. The last column is a mean, which may be rounded."""
    if not wanted or len(found) != len(wanted):
        raise BenchError(f"the port has {len(found):,} rows, and PostgreSQL has {len(wanted):,}")
    for row, other in zip(sorted(found), sorted(wanted), strict=True):
        if row[:-1] != other[:-1] or not math.isclose(row[-1], other[-1]):
            raise BenchError(f"the port has the row {row}, and PostgreSQL has {other}")


def _in_turn(statements: Sequence[tuple[Connection, str]], runs: int, calls: int) -> Iterator[list[float]]:
    """Yields each statement's median time in ms, for each run."""
    for statement in [*statements] * WARM_UP_CALLS:
        _call_ms(*statement)
    for _ in range(runs):
        turns = [[_call_ms(*statement) for statement in statements] for _ in range(calls)]
        yield [statistics.median(times) for times in zip(*turns, strict=True)]


def _call_ms(connection: Connection, sql: str) -> float:
    """Returns the time until the last row has arrived. The rows are not converted to Python's values."""
    began = time.perf_counter()
    connection.execute(sql.encode())
    return 1000 * (time.perf_counter() - began)


def _first_answer_cpu_s(site: Site, readings: Readings) -> float:
    """Returns the CPU time from the first connection to the first answer, which includes the database's start."""
    with site.port() as port:
        before = port.cpu_seconds()
        with port.connect() as connection:
            if not connection.execute(ONE_DAY.sql(readings.topic, site.end_ms).encode()).rowcount:
                raise BenchError("the first answer has no rows")
            return port.cpu_seconds() - before


def _query_cpu_s(site: Site, *words: str) -> tuple[float, str]:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    rows = site.run("query", *words, "--csv")
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, rows

"""The measurements. Each function yields its figures run by run, and checks the answers."""

from __future__ import annotations

import contextlib
import csv
import json
import subprocess
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from functools import partial
from typing import Any

import psycopg

from bench.harness.worker import BenchError
from bench.sql.port import Connection, Port
from bench.sql.speed import Figure, check_equal
from bench.sql.workload import time_text
from bench.years import goals
from bench.years.site import PATIENCE_S, Site, cpu_of
from bench.years.workload import KEYS, SENSORS, SPACING_MS, VALUES, Readings
from zbroker import Consumer
from zbroker.gateways.sql.sql_error import State
from zbroker.shared.topics import DAY

MINUTES_MS = 600_000
BY_KEY = "select _key as sensor, count(*) as n, avg(celsius) as mean, max(air.humidity) as wet from {} group by all"
BY_DAY = "select _key as sensor, _timestamp::date as day, count(*) as n, avg(celsius) as mean from {} group by all"
COUNTS = "select _key, count(*), avg(celsius) from {} group by 1"
SCANS = {
    goals.MONTHS: "select _key, extract(epoch from month)::int8, mean from "
    "(select _key, date_trunc('month', _timestamp) as month, avg(celsius) as mean from large group by 1, 2) months",
    goals.KEYS: "select _key, avg(celsius) from large group by 1",
}
PANELS = {
    goals.DAY: "select date_trunc('hour', _timestamp), avg(celsius) from long "
    "where _key = 'sensor-7' and _timestamp >= '{}' group by 1 order by 1",
    goals.ALL_KEYS: "select _key, avg(celsius) from long group by 1 order by 1",
    goals.ALL_TIME: "select _timestamp::date, avg(celsius) from long where _key = 'sensor-7' group by 1 order by 1",
}
VIEW_PANEL = (
    "select floor(extract(epoch from _timestamp) / 86400) * 86400 as time, avg(mean), count(*) from {} "
    "where _timestamp > now() - interval 366 day group by 1 order by 1"
)

Cost = Callable[[Site, Readings], float]
"""Returns the CPU time of some work on a topic."""


def by_history(site: Site, case: str, cost: Cost, *, is_repeated: bool) -> Iterator[Figure]:
    """Measures the same work after a short and a long history, in turn."""
    topics = (site.tenth, site.long)
    for readings in topics if is_repeated else ():
        cost(site, readings)
    for _ in range(site.size.runs):
        short_s, long_s = (cost(site, readings) for readings in topics)
        yield Figure(case, goals.CPU, long_s)
        yield Figure(case, goals.RATIO, long_s / short_s)


def query(site: Site, readings: Readings) -> float:
    """Counts each sensor's readings, and takes their mean, with `zbroker query`."""
    cpu_s, text = site.run("query", COUNTS.format(readings.topic), "--csv")
    check_count(sum(int(row[1]) for row in _rows_in(text)), readings.records)
    return cpu_s


def view_restart(site: Site, readings: Readings, *, is_daily: bool) -> float:
    """Brings a view up to date with a new worker."""
    name = f"{readings.topic}_{'days' if is_daily else 'totals'}"
    sql, options = (BY_DAY, ("--each", "day")) if is_daily else (BY_KEY, ())
    cpu_s, _ = site.run("view", "run", name, sql.format(readings.topic), *options, "--time-zone", "UTC", "--until-end")
    with Consumer(site.servers, name, start="earliest", until_end=True) as consumer:
        rows = {record.key: json.loads(record.value or "") for record in consumer}
    check_count(sum(row["n"] for row in rows.values()), readings.records)
    return cpu_s


def port_restart(site: Site, readings: Readings) -> float:
    """Starts the port, and asks it for each sensor's count and mean."""
    before = site.node_cpu()
    with site.port() as port, port.connect() as connection:
        rows = connection.execute(COUNTS.format(readings.topic).encode()).fetchall()
        cpu_s = port.cpu_seconds() + site.node_cpu() - before
    check_count(sum(row[1] for row in rows), readings.records)
    return cpu_s


def few_rows(site: Site, readings: Readings, case: str) -> float:
    """Looks at a few whole rows with `zbroker query`, which has no files yet."""
    ending, count = {
        goals.OLDEST: ("limit 5", 5),
        goals.NEWEST: ("order by _timestamp desc limit 5", 5),
        goals.MINUTES: (f"where _timestamp >= '{time_text(readings.end_ms - MINUTES_MS)}'", MINUTES_MS // SPACING_MS),
    }[case]
    with site.without_files():
        cpu_s, text = site.run("query", f"select * from {readings.topic} {ending}", "--csv")
    check_count(len(_rows_in(text)), count)
    return cpu_s


def conversion(site: Site) -> Iterator[Figure]:
    """Measures the first query of the long history, in turn with the earlier version."""
    readings = site.long
    for _ in range(site.size.runs):
        with site.earlier_version(), site.without_files():
            yield Figure(goals.CONVERSION, goals.CPU, query(site, readings), goals.CHECKOUT)
        with site.without_files():
            yield Figure(goals.CONVERSION, goals.CPU, query(site, readings))


def warm_panels(site: Site) -> Iterator[Figure]:
    """Measures panels at a port that has read the long history, in turn with the earlier version's port."""
    since = time_text(site.long.end_ms - DAY)
    with contextlib.ExitStack() as stack:
        with site.earlier_version():
            ports = {goals.CHECKOUT: stack.enter_context(site.port())}
            connections = {goals.CHECKOUT: stack.enter_context(ports[goals.CHECKOUT].connect())}
        ports[goals.OWN] = stack.enter_context(site.port())
        connections[goals.OWN] = stack.enter_context(ports[goals.OWN].connect())
        for case in (goals.ALL_KEYS, goals.ALL_TIME, goals.DAY):  # the day is then found among all readings
            sql = PANELS[case].format(since)
            check_equal(*(connection.execute(sql.encode()).fetchall() for connection in connections.values()))
            for _ in range(site.size.runs):
                for system, port in ports.items():
                    cpu_s = _panel_cpu(site, port, connections[system], sql, site.size.calls)
                    yield Figure(case, goals.CPU_MS, 1000 * cpu_s, system)


def scans(site: Site) -> Iterator[Figure]:
    """Measures means over all of the large topic: at PostgreSQL, at the port, and as a command, in turn."""
    peer = site.database
    query(site, site.large)
    with site.port() as port, port.connect() as own:
        for case, sql in SCANS.items():
            rows = own.execute(sql.encode()).fetchall()
            for _ in range(site.size.runs):
                before = cpu_of(peer.info.backend_pid)
                wanted = peer.execute(sql.encode()).fetchall()
                peer_s = cpu_of(peer.info.backend_pid) - before
                command_s, text = site.run("query", sql, "--csv", "--time-zone", "UTC")
                check_equal(rows, wanted)
                check_count(len(_rows_in(text)), len(wanted))
                for name, own_s in ((case, _panel_cpu(site, port, own, sql, 1)), (goals.as_command(case), command_s)):
                    yield Figure(name, goals.CPU, own_s)
                    yield Figure(name, goals.CPU, peer_s, goals.POSTGRES)


def view_topic(site: Site, case: str) -> Iterator[Figure]:
    """Times a panel over all rows of a view, from the first connection to a new port until its answer."""
    name, at_once = ("hours", SENSORS) if case == goals.HOURLY else ("single_hours", 1)
    count = site.view_topic(name, at_once)
    with site.port() as port, port.connect() as connection:  # the first conversion is no restart
        _patiently(connection, VIEW_PANEL.format(name))
    for _ in range(site.size.runs):
        with site.port() as port:
            began = time.monotonic()
            with port.connect() as connection:
                rows = _patiently(connection, VIEW_PANEL.format(name))
                yield Figure(case, goals.SECONDS, time.monotonic() - began)
        check_count(sum(row[-1] for row in rows), count)


def refreshes(site: Site, case: str) -> Iterator[Figure]:
    """Measures a worker's refreshes for one new reading each, after a short and a long history. It adds readings."""
    short, long = (_refresh_costs(site, one, is_moving=case == goals.MOVING) for one in (site.twentieth, site.long))
    for short_s, long_s in zip(short, long, strict=True):
        yield Figure(case, goals.CPU_MS, 1000 * long_s)
        yield Figure(case, goals.RATIO, long_s / short_s)


def check_count(found: int, wanted: int) -> None:
    """Raises `BenchError` unless an answer has counted what it should."""
    if found != wanted:
        raise BenchError(f"the answer has counted {found:,} instead of {wanted:,}")


def _refresh_costs(site: Site, readings: Readings, *, is_moving: bool) -> list[float]:
    """Returns the CPU time of a refresh in each run. A moving start passes through the oldest tenth of the readings."""
    name = f"{readings.topic}_{'moving' if is_moving else 'all'}"
    start = [f"--from=-{(readings.end_ms - readings.first_ms) * 9 // 10_000}s"] if is_moving else []
    sql = BY_KEY.format(readings.topic).replace(" from ", ", max(_timestamp) as newest from ")
    words = ("view", "run", name, sql, *start)
    site.run(*words, "--until-end")
    with (
        Consumer(site.servers, name, start="earliest") as consumer,
        subprocess.Popen(site.command(*words), stderr=subprocess.DEVNULL) as worker,
    ):
        try:
            refresh = partial(_refresh, site, readings, consumer)
            refresh()
            costs = []
            for _ in range(site.size.runs):
                before = cpu_of(worker.pid)
                for _ in range(site.size.calls):
                    refresh()
                costs.append((cpu_of(worker.pid) - before) / site.size.calls)
            return costs
        finally:
            worker.terminate()


def _refresh(site: Site, readings: Readings, rows: Consumer[bytes]) -> None:
    """Sends a reading, and waits until the view's row has its time."""
    sent = site.producer.send(readings.topic, VALUES[0], KEYS[0], partition=0).result()
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        for record in rows.poll(1):
            newest = datetime.fromisoformat(json.loads(record.value or "")["newest"])
            if round(newest.timestamp() * 1000) == sent.timestamp:
                return
    raise BenchError(f"the view of {readings.topic} has not counted a reading")


def _panel_cpu(site: Site, port: Port, connection: Connection, sql: str, calls: int) -> float:
    before = port.cpu_seconds() + site.node_cpu()
    for _ in range(calls):
        connection.execute(sql.encode())
    return (port.cpu_seconds() + site.node_cpu() - before) / calls


def _patiently(connection: Connection, sql: str) -> list[tuple[Any, ...]]:
    """Returns a panel's rows. It is asked again for as long as the port says that it is not ready."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return connection.execute(sql.encode()).fetchall()
        except psycopg.Error as error:
            if error.sqlstate != State.NOT_READY or time.monotonic() > deadline:
                raise


def _rows_in(text: str) -> list[list[str]]:
    return list(csv.reader(text.splitlines()))[1:]

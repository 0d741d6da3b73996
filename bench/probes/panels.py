"""The CPU time of panels that are asked again with new times while readings arrive, beside their goals.

    python -m bench.probes.panels [--against CHECKOUT] [--readings N] [--runs N]

The topic has a week of readings, and the port has copied all of them. With a checkout of 0.28.0, two ports take turns,
and their rows must be equal. The status is 1 if a goal is missed, or if an answer differs. It needs Linux.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from unittest import mock

import psycopg

from bench.harness.goals import Goal, Goals
from bench.harness.worker import BenchError
from bench.probes.comparison import BASE, CPU, Comparison, Figure, Systems
from bench.sql.port import Connection, Port
from bench.sql.workload import DAY, HOURLY_MEANS, ONE_DAY, SENSORS, WEEK, Panel, Readings
from zbroker import Admin, Producer
from zbroker.formats.times import now_ms
from zbroker.testing.nodes import running_node

SCENARIO, RATIO = "panels", "CPU time, that with a tenth of the history as 1"
ARRIVALS = 15
"""Before each call."""
WARM_UP_CALLS = 3
CALLS = 20

SENSOR, NEWEST, MEANS, JOINED = "one sensor's day", "the newest five rows", "a day's hourly means", "a joined day"
NEWEST_OF_FEW = f"{NEWEST} of a tenth of the history"
_LONG, _SHORT = "readings", "short"
_NEWEST = "select * from {} order by _timestamp desc, _offset desc limit 5"
_JOIN = (
    "select floor(extract(epoch from r._timestamp)/60)*60 as time, hall, avg(celsius) "
    "from devices d join {} and r._key = 'sensor-7' group by 1, 2 order by 1"
)
_MEANS = Panel(HOURLY_MEANS.text.replace("order by 1", "order by 1, 2"), DAY)

GOALS = Goals(
    SCENARIO,
    *(
        Goal(f"{case}: CPU time, {BASE} as 1", case, CPU, round(1 / factor, 2), BASE)
        for case, factor in ((SENSOR, 3), (MEANS, 1.5), (JOINED, 1.3))
    ),
    Goal(f"{NEWEST}: {RATIO}", NEWEST, RATIO, 1.25),
)


def statements(end_ms: int) -> dict[str, str]:
    """Returns each case's statement for the day that ends at a time."""
    joined = Panel(_JOIN, DAY).sql(f"{_LONG} r on r._key = d._key", end_ms)
    return {
        SENSOR: ONE_DAY.sql(_LONG, end_ms),
        NEWEST: _NEWEST.format(_LONG),
        NEWEST_OF_FEW: _NEWEST.format(_SHORT),
        MEANS: _MEANS.sql(_LONG, end_ms),
        JOINED: joined.replace("where _timestamp", "where r._timestamp"),
    }


def _rows(connection: Connection, sql: str) -> list[tuple[object, ...]]:
    while True:
        try:
            return connection.execute(sql.encode()).fetchall()
        except psycopg.Error as error:
            if "is not ready" not in str(error):  # the copy goes on
                raise BenchError(str(error)) from None


def _cpu_ms(
    case: str, ports: Mapping[str, tuple[Port, Connection]], readings: Readings, producer: Producer, calls: int
) -> dict[str, float]:
    """Returns each system's mean CPU time for a call."""
    before = {system: port.cpu_seconds() for system, (port, _) in ports.items()}
    for call in range(calls):
        for _ in range(ARRIVALS):
            readings.send()
        producer.flush()
        sql = statements(now_ms())[case]
        first, *others = (_rows(own, sql) for _, own in list(ports.values())[:: 1 if call % 2 else -1])
        if not first or any(rows != first for rows in others):
            raise BenchError(f"{case} has no rows, or different rows at the two ports")
    return {system: 1000 * (port.cpu_seconds() - before[system]) / calls for system, (port, _) in ports.items()}


def figures(folder: Path, systems: Systems, count: int, runs: int) -> Iterator[Figure]:
    """Measures each panel at each system's port."""
    with contextlib.ExitStack() as stack:
        servers = stack.enter_context(running_node(folder / "node")).servers
        admin, producer = stack.enter_context(Admin(servers)), stack.enter_context(Producer(servers))
        admin.create_topic("devices", cleanup="compact")
        for sensor in range(SENSORS):
            producer.send("devices", json.dumps({"hall": f"hall {sensor % 5}"}), f"sensor-{sensor}")
        topics = {}
        for name, period_ms in ((_LONG, WEEK), (_SHORT, WEEK // 10)):
            admin.create_topic(name, retention="forever")
            topics[name] = Readings(producer, name, now_ms() - period_ms, WEEK // count)
            topics[name].fill(now_ms())
        ports = {}
        for system, variables in systems.items():
            with mock.patch.dict(os.environ, {"ZBROKER_STATE_DIR": str(folder / system), **variables}):
                port = stack.enter_context(Port(folder, servers))
            ports[system] = port, stack.enter_context(port.connect())
            for name in topics:
                _rows(ports[system][1], f"select count(*) from {name}")
        cases = {case: topics[_SHORT if case == NEWEST_OF_FEW else _LONG] for case in statements(now_ms())}
        for case, readings in cases.items():
            _cpu_ms(case, ports, readings, producer, WARM_UP_CALLS)
        for _ in range(runs):
            found = {case: _cpu_ms(case, ports, readings, producer, CALLS) for case, readings in cases.items()}
            for system in systems:
                yield from ((case, system, CPU, cpu_ms[system]) for case, cpu_ms in found.items())
                yield NEWEST, system, RATIO, found[NEWEST][system] / found[NEWEST_OF_FEW][system]


PROBE = Comparison(SCENARIO, GOALS, figures, "0.28.0", "--readings", 3_024_000)

if __name__ == "__main__":
    sys.exit(PROBE.main(__doc__))

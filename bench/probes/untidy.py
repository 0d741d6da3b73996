"""What the rule for untidy JSON costs, beside its goals.

    python -m bench.probes.untidy [--against CHECKOUT] [--records N] [--runs N]

Tidy fields are compared with the same fields in a topic whose schema declares them. Nested and mixed fields, a warm
panel and a view's refresh are compared with a checkout of 0.25.1. Queries read an archive, so that converting the
records hides nothing. The status is 1 if a goal is missed, or if an answer is wrong. It needs Linux.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

from bench.harness.goals import Goal, Goals
from bench.harness.worker import BenchError
from bench.peers.base import cpu_seconds, wait_until_quiet
from bench.probes.comparison import BASE, CPU, OWN, Comparison, Figure, Systems
from bench.sql.port import Port
from bench.views.site import Program, Site, Size, Tables

SCENARIO = "untidy"
NATIVE = "declared"
KEYS = 10
STRAY_EVERY = 1000
LIVE_RECORDS = 2000
"""So few that a panel's or a refresh's time is not that of its scan."""
CALLS = 20
FIRST_MS = 1_772_496_000_000

FIELDS = {"tidy": "watts", "nested": "ENERGY.Power", "mixed": "level"}
LIMITS = {"tidy": 1.1, "nested": 1.5, "mixed": 3}
QUERIES = {
    "mean by key": "select _key, avg({field}) from {topic} group by all",
    "maximum by key": "select _key, max({field}) from {topic} group by all",
    "groups": "select count(*), max(n) from (select count(*) as n from {topic} group by {field})",
}
PANEL, REFRESH = "a warm panel", "a view's refresh"
CELLS = "count(*) as n, avg(level) as mean, max(level) as top, max(ENERGY.Power) as watts"

GOALS = Goals(
    SCENARIO,
    *(
        Goal(f"{kind}, {query}: CPU time, {peer} as 1", f"{kind}, {query}", CPU, limit, peer)
        for kind, limit in LIMITS.items()
        for peer in [NATIVE if kind == "tidy" else BASE]
        for query in QUERIES
    ),
    *(Goal(f"{case}: CPU time, {BASE} as 1", case, CPU, 1.25, BASE) for case in (PANEL, REFRESH)),
)

MEASURED = """
import json, sys, time
import zbroker

servers, archive, *queries = sys.argv[1:]
for sql in [queries[0], *queries]:  # the first loads the modules
    began = time.process_time()
    rows = zbroker.query(sql, servers=servers, archive=archive).fetchall()
    print(json.dumps([1000 * (time.process_time() - began), sorted(rows)]))
"""


def reading(number: int) -> dict[str, Any]:
    """Returns a record with a tidy, a nested and a mixed field."""
    watts = number * 7 % 1999
    level = "n/a" if number % STRAY_EVERY == STRAY_EVERY - 1 else watts / 2
    return {"watts": watts, "level": level, "ENERGY": {"Power": watts, "Voltage": 230, "Total": number / 8}}


def send(site: Site, topic: str, numbers: range) -> None:
    """Sends readings that are a second apart."""
    for first in range(0, len(numbers), 50_000):
        some = numbers[first : first + 50_000]
        values, keys = [json.dumps(reading(one)) for one in some], [f"plug-{one % KEYS}" for one in some]
        site.producer.send_many(topic, values, keys, timestamps=[FIRST_MS + 1000 * one for one in some]).result()


def right_answers(records: int) -> dict[str, list[list[Any]]]:
    """Returns each case's rows, as plain Python finds them."""
    groups: dict[str, dict[str, list[Any]]] = {kind: defaultdict(list) for kind in FIELDS}
    for number in range(records):
        record = reading(number)
        for kind, by_key in groups.items():
            by_key[f"plug-{number % KEYS}"].append(record["level" if kind == "mixed" else "watts"])
    answers: dict[str, list[list[Any]]] = {}
    for kind, by_key in groups.items():
        numbers = {key: [one for one in values if one != "n/a"] for key, values in sorted(by_key.items())}
        sizes = Counter(one for values in by_key.values() for one in values)
        answers[f"{kind}, mean by key"] = [[key, sum(found) / len(found)] for key, found in numbers.items()]
        answers[f"{kind}, maximum by key"] = [[key, max(found)] for key, found in numbers.items()]
        answers[f"{kind}, groups"] = [[len(sizes), max(sizes.values())]]
    return answers


def check(case: str, rows: list[list[Any]], expected: list[list[Any]]) -> None:
    """Raises `BenchError` unless the rows are right."""
    pairs = zip(rows, expected, strict=False)
    if len(rows) != len(expected) or not all(a[0] == b[0] and math.isclose(a[1], b[1]) for a, b in pairs):
        raise BenchError(f"{case} gives {rows} instead of {expected}")


def python(*words: object) -> str:
    """Runs a new Python, and returns its output."""
    done = subprocess.run([sys.executable, *map(str, words)], capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchError(done.stderr)
    return done.stdout


def queries(site: Site, systems: Systems, records: int) -> Iterator[Figure]:
    """Measures each query over an archive that its own system has written."""
    topics = {OWN: "plugs", BASE: "plugs", NATIVE: "declared"}
    for topic in ("plugs", "declared"):
        site.admin.create_topic(topic, retention="forever")
    site.admin.set_schema("declared", {"properties": {"watts": {"type": "integer"}}})
    for topic in ("plugs", "declared"):
        send(site, topic, range(records))
    systems = {NATIVE: systems[OWN], **systems}
    for system, variables in systems.items():
        ends = f"topic:{topics[system]}", f"parquet:{site.folder / system}"
        with mock.patch.dict(os.environ, variables):
            python("-m", "zbroker", "bridge", *ends, "--group", system, "--servers", site.servers, "--until-end")
    answers = right_answers(records)
    for _ in range(site.size.runs):
        for system, variables in systems.items():
            cases = {
                f"{kind}, {name}": sql.format(field=field, topic=topics[system])
                for kind, field in FIELDS.items()
                for name, sql in QUERIES.items()
                if system != NATIVE or kind == "tidy"
            }
            with mock.patch.dict(os.environ, variables):
                _, *lines = python("-c", MEASURED, site.servers, site.folder / system, *cases.values()).splitlines()
            for case, (cpu_ms, rows) in zip(cases, map(json.loads, lines), strict=True):
                check(case, rows, answers[case])
                yield case, system, CPU, cpu_ms


def live(site: Site, systems: Systems) -> Iterator[Figure]:
    """Measures a panel whose period moves, and a view that gets one reading at a time."""
    for system, variables in systems.items():
        topic = f"live_{system}"
        site.admin.create_topic(topic, retention="forever")
        send(site, topic, range(LIVE_RECORDS))
        with mock.patch.dict(os.environ, variables):
            yield from ((PANEL, system, CPU, cpu_ms) for cpu_ms in _panels(site, topic))
            yield from ((REFRESH, system, CPU, cpu_ms) for cpu_ms in _refreshes(site, topic))


def _panels(site: Site, topic: str) -> Iterator[float]:
    ends = count(FIRST_MS // 1000 + LIVE_RECORDS)
    with Port(site.folder, site.servers) as port, port.connect() as connection:

        def ask() -> None:
            period = f"_timestamp between to_timestamp({FIRST_MS // 1000}) and to_timestamp({next(ends)})"
            rows = connection.execute(f"select _key, {CELLS} from {topic} where {period} group by 1".encode())
            if sum(row[1] for row in rows) != LIVE_RECORDS:
                raise BenchError("the panel lacks readings")

        yield from _repeated(site, ask, port.cpu_seconds)


def _refreshes(site: Site, topic: str) -> Iterator[float]:
    name, numbers = f"{topic}_view", count(LIVE_RECORDS)
    program = Program(site, name, ["view", "run", name, f"select _key as plug, {CELLS} from {topic} group by 1"])
    tables = Tables(site, program, [name])
    tables.wait_for(LIVE_RECORDS)
    wait_until_quiet([program.pid])

    def refresh() -> None:
        number = next(numbers)
        send(site, topic, range(number, number + 1))
        tables.wait_for(number + 1)

    yield from _repeated(site, refresh, lambda: cpu_seconds(program.pid))
    program.kill()


def _repeated(site: Site, work: Callable[[], None], clock: Callable[[], float]) -> Iterator[float]:
    work()
    for _ in range(site.size.runs):
        before = clock()
        for _ in range(CALLS):
            work()
        yield 1000 * (clock() - before) / CALLS


def figures(folder: Path, systems: Systems, records: int, runs: int) -> Iterator[Figure]:
    """Measures all cases on one node."""
    state = {"ZBROKER_STATE_DIR": str(folder / "state")}
    systems = {system: {**state, **variables} for system, variables in systems.items()}
    with Site(folder, Size(1, runs, 0)) as site:
        yield from queries(site, systems, records)
        yield from live(site, systems)


PROBE = Comparison(SCENARIO, GOALS, figures, "0.25.1", "--records", 1_000_000)

if __name__ == "__main__":
    sys.exit(PROBE.main(__doc__))

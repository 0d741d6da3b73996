"""The readings and the queries. A reading follows from its number, so DuckDB can compute what any result must be."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple

import duckdb

from bench.harness.worker import BenchError
from zbroker import Producer
from zbroker.shared.topics import HOUR

DEVICES = 100
SPACING_MS = 60
"""Between two readings, so that each device sends every 6 s."""
SEND_AT_ONCE = 50_000
LINES = 20
HALLS = 4

_KEYS = [b"oven-%d" % device for device in range(DEVICES)]
_VALUES = [b'{"celsius":%.2f,"state":"baking"}' % (170.25 + step / 2) for step in range(41)]
"""Sums of quarters are exact in any order."""

Row = Mapping[str, Any]


class Query(NamedTuple):
    """A query whose column `n` counts readings. The sum of that column tells which readings a result has.

    Attributes:
        text: has `{}` for the topic of readings.
        app: the equal stream app in `apps.py`, if there is one.
    """

    text: str
    is_hourly: bool = False
    app: str = ""

    def sql(self, topic: str) -> str:
        """Returns the query over a topic."""
        return self.text.format(topic)

    @property
    def options(self) -> list[str]:
        """The options of `zbroker view run`."""
        return ["--each", "hour", "--time-zone", "UTC"] if self.is_hourly else []


def hourly(aggregate: str) -> Query:
    """Returns the query with a row for each device and hour."""
    start = "time_bucket(interval 1 hour, _timestamp) as start"
    return Query(f"select _key as device, {start}, count(*) as n, {aggregate} as value from {{}} group by all", True)


COUNT = Query("select _key as device, count(*) as n from {} group by 1", app="counts")
JOIN = Query(
    "select l.hall, count(*) as n, avg(r.celsius) as value from {} r "
    "join devices d on d._key = r._key join lines l on l._key = d.line group by 1"
)
MINUTES = Query(
    "select _key as device, date_trunc('minute', _timestamp) as start, count(*) as n, avg(celsius) as value "
    "from {} group by 1, 2",
    is_hourly=True,
    app="minutes",
)
HOURS = hourly("avg(celsius)")
TEN = (
    HOURS,
    *(hourly(f"{function}(celsius)") for function in ("min", "max", "sum", "median")),
    hourly("max(celsius) - min(celsius)"),
    hourly("count(distinct celsius)"),
    hourly("arg_max(celsius, _timestamp)"),
    hourly("count(*) filter (celsius > 185)"),
    hourly("count(*) filter (state = 'baking')"),
)
TABLES = {
    "devices": {f"oven-{device}": {"line": f"line-{device % LINES}"} for device in range(DEVICES)},
    "lines": {f"line-{line}": {"hall": f"hall-{line % HALLS}"} for line in range(LINES)},
}


def hour_of(timestamp: int) -> int:
    """Returns the start of a timestamp's hour."""
    return timestamp - timestamp % HOUR


class Readings:
    """A topic of readings, and what was sent to it.

    Attributes:
        count: how many readings were sent.
    """

    def __init__(self, producer: Producer, topic: str, first_ms: int, spacing_ms: int = SPACING_MS) -> None:
        self.topic = topic
        self.first_ms = first_ms
        self.count = 0
        self._producer = producer
        self._spacing_ms = spacing_ms
        self._own_times: dict[int, int] = {}

    def fill(self, count: int) -> None:
        """Sends the next readings in large batches."""
        end = self.count + count
        for first in range(self.count, end, SEND_AT_ONCE):
            numbers = range(first, min(first + SEND_AT_ONCE, end))
            values = [_VALUES[number % len(_VALUES)] for number in numbers]
            keys = [_KEYS[number % DEVICES] for number in numbers]
            times = range(self._time_of(first), self._time_of(numbers.stop), self._spacing_ms)
            self._producer.send_many(self.topic, values, keys, timestamps=times)
            self._producer.flush()
        self.count = end

    def send(self, timestamp: int | None = None) -> None:
        """Sends the next reading alone, and does not wait for it."""
        number = self.count
        if timestamp is None:
            timestamp = self._time_of(number)
        else:
            self._own_times[number] = timestamp
        self._producer.send(self.topic, _VALUES[number % len(_VALUES)], _KEYS[number % DEVICES], timestamp=timestamp)
        self.count += 1

    def check(self, query: Query, rows: Iterable[Row]) -> None:
        """Raises `BenchError` unless some rows are a query's result over all readings that were sent."""
        found = sorted(map(_comparable, rows))
        wanted = sorted(map(_comparable, self._result(query)))
        if found != wanted:
            wrong = sorted(set(found) ^ set(wanted))[:2]
            raise BenchError(f"{len(found):,} rows differ from DuckDB's {len(wanted):,} rows, for example in {wrong}")

    def _time_of(self, number: int) -> int:
        return self.first_ms + number * self._spacing_ms

    def _result(self, query: Query) -> list[Row]:
        own = "".join(f"when {number} then {timestamp} " for number, timestamp in self._own_times.items())
        regular = f"{self.first_ms} + i * {self._spacing_ms}"
        time = f"case i {own} else {regular} end" if own else regular
        with duckdb.connect(config={"enable_external_access": False}) as connection:
            connection.execute("set enable_progress_bar = false")
            connection.execute(f"""
                create view sent as
                select 'oven-' || i % {DEVICES} as _key, epoch_ms({time}) as _timestamp,
                    170.25 + i % {len(_VALUES)} / 2 as celsius, 'baking' as state
                from range({self.count}) numbers(i)
            """)
            for table, rows in TABLES.items():
                (column,) = next(iter(rows.values()))
                connection.execute(f"create table {table} (_key text, {column} text)")
                values = ", ".join(f"('{key}', '{row[column]}')" for key, row in rows.items())
                connection.execute(f"insert into {table} values {values}")
            result = connection.sql(query.sql("sent"))
            names = result.columns
            return [dict(zip(names, row, strict=True)) for row in result.fetchall()]


def _comparable(row: Row) -> tuple[object, ...]:
    """Returns a row's group, minute, count and value. An app's row has its device only in its key."""
    group = row.get("hall") or row.get("device") or row["_key"].decode()
    start = row.get("start", "")
    if isinstance(start, int):
        start = datetime.fromtimestamp(start / 1000, UTC)
    minute = str(start).replace("T", " ")[:16]
    return group, minute, row["n"], round(float(row.get("value", 0)), 6)

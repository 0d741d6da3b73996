"""The readings, and the panels' statements as Grafana sends them after it has replaced its macros."""

from __future__ import annotations

import random
from datetime import UTC, datetime
from typing import NamedTuple

from zbroker import Producer
from zbroker.shared.topics import HOUR

SENSORS = 200
DAY = 24 * HOUR
WEEK = 7 * DAY
SEND_AT_ONCE = 50_000

_KEYS = [b"sensor-%d" % sensor for sensor in range(SENSORS)]
_VALUES = [b'{"celsius":%.2f,"state":"baking"}' % (170 + step / 100) for step in range(2000)]


class Readings:
    """A topic in which the sensors take turns. Its values are random, since a pattern would compress too well.

    Attributes:
        count: how many readings were sent.
        end_ms: the time of the next regular reading.
    """

    def __init__(self, producer: Producer, topic: str, first_ms: int, spacing_ms: int) -> None:
        self.topic = topic
        self.count = 0
        self.end_ms = first_ms
        self._producer = producer
        self._spacing_ms = spacing_ms
        self._random = random.Random(0)

    def fill(self, until_ms: int) -> None:
        """Sends the regular readings before a time, in large batches."""
        while times := range(self.end_ms, until_ms, self._spacing_ms)[:SEND_AT_ONCE]:
            keys = [_KEYS[number % SENSORS] for number in range(self.count, self.count + len(times))]
            self._producer.send_many(self.topic, self._random.choices(_VALUES, k=len(times)), keys, timestamps=times)
            self._producer.flush()
            self.count += len(times)
            self.end_ms = times[-1] + self._spacing_ms

    def send(self) -> None:
        """Sends a further reading with the present time, and does not wait for it."""
        self._producer.send(self.topic, self._random.choice(_VALUES), _KEYS[self.count % SENSORS])
        self.count += 1


class Panel(NamedTuple):
    """A panel.

    Attributes:
        text: has `{}` for the topic and the condition of `$__timeFilter`.
    """

    text: str
    period_ms: int

    def sql(self, topic: str, end_ms: int) -> str:
        """Returns the statement for the period that ends at a time."""
        first, last = time_text(end_ms - self.period_ms), time_text(end_ms)
        return self.text.format(f"{topic} where _timestamp BETWEEN '{first}' AND '{last}'")


def time_text(timestamp: int) -> str:
    """Returns a time as Grafana writes it."""
    return datetime.fromtimestamp(timestamp / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _bucket(seconds: int) -> str:
    return f'floor(extract(epoch from _timestamp)/{seconds})*{seconds} AS "time"'


def _one_sensor(sensor: int) -> Panel:
    return Panel(
        f"select {_bucket(60)}, avg(celsius) from {{}} and _key = 'sensor-{sensor}' group by 1 order by 1", DAY
    )


ONE_DAY = _one_sensor(7)
HOURLY_MEANS = Panel(f"select {_bucket(3600)}, _key as metric, avg(celsius) from {{}} group by 1, 2 order by 1", WEEK)
DASHBOARD = (
    ONE_DAY,
    *map(_one_sensor, (8, 9, 10)),
    HOURLY_MEANS,
    Panel(f"select {_bucket(60)}, min(celsius), max(celsius) from {{}} group by 1 order by 1", DAY),
    Panel("select _key, arg_max(celsius, _timestamp) from {} group by 1 order by 1", HOUR),
    Panel("select count(*) from {} and celsius > 189", DAY),
)
LAST_MINUTES = "select _key, count(*), max(celsius) from {} group by 1 order by 1"
BURNS_CPU = "select max(hash(a.x + b.x)) from range(1000000) a(x), range(1000000) b(x)"
FILLS_MEMORY = "select list(x::varchar) from range(100000000) t(x)"

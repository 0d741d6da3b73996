"""Random programs of windows and aggregates, each with the query that means the same, and random input for them."""

from __future__ import annotations

import json
import math
from collections import Counter

import duckdb

from zbroker import Record, streams
from zbroker.streams import App, hopping, tumbling
from zbroker.streams.simulation import START

MINUTE = 60_000
DEVICES = ["a1", "a2", "a", "b1", "b2"]
"""The first letter is the site."""


def untidy(row):
    """Returns a row's `v` as a number or a text, or for some `v` a value that no calculation takes."""
    return ["n/a", math.inf, 10**400, {}, str(row["v"]), row["v"], row["v"]][row["v"] % 7]


# Each step reads and writes the fields `n` and `v`. The column `t` is the last moment that a row stands for.
AGGREGATES = {
    "parts": (streams.count(), "count(*)"),
    "thirds": (streams.total(lambda row: row["v"] / 3), "sum(v / 3)"),
    "mean": (streams.mean("v"), "avg(v)"),
    "odd": (streams.mean(lambda row: row["v"] if row["v"] % 2 else None), "avg(v) filter (v % 2 = 1)"),
    "stddev": (streams.stddev("v"), "stddev_samp(v)"),
    "median": (streams.quantile(0.5, "v"), "quantile_cont(v::double, 0.5)"),
    "low": (streams.least("v"), "min(v)"),
    "high": (streams.greatest("v"), "max(v)"),
    "best": (streams.top(2, by="v"), "max(v, 2)"),
    "kinds": (streams.distinct("v"), "count(distinct v)"),
    "untidy": (streams.mean(untidy), "avg(v) filter (v % 7 > 3)"),
    "untidy_high": (
        streams.greatest(lambda row: untidy(row) if row["v"] % 7 < 4 else row["v"]),
        "coalesce(to_json(max(v) filter (v % 7 > 3)), to_json(max('n/a') filter (v % 7 = 0)))",
    ),
    "squares": (streams.fold(0, lambda kept, row: kept + row["v"] ** 2), "sum(v * v)"),
}
BY_TIME = {"oldest": (streams.first("v"), "arg_min(v, t)"), "newest": (streams.last("v"), "arg_max(v, t)")}


def site(record: Record):
    return record.key[:1]


KEYS = {
    "own": (lambda stream: stream.key(), "key"),
    "site": (lambda stream: stream.key(site), "key[1]"),
    "all": (lambda stream: stream.key(lambda _: "all"), "'all'"),
    "parity": (lambda stream: stream.key(lambda row: str(row["v"] % 2)), "(v % 2)::varchar"),
}


class Program:
    """An app from the topics `in` and `more` to `out`.

    Attributes:
        query: returns the app's rows from the table `input`.
        steps: what the app does, for a failure's message.
    """

    keys = KEYS
    _has_ties = False

    def __init__(self, rng, *, keys=tuple(KEYS), depth=None, overlaps=True, **options):
        self.app = App("app", **options)
        self.query = "from input"
        self.steps = []
        self._rng = rng
        self._stream = self.app.stream("in")
        self.topics = rng.choice([["in"], ["in", "more"]])
        if "more" in self.topics:
            self._stream = self._stream.merge(self.app.stream("more"))
        depth = depth or rng.randint(1, 3)
        for level in range(depth):
            if rng.random() < 0.3:
                self._filter()
            if level and rng.random() < 0.15:
                self._double()
            if keys and rng.random() < 0.5:
                self._key(rng.choice(keys))
            if 0 < level == depth - 1 and rng.random() < 0.35:
                self._total()
            else:
                self._window(MINUTE * 4**level, rng.choice([1, 1, 3]) if overlaps else 1)
        self._stream.to("out")

    def _add(self, name, stream, query):
        self.steps.append(name)
        self._stream = stream
        self.query = query.replace("INPUT", f"({self.query})")

    def _filter(self):
        self._add("filter", self._stream.filter(lambda row: row["v"] % 5), "from INPUT where v % 5 > 0")

    def _double(self):
        self._add("flat_map", self._stream.flat_map(lambda row: [row, row]), "select i.* from INPUT i, range(2)")

    def _key(self, name):
        build, column = self.keys[name]
        self._has_ties |= name != "own" and any("window" in step for step in self.steps)
        self._add(f"key {name}", build(self._stream), f"select * replace ({column} as key) from INPUT")

    def _choices(self):
        return AGGREGATES if self._has_ties else AGGREGATES | BY_TIME

    def _aggregates(self):
        choices = self._choices()
        self._has_ties = False
        chosen = dict(self._rng.sample(list(choices.items()), self._rng.choice([1, 3, len(choices)])))
        chosen |= {"n": (streams.total("n"), "sum(n)::bigint"), "v": (streams.total("v"), "sum(v)::bigint")}
        columns = ", ".join(f'{sql} as "{name}"' for name, (_, sql) in chosen.items())
        return {name: aggregate for name, (aggregate, _) in chosen.items()}, columns

    def _window(self, every, overlap):
        aggregates, columns = self._aggregates()
        size = every * overlap
        windows = hopping(f"{size}ms", f"{every}ms") if overlap > 1 else tumbling(f"{size}ms")
        self._add(
            f"window {size}/{every} {list(aggregates)}",
            self._stream.window(windows).aggregate(**aggregates),
            f"""select key, s as start, s + {size} as "end", s + {size} - 1 as t, {columns} from
            (select key, t, n, v, (t // {every} - back) * {every} as s from INPUT, range({overlap}) r(back))
            group by key, s""",
        )

    def _total(self):
        aggregates, columns = self._aggregates()
        query = f"select key, {columns} from INPUT group by key"
        self._add(f"total {list(aggregates)}", self._stream.aggregate(**aggregates), query)

    def route(self, key, value):
        """Returns a record's topic, and its value there."""
        return self.topics[DEVICES.index(key) % len(self.topics)], value and {"n": 1, "v": value}

    def expected(self, records):
        """Returns DuckDB's rows over records, by key and start."""
        return dict(self.sql_rows(records))

    def sql_rows(self, records):
        rows = ", ".join(f"('{key}', {time}, 1, {value}::bigint)" for key, time, value in records)
        with duckdb.connect(config={"threads": 1}) as database:
            database.execute(f"create table input as from (values {rows}) r(key, t, n, v)")
            found = database.execute(f"select to_json(r) from ({self.query}) r").fetchall()
        return [comparable(row.pop("key"), row) for row in (json.loads(text) for (text,) in found)]

    def found(self, test):
        """Returns the app's rows as `expected` does. A group that has lost all its input has an empty row."""
        records = test.rows("out")
        for row in (record.value for record in records if "best" in record.value):
            row["best"] = [one["v"] for one in row["best"]]
        rows = [comparable(record.key, record.value) for record in records]
        assert all(count == 1 for (_, start), count in Counter(place for place, _ in rows).items() if start)
        return {place: row for place, row in dict(rows).items() if row["n"]}


def comparable(key, row):
    # The offset keeps halves, which means often have, away from where rounding decides.
    rounded = {name: round(value + 1e-7, 4) if isinstance(value, float) else value for name, value in row.items()}
    rounded.pop("t", None)
    return (key, row.get("start")), rounded


def random_records(rng, *, ordered=False, count=150, minutes=90):
    """Returns keys, times and values in their order of arrival. If `ordered`, each device's records are in order."""
    times = sorted(rng.sample(range(START, START + minutes * MINUTE), count))
    records = [(rng.choice(DEVICES), time, rng.randrange(1, 50)) for time in times]
    if ordered:
        away = {key: (rng.choice(times), rng.choice([0, 10, 500]) * MINUTE) for key in DEVICES}
        return sorted(records, key=lambda one: max(one[1], sum(away[one[0]])) if one[1] > away[one[0]][0] else one[1])
    spread = rng.choice([3, 30, 1000]) * MINUTE
    return sorted(records, key=lambda one: one[1] + rng.randrange(spread))


def play(test, program, records, rng):
    """Sends records, with pauses, crashes and ends of the input in between. The value None is a tombstone."""
    for key, time, value in records:
        test.send(*program.route(key, value), key, timestamp=time, run=rng.random() < 0.2)
        chance = rng.random()
        if chance < 0.03:
            for _ in range(rng.randrange(40)):
                test.step()
            test.crash()
        elif chance < 0.05:
            test.advance("6s")
        elif chance < 0.06:
            test.finish()

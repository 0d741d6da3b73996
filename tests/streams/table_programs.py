"""Random programs that end in a table, each with the query that means the same."""

from __future__ import annotations

from streams.sql_programs import AGGREGATES, BY_TIME, KEYS, MINUTE, Program, comparable

from zbroker import streams
from zbroker.streams import App, session

OF_ROWS = {name: one for name, one in AGGREGATES.items() if not one[0].is_fold}
"""`fold` gets every update, which SQL cannot say."""
KNOWN = ["a1", "a", "b2", "b", "all", "1"]
"""The keys of the table `known`."""


class TableProgram(Program):
    """An app from the topic `in` to the table `out`. Call `fill_table` before the first record.

    With `of_rows`, the app reads the topic with `rows()`, and the query's input is the present rows.
    """

    keys = KEYS | {"null": (lambda stream: stream.key(lambda row: row["v"] % 3 or None), "nullif(v % 3, 0)::varchar")}

    def __init__(self, rng, *, of_rows=False):
        self.app = App("app")
        self.query = "from input"
        self.steps = []
        self.topics = ["in"]
        self._rng = rng
        self._of_rows = of_rows
        self._stream = self.app.table("in").rows() if of_rows else self.app.stream("in")
        is_running = of_rows
        for level in range(rng.randint(0, 2) if of_rows else rng.randint(1, 3)):
            is_running = is_running or rng.random() < 0.5
            if is_running and (level or of_rows) and rng.random() < 0.3:
                self._through_table(f"between{level}")
            if (level or of_rows) and rng.random() < 0.15:
                self._double()
            self._keep_rows()
            if is_running:
                self._total()
                continue
            if level == 0 and rng.random() < 0.3:
                self._sessions()
            else:
                self._window(MINUTE * 4**level, rng.choice([1, 1, 3]))
            if rng.random() < 0.6:
                self._add("changes", self._stream.changes(), "from INPUT")
        self._keep_rows()
        self._stream.to_table("out")

    def _keep_rows(self):
        for step in self._rng.choices(["filter", "key", "key", "join"], k=self._rng.randrange(4)):
            if step == "key":
                self._key(self._rng.choice([key for key in self.keys if key != "site" or "key null" not in self.steps]))
            elif step == "filter":
                self._filter()
            else:
                broadcast = self._rng.random() < 0.5
                pairs = self._stream.join(self.app.table("known", broadcast=broadcast))
                self._add(f"join {broadcast=}", pairs.map(lambda pair: pair.left), f"from INPUT where key in {KNOWN}")

    def _through_table(self, topic):
        self._stream.to_table(topic)
        self._add("topic", self.app.stream(topic), "from INPUT")

    def _choices(self):
        has_own_times = self._of_rows and not any(step.startswith(("total", "topic")) for step in self.steps)
        return OF_ROWS | BY_TIME if has_own_times else OF_ROWS

    def _sessions(self):
        windows = self._stream.window(session("2m"))
        self._add(
            "window of sessions",
            windows.aggregate(n=streams.total("n"), v=streams.total("v")),
            f"""select key, min(t) as start, max(t) + {2 * MINUTE} as "end", max(t) + {2 * MINUTE - 1} as t,
            sum(n)::bigint as n, sum(v)::bigint as v from (
                select *, count(*) filter (pause >= {2 * MINUTE}) over (partition by key order by t) as number
                from (select *, t - lag(t) over (partition by key order by t) as pause from INPUT)
            ) group by key, number""",
        )

    def fill_table(self, test):
        for key in KNOWN if "known" in test.broker.topics else ():
            test.send("known", 1, key)

    def expected(self, records):
        """Returns DuckDB's rows over records, sorted."""
        return _sorted(self.sql_rows(records))

    def found(self, test):
        """Returns the table's rows as `expected` does."""
        records = test.rows("out")
        for row in (record.value for record in records if "best" in record.value):
            row["best"] = [one["v"] for one in row["best"]]
        return _sorted(comparable(record.key, record.value) for record in records)


def _sorted(rows):
    return sorted(rows, key=lambda one: str((one[0], sorted(one[1].items()))))

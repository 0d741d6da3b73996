"""Random pipelines, each built twice: from zbroker's operators, and as plain Python over lists of rows.

A row's value is a dict with a number `n` and a group `g`. Every step gives such values, so any step can follow another.
"""

import random
import statistics
from collections import defaultdict
from itertools import groupby, pairwise
from typing import NamedTuple

from zbroker.streams import (
    App,
    Out,
    Record,
    State,
    Timer,
    count,
    distinct,
    greatest,
    hopping,
    quantile,
    session,
    stddev,
    total,
    tumbling,
)

DISORDER = 400
"""The most ms by which a record is older than the clock when it is sent."""
GRACE = f"{DISORDER}ms"
ALL = ("count", "sum", "most", "spread", "median", "kinds")


class Row(NamedTuple):
    key: str
    time: int
    value: dict
    ends_window: bool = False

    @property
    def inside(self):
        """The time by which the row belongs to windows."""
        return self.time - 1 if self.ends_window else self.time


def value_of(number):
    return {"n": number % 1000, "g": f"g{number % 3}"}


def by_key(rows):
    groups = defaultdict(list)
    for row in sorted(rows, key=lambda row: row.inside):
        groups[row.key].append(row)
    return groups.items()


def summary(rows, names=ALL):
    numbers = [row.value["n"] for row in rows]
    spread = statistics.stdev(numbers) if len(numbers) > 1 else None
    found = len(numbers), sum(numbers), max(numbers), spread, float(statistics.median(numbers)), len(set(numbers))
    return dict(zip(names, found, strict=False))


def aggregates(names=ALL):
    return dict(
        zip(names, (count(), total("n"), greatest("n"), stddev("n"), quantile(0.5, "n"), distinct("n")), strict=False)
    )


def digest(result):
    """A value that depends on all of a result."""
    return value_of(sum(int(1000 * (number or 0)) % 997 * (7 + 2 * len(name)) for name, number in result.items()))


def window_results(rows, every, overlap, wanted):
    size = every * overlap
    windows = defaultdict(list)
    for row in rows:
        for number in range(overlap):
            windows[row.key, (row.inside // every - number) * every].append(row)
    return [
        Row(key, start + size, summary(own, wanted) | {"start": start, "end": start + size}, True)
        for (key, start), own in windows.items()
    ]


def paired(left, right):
    return value_of(left["n"] * 31 + (997 if right is None else right["n"]))


def lives(rows, ttl):
    """Each key's rows, cut at every pause of `ttl` or more."""
    for key, own in by_key(rows):
        cuts = [index for index in range(1, len(own)) if ttl and own[index].time - own[index - 1].time >= ttl]
        for first, end in pairwise([0, *cuts, len(own)]):
            yield key, own[first:end]


class Pipeline:
    """A stream and the rows that it must have.

    Attributes:
        steps: what was chosen, for the report of a failure.
        is_final: whether only the last result of each key counts.
    """

    def __init__(self, rng: random.Random, inputs: dict[str, list[Row]], shape: str = "any"):
        self.rng, self.inputs, self.steps, self.is_final = rng, inputs, [], False
        self.is_last, self.ttl = False, None
        self._has_copy = False
        late = rng.choice(("late", None, None))  # with such a topic, no partial aggregates go through the shuffle
        self.app = App("app", late=late, idle="2s", tasks=rng.choice((None, 1, 3)))
        self.stream, self.rows = self.app.stream("a"), inputs["a"]
        self._build(shape)

    def _build(self, shape):
        self._stateless()
        self._choose(self.merge, self.table_join, self.table_join, self.nothing, self.nothing)
        self._stateless()
        if shape == "ttl":
            self.ttl = self.rng.choice((500, 1300, 4000))
            self._choose(self.running, self.numbered)
        elif shape == "lateness":
            self._choose(self.corrected_windows)
        else:
            self._any_steps()
        self.stream.to("out")

    def _any_steps(self):
        step = self._choose(
            self.nothing, self.windows, self.windows, self.sessions, self.stream_join, self.as_of, self.watchdog
        )
        if step != self.nothing:
            self._stateless()
        if step in (self.nothing, self.windows, self.as_of):
            self.is_last = True
            self._choose(self.nothing, self.running, self.numbered, self.windows)

    def _choose(self, *steps):
        step = self.rng.choice(steps)
        self.steps.append(step.__name__)
        step()
        return step

    def _stateless(self):
        for _ in range(self.rng.randrange(3)):
            self._choose(self.filter, self.map, self.flat_map, self.key)

    def _other(self):
        if self.rng.random() < 0.5:
            return self.app.stream("b"), self.inputs["b"]
        self.steps.append("(b by key)")
        return self.app.stream("b").key("g"), [row._replace(key=row.value["g"]) for row in self.inputs["b"]]

    def nothing(self):
        pass

    def filter(self):
        self.stream = self.stream.filter(lambda value: value["n"] % 4)
        self.rows = [row for row in self.rows if row.value["n"] % 4]

    def map(self):
        self.stream = self.stream.map(lambda value: value_of(value["n"] * 7 + 1))
        self.rows = [row._replace(value=value_of(row.value["n"] * 7 + 1)) for row in self.rows]

    def flat_map(self):
        def copies(value):
            return [value_of(value["n"] + number) for number in range(value["n"] % 3)]

        self.stream = self.stream.flat_map(copies)
        self.rows = [row._replace(value=value) for row in self.rows for value in copies(row.value)]

    def key(self):
        self.stream = self.stream.key("g")
        self.rows = [row._replace(key=row.value["g"]) for row in self.rows]

    def merge(self):
        other, rows = self._other()
        self.stream, self.rows = self.stream.merge(other), self.rows + rows

    def table_join(self):
        how, broadcast = self.rng.choice(("inner", "left")), self.rng.random() < 0.5
        topic = self.rng.choice(("table", "copy"))
        self.steps.append(f"({how}, {broadcast=}, {topic})")
        if topic == "copy" and not self._has_copy:
            self._has_copy = True
            self.app.stream("table").to("copy")
        table = {row.key: row.value for row in self.inputs["table"]}
        pairs = self.stream.join(self.app.table(topic, broadcast=broadcast), how=how)
        self.stream = pairs.map(lambda pair: paired(*pair))
        kept = [row for row in self.rows if how == "left" or row.key in table]
        self.rows = [row._replace(value=paired(row.value, table.get(row.key))) for row in kept]

    def stream_join(self):
        how, before, after = self.rng.choice(("inner", "left")), self.rng.choice((0, 700)), self.rng.choice((0, 2000))
        self.steps.append(f"({how}, {before}, {after})")
        other, rights = self._other()
        pairs = self.stream.join(other, before=f"{before}ms", after=f"{after}ms", how=how, grace=GRACE)
        self.stream, lefts, self.rows = pairs.map(lambda pair: paired(*pair)), self.rows, []
        for left in lefts:
            found = [row for row in rights if row.key == left.key and -before <= row.time - left.time <= after]
            for right in found:
                later = max(left, right, key=lambda row: (row.time, row.inside))
                self.rows.append(later._replace(value=paired(left.value, right.value)))
            if how == "left" and not found:
                self.rows.append(left._replace(value=paired(left.value, None)))

    def as_of(self):
        """Versions are made unique for each key and time, since the order among equals is that of arrival."""
        other, rights = self._other()

        def version(record: Record):
            return value_of(record.timestamp)

        self._join_as_of(other.map(version), [row._replace(value=value_of(row.time)) for row in rights])

    def _join_as_of(self, other, rights):
        pairs = self.stream.join(other, how="asof", grace=GRACE)
        self.stream, lefts, self.rows = pairs.map(lambda pair: paired(*pair)), self.rows, []
        for left in lefts:
            earlier = [row for row in rights if row.key == left.key and row.time <= left.time]
            held = max(earlier, key=lambda row: row.time, default=None)
            self.rows.append(left._replace(value=paired(left.value, held and held.value)))

    def _kind_of_windows(self, grace=GRACE):
        every, overlap = self.rng.choice((500, 1000, 4000)), self.rng.choice((1, 1, 3))
        size = every * overlap
        wanted = self.rng.choice((ALL, ALL[:-1]))  # without `distinct`, partial aggregates go through the shuffle
        self.steps.append(f"({size} every {every}, {wanted})")
        kind = hopping(f"{size}ms", f"{every}ms", grace=grace) if overlap > 1 else tumbling(f"{size}ms", grace=grace)
        return kind, every, overlap, wanted

    def windows(self):
        kind, every, overlap, wanted = self._kind_of_windows()
        lateness = self.rng.choice(("0", "10s")) if self.is_last else "0"
        self.stream = self.stream.window(kind, allowed_lateness=lateness).aggregate(**aggregates(wanted)).map(digest)
        self.rows = [row._replace(value=digest(row.value)) for row in window_results(self.rows, every, overlap, wanted)]

    def corrected_windows(self):
        """For input that is far out of order. Each window becomes a key, whose last result counts."""
        every, overlap = self.rng.choice((500, 1000, 4000)), self.rng.choice((1, 3, 4))
        size, wanted = every * overlap, self.rng.choice((ALL, ALL[:-1], ALL[:-1]))
        self.steps.append(f"({size} every {every}, {wanted})")
        kind = hopping(f"{size}ms", f"{every}ms", grace=GRACE) if overlap > 1 else tumbling(f"{size}ms", grace=GRACE)

        def by_window(record: Record):
            return Out(record.value, key=f"{record.key.decode()} {record.value['start']}")

        results = self.stream.window(kind, allowed_lateness="10m").aggregate(**aggregates(wanted))
        results = results.changes() if self.rng.random() < 0.2 else results
        self.stream, self.is_final = results.process(by_window), True
        rows = window_results(self.rows, every, overlap, wanted)
        self.rows = [row._replace(key=f"{row.key} {row.value['start']}") for row in rows]

    def sessions(self):
        gap = self.rng.choice((600, 3000))
        self.stream = self.stream.window(session(f"{gap}ms", grace=GRACE)).aggregate(**aggregates()).map(digest)
        sessions = []
        for _, rows in by_key(self.rows):
            for previous, row in zip([None, *rows], rows, strict=False):
                if previous is None or row.inside - previous.inside >= gap:
                    sessions.append([])
                sessions[-1].append(row)
        self.rows = []
        for rows in sessions:
            bounds = {"start": rows[0].inside, "end": rows[-1].inside + gap}
            self.rows.append(Row(rows[0].key, bounds["end"], digest(summary(rows) | bounds), True))

    def watchdog(self):
        """Counts each key's records by periods, with a timer that comes after the last record of each."""
        period = 2000

        def note(record: Record, counts: State[dict], timer: Timer):
            counts.value = counts.value or {}
            counts.value[record.timestamp // period] = counts.value.get(record.timestamp // period, 0) + 1
            timer.at((min(counts.value) + 1) * period + DISORDER + 1)

        def report(counts: State[dict], timer: Timer):
            yield value_of(min(counts.value) + 100 * counts.value.pop(min(counts.value)))
            if counts.value:
                timer.at((min(counts.value) + 1) * period + DISORDER + 1)

        self.stream = self.stream.process(note, on_timer=report)
        self.rows = [
            Row(key, (number + 1) * period + DISORDER + 1, value_of(number + 100 * len(list(some))))
            for key, rows in by_key(self.rows)
            for number, some in groupby(sorted(row.time // period for row in rows))
        ]

    def running(self):
        self.stream, self.is_final = self.stream.aggregate(**aggregates(), ttl=self.ttl and f"{self.ttl}ms"), True
        self.rows = [Row(key, 0, summary(rows)) for key, rows in dict(lives(self.rows, self.ttl)).items()]

    def numbered(self):
        def number(_value, seen: State[int]):
            seen.value = (seen.value or 0) + 1
            yield value_of(seen.value)

        self.stream = self.stream.process(number, ttl=self.ttl and f"{self.ttl}ms")
        self.rows = [Row(key, 0, value_of(n + 1)) for key, rows in lives(self.rows, self.ttl) for n in range(len(rows))]

"""Random programs that aggregate the pairs of a left or as-of join, each with the query that means the same."""

from __future__ import annotations

from streams.sql_programs import KEYS, MINUTE, Program, random_records

from zbroker.streams import App

# A right record's value is negative in the table `input`. Of two versions with one time, the later arrival counts.
LEFT = "(from input where v > 0) l"
RIGHT = "(select key, t, -v as v from input where v < 0) r"
VERSIONS = "(select key, t, -v as v from input where v < 0 qualify rowid = max(rowid) over (partition by key, t)) r"
DELETION = 49
"""A version with this value is sent as a tombstone."""


def _row(pair):
    return {"n": 1, "v": pair.left["v"] + (pair.right["v"] * 7 if pair.right else 0)}


class JoinProgram(Program):
    """An app that joins the topics `left` and `right`, and writes aggregates of the pairs to `out`."""

    def __init__(self, rng, how, *, keys=tuple(KEYS), depth=None, **options):
        self.app = App("app", **options)
        self.query = "from input"
        self.steps = []
        self._rng = rng
        self._how = how
        (self._left_join if how == "left" else self._asof_join)()
        depth = depth or rng.randint(1, 2)
        for level in range(depth):
            if rng.random() < 0.3:
                self._filter()
            if rng.random() < 0.15:
                self._double()
            if keys and rng.random() < 0.6:
                self._key(rng.choice(keys))
            self._has_ties = True
            if level == depth - 1 and rng.random() < 0.5:
                self._total()
            else:
                self._window(MINUTE * 4 ** (level + 1), rng.choice([1, 1, 3]))
        rng.choice([self._stream.to, self._stream.to_table])("out")

    def _left_join(self):
        before, after = self._rng.choice([0, 2 * MINUTE]), self._rng.choice([MINUTE, 5 * MINUTE])
        pairs = self.app.stream("left").join(
            self.app.stream("right"), before=f"{before}ms", after=f"{after}ms", how="left"
        )
        self._add(
            f"left join {before=} {after=}",
            pairs.map(_row),
            f"""select l.key, greatest(l.t, r.t) as t, n, l.v + coalesce(r.v * 7, 0) as v from {LEFT}
            left join {RIGHT} on l.key = r.key and r.t between l.t - {before} and l.t + {after}""",
        )

    def _asof_join(self):
        age = self._rng.choice([None, None, 10 * MINUTE])
        pairs = self.app.stream("left").join(self.app.table("right"), how="asof", before=age and f"{age}ms")
        holds = f"r.v != {DELETION}" + (f" and l.t - r.t <= {age}" if age else "")
        self._add(
            f"asof join {age=}",
            pairs.map(_row),
            f"""select l.key, l.t, n, l.v + if({holds}, r.v * 7, 0) as v from {LEFT}
            asof left join {VERSIONS} on l.key = r.key and l.t >= r.t""",
        )

    def random_records(self, **options):
        """Returns records of both sides. Some versions are changed or deleted afterwards."""
        rng = self._rng
        records = [(key, time, rng.choice([v, v, -v])) for key, time, v in random_records(rng, count=100, **options)]
        versions = [one for one in records if one[2] < 0 and self._how == "asof"]
        for key, time, _ in rng.sample(versions, len(versions) // 3):
            value = rng.choice([DELETION, rng.randrange(1, DELETION)])
            records.insert(rng.randrange(len(records)), (key, rng.choice([time, time + 1]), -value))
        return records

    def route(self, _key, value):
        if value > 0:
            return "left", {"v": value}
        return "right", None if self._how == "asof" and value == -DELETION else {"v": -value}

"""Random programs, edits of them, and the results that plain Python expects.

Each record has an `id` and a `weight`, which the steps change. A result has the sum of weight * BASE**id, so it tells
what the steps have done to each of its records.
"""

from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from typing import Any, Literal, NamedTuple, TypedDict

from zbroker.streams import App, State, Timer, count, hopping, last, quantile, session, total, tumbling

BASE = 256
KEYS = ("x", "y", "z")
SIZE = 2000
WINDOWS = ("tumbling", "hopping", "session")
TOTALS = ("running", "state", "timer")
CHAINS = ("windows of windows", "total of windows", "windows of joined windows")
JOINS = ("join", "asof", "table", "broadcast", "broadcast asof")


class Reading(TypedDict):
    id: int
    weight: int
    at: int
    key: str
    same_key: str


def keeps(reading):
    return reading["id"] % 3 > 0


def doubles(reading):
    return reading | {"weight": 2 * reading["weight"] + 1}


def copies(reading):
    return [reading, reading | {"weight": 1}]


def triples(reading):
    return reading | {"weight": 3 * reading["weight"]}


STEPS = {"filter": keeps, "map": doubles, "flat_map": copies, "process": triples}
ONE_TO_MANY = {
    "filter": lambda reading: [reading] if keeps(reading) else [],
    "map": lambda reading: [doubles(reading)],
    "flat_map": copies,
    "process": lambda reading: [triples(reading)],
}


def code(reading):
    return reading["weight"] * BASE ** reading["id"]


class Program(NamedTuple):
    """source, `front`, `.key(key)`, `behind`, `core`, `after`, output.

    Attributes:
        merge: where a stream without records is merged in.
        between, rekeys: whether a chain has steps without state, and a `.key()`, behind its first window.
        factor: a constant in the code of a function in front of `.key()`; 0 if there is no such function.
    """

    core: str
    source: str = "in"
    value_type: Any = Any
    time: str | None = None
    factor: int = 0
    front: tuple[str, ...] = ()
    key: str | None = "key"
    behind: tuple[str, ...] = ()
    merge: Literal["", "before", "after"] = ""
    between: bool = False
    rekeys: bool = False
    after: bool = False
    size: int = SIZE
    grace: int = 1000
    lateness: str = "0"
    changes: bool = False
    share: float = 0.5
    counts: bool = False
    ttl: str | None = None
    before: str | None = None
    how: str = "inner"
    state_type: type = int
    late: str | None = None
    on_error: str | None = None
    output: str = "out"
    name: str | None = "out"
    has_copy: bool = False

    def build(self):
        app = App("app", late=self.late, on_error=self.on_error, idle="2s")
        stream = app.stream(self.source, self.value_type, time=self.time)
        if self.factor:
            stream = stream.map(lambda reading: reading | {"weight": self.factor})
        for step in self.front:
            stream = getattr(stream, step)(STEPS[step])
        if self.key:
            stream = stream.key(self.key)
        for step in self.behind:
            stream = getattr(stream, step)(STEPS[step])
        if self.merge == "before":
            stream = stream.merge(app.stream("empty"))
        stream = self._core(app, stream)
        if self.merge == "after":
            stream = stream.merge(app.stream("empty"))
        if self.after:
            stream = stream.filter(lambda result: result["code"]).map(dict)
        stream.to(self.output, name=self.name)
        if self.has_copy:
            app.stream("in").to("copy")
        return app

    def _core(self, app, stream):
        if self.core in CHAINS:
            return self._chain(app, stream)
        if self.core in JOINS:
            return self._join(app, stream).map(lambda pair: {"code": code(pair.left), "right": pair.right["key"]})
        if self.core in ("state", "timer"):
            return self._process(stream)
        aggregates = {"code": total(code), "middle": quantile(self.share, "id")}
        if self.counts:
            aggregates["n"] = count()
        if self.core == "running":
            return stream.aggregate(**aggregates, ttl=self.ttl)
        size, grace = f"{self.size}ms", f"{self.grace}ms"
        windows = {
            "tumbling": tumbling(size, grace=grace),
            "hopping": hopping(size, f"{self.size // 2}ms", grace=grace),
            "session": session(size, grace=grace),
        }
        results = stream.window(windows[self.core], allowed_lateness=self.lateness).aggregate(**aggregates)
        return results.changes() if self.changes else results

    def _chain(self, app, stream):
        windows = tumbling(f"{self.size}ms", grace=f"{self.grace}ms")
        results = stream.window(windows, allowed_lateness=self.lateness).aggregate(code=total(code), key=last("key"))
        if self.between:
            results = results.filter(lambda result: result["code"]).map(dict)
        if self.rekeys:
            results = results.key("key")
        if self.core == "total of windows":
            return results.aggregate(code=total("code"), ttl=self.ttl)
        if self.core == "windows of joined windows":
            results = results.join(app.stream("right"), how="asof").map(lambda pair: pair.left)
        results = results.window(tumbling(f"{3 * self.size}ms")).aggregate(code=total("code"))
        return results.changes() if self.changes else results

    def _join(self, app, stream):
        grace = f"{self.grace}ms"
        if self.core == "join":
            return stream.join(app.stream("right"), before=f"{self.size}s", grace=grace, how=self.how)
        if self.core == "asof":
            return stream.join(app.stream("right"), how="asof", before=self.before, ttl=self.ttl, grace=grace)
        if self.core == "broadcast asof":
            return stream.join(app.table("right", broadcast=True), how="asof", grace=grace)
        return stream.join(app.table("right", broadcast=self.core == "broadcast"), how=self.how)

    def _process(self, stream):
        def add(reading, kept: State[self.state_type]):
            kept.value = (kept.value or 0) + code(reading)
            yield {"code": kept.value}

        def note(reading, kept: State[self.state_type], timer: Timer):
            kept.value = (kept.value or 0) + code(reading)
            timer.after("1s")

        def report(kept: State[self.state_type]):
            yield {"code": kept.value}

        if self.core == "state":
            return stream.process(add, ttl=self.ttl)
        return stream.process(note, on_timer=report, ttl=self.ttl)

    def weight_of(self, reading):
        """What the steps make of a record's weight."""
        readings = [reading | {"weight": self.factor or 1}]
        for step in self.front + self.behind:
            readings = [result for one in readings for result in ONE_TO_MANY[step](one)]
        return sum(one["weight"] for one in readings)

    def codes_of(self, readings):
        """The code of each key and window, given the records that reach the core, in the order of time."""
        codes = Counter()
        for key in KEYS:
            own = [reading for reading in readings if reading["key"] == key]
            for reading, starts in zip(own, self._starts([reading["at"] for reading in own]), strict=True):
                for start in starts:
                    codes[key, start] += code(reading)
        return codes

    def _starts(self, times):
        """The starts of the windows of each of a key's records."""
        if self.core == "tumbling":
            return [[time - time % self.size] for time in times]
        if self.core.startswith("windows of"):
            return [[time - time % (3 * self.size)] for time in times]
        if self.core == "hopping":
            every = self.size // 2
            return [[time - time % every, time - time % every - every] for time in times]
        if self.core == "session":
            starts = [times[:1]] if times else []
            for previous, time in pairwise(times):
                starts.append([time] if time - previous >= self.size else starts[-1])
            return starts
        return [[None] for _ in times]


def random_program(rng, cores):
    core = rng.choice(cores)

    def steps():
        return tuple(rng.sample(("filter", "map", "flat_map"), rng.choice((0, 0, 1, 2))))

    return Program(
        core,
        factor=rng.choice((0, 0, 0, 2)),
        front=steps(),
        key=rng.choice(("key", "key", "key", None)),
        behind=steps(),
        merge=rng.choice(("", "", "", "before", "after")),
        after=rng.random() < 0.3,
        between=rng.random() < 0.3,
        rekeys=rng.random() < 0.5,
        lateness=rng.choice(("0", "0", "1h")) if core != "session" else "0",
        changes=core in WINDOWS and rng.random() < 0.2,
        late=rng.choice((None, None, None, "late")),
        has_copy=rng.random() < 0.1,
    )


class Edit(NamedTuple):
    """Makes two programs of a random one with one of the `cores`. If it is `reversible`, either may come first."""

    name: str
    cores: tuple[str, ...]
    make: Callable[[Program], tuple[Program, Program]]
    reversible: bool = True


ANY = (*WINDOWS, *WINDOWS, *TOTALS, *JOINS)
NOT_BROADCAST = tuple(core for core in ANY if not core.startswith("broadcast"))
TIMED = (*WINDOWS, "join", "asof")


def setting(name, cores, *, reversible=True, given=None, **values):
    """An edit that changes each field from the first to the second of its two `values`."""

    def make(program):
        program = program._replace(**given or {})
        return tuple(program._replace(**{field: pair[side] for field, pair in values.items()}) for side in (0, 1))

    return Edit(name, cores, make, reversible)


def adding(step, place, cores):
    def make(program):
        program = program._replace(**{place: ()})
        return program, program._replace(**{place: (step,)})

    return Edit(f"{step} {place}", cores, make)


def moving(step):
    given = {"key": "key"}
    return setting(f"{step} moves", NOT_BROADCAST, given=given, front=((), (step,)), behind=((step,), ()))


class Change(NamedTuple):
    """A row of the guide's table, and the edits that show it."""

    change: str
    effect: str
    outcome: Literal["goes on", "begins again", "refused", "refused while records are between stages"]
    edits: list[Edit]


PLAIN = {"key": "key", "behind": (), "merge": "", "late": None}
"""The settings with which tumbling and hopping windows get partial aggregates."""

CHANGES = [
    Change(
        "changing a function's code or the type in `app.stream`; adding or removing `filter`, `map` or `flat_map`",
        "The state is kept. Each record is processed either by the old steps or by the new steps. Running totals "
        "pass the new steps again, on their way to a table or to a later aggregate. If an aggregate or a table keeps "
        "results of the old functions, the app warns once",
        "goes on",
        [
            setting("code", ANY, factor=(2, 5)),
            setting("type", ANY, value_type=(Any, Reading)),
            setting("between windows", CHAINS, given={"lateness": "1h"}, between=(False, True)),
            setting("after", ANY, after=(False, True)),
            *(adding(step, "front", ANY) for step in ("filter", "map", "flat_map")),
            *(adding(step, "behind", NOT_BROADCAST) for step in ("filter", "map", "flat_map")),
            *(
                setting(f"{step} ends partial aggregates", WINDOWS[:2], given=PLAIN, behind=((), (step,)))
                for step in ("filter", "map", "flat_map")
            ),
        ],
    ),
    Change(
        "changing steps both before and after a `.key()`, for example by moving a step across it. The type in "
        "`app.stream` counts as a step after `.key()`",
        "The state is kept, but the app refuses to start while records are in transit between the two stages. Change "
        "one side at a time, or pause the input until the old program has caught up",
        "refused while records are between stages",
        [
            *map(moving, ("filter", "map", "flat_map")),
            setting("type and map", NOT_BROADCAST, given={"key": "key"}, value_type=(Any, dict), front=((), ("map",))),
        ],
    ),
    Change(
        "adding or removing `.changes()`",
        "The state is kept. If you add `.changes()`, each open window immediately emits its current result",
        "goes on",
        [setting(f"changes of {core}", (core,), changes=(False, True)) for core in (*WINDOWS, CHAINS[0])],
    ),
    Change(
        "changing `late=`, `on_error=`, the fraction in `quantile`, an as-of join's `before`, or a table join's `how`",
        "The state is kept. A longer `before` does not bring back records that `ttl` has dropped",
        "goes on",
        [
            setting("late", ANY, late=(None, "late")),
            setting("on_error", ANY, on_error=(None, "failed")),
            setting("share", (*WINDOWS, "running"), share=(0.5, 0.9)),
            setting("before", ("asof",), before=(None, "1h")),
            setting("how of a table", ("table", "broadcast"), how=("inner", "left")),
        ],
    ),
    Change(
        "changing `allowed_lateness`, or the `ttl` of state",
        "The state is kept. Deleted windows are not restored. If you add `ttl`, it is measured from the next record",
        "goes on",
        [
            setting("lateness", WINDOWS[:2], lateness=("0", "1h")),
            *(setting(f"lateness in {core}", (core,), reversible=False, lateness=("0", "1h")) for core in CHAINS),
            setting("more lateness in a chain", CHAINS, reversible=False, lateness=("30m", "1h")),
            setting("ttl", TOTALS, ttl=(None, "1d")),
        ],
    ),
    Change(
        "increasing `grace`",
        "The state is kept, and closed windows stay closed",
        "goes on",
        [setting("longer grace", (*TIMED, *CHAINS), reversible=False, grace=(1000, 4000))],
    ),
    Change(
        "adding or removing a pipeline",
        "The other pipelines continue. A new pipeline begins at the app's `start`. "
        "The app keeps the state of a removed pipeline, and reports this",
        "goes on",
        [setting("other pipeline", ANY, has_copy=(False, True))],
    ),
    Change(
        "renaming a pipeline's function or topic, with the old name in `name=`",
        "The state is kept",
        "goes on",
        [setting("topic", ANY, output=("out", "renamed"))],
    ),
    Change(
        "renaming a pipeline's function or topic, without `name=`",
        "The pipeline counts as a new pipeline",
        "begins again",
        [setting("name", ANY, given={"name": None}, output=("out", "renamed"))],
    ),
    Change(
        "lowering `grace` below its original value, or changing any of these:<br>• the inputs, where they are merged, "
        "the field of `time=`, or `broadcast`<br>• the field or position of `.key()`<br>• the type in `State[…]`"
        "<br>• anything else about windows, aggregates or joins",
        "The app refuses to start. [Compute afresh](#computing-afresh)",
        "refused",
        [
            setting("input", ANY, reversible=False, source=("in", "other")),
            setting("further input", ANY, merge=("", "before")),
            setting("place of merge", (*WINDOWS, *TOTALS), merge=("before", "after")),
            setting("time", ANY, time=(None, "at")),
            setting("size", (*WINDOWS, "join"), size=(SIZE, 2 * SIZE)),
            setting("kind of window", WINDOWS[:1], core=("tumbling", "hopping")),
            setting("shorter grace", TIMED, reversible=False, grace=(1000, 500)),
            setting("aggregates", (*WINDOWS, "running"), counts=(False, True)),
            setting("how of a join", ("join",), how=("inner", "left")),
            setting("ttl of a join", ("asof",), ttl=(None, "1d")),
            setting("broadcast", ("table",), core=("table", "broadcast")),
            setting("field of key", NOT_BROADCAST, key=("key", "same_key")),
            setting("key", NOT_BROADCAST, key=("key", None)),
            setting("type of state", TOTALS[1:], state_type=(int, object)),
        ],
    ),
    Change(
        "any of these, if a window sends [corrections](windows.md#corrections-in-later-steps) or updates to a later "
        "aggregate or join:<br>• shortening the window's `allowed_lateness`"
        "<br>• removing the window's `.changes()`, or adding it before a join"
        "<br>• adding `ttl` to the later aggregate",
        "The app refuses to start, because a correction could be counted twice. [Compute afresh](#computing-afresh)",
        "refused",
        [
            setting("less lateness in a chain", CHAINS, reversible=False, lateness=("1h", "30m")),
            setting("no lateness in a chain", CHAINS, reversible=False, lateness=("1h", "0")),
            setting("ttl in a chain", CHAINS[1:2], reversible=False, given={"lateness": "1h"}, ttl=(None, "1d")),
        ],
    ),
    Change(
        "adding or removing either of these:<br>• a `.process` before a stateful step, with no `.key()` in between"
        "<br>• the only step between `.key()` and a join with a `broadcast` table",
        "The app refuses to start, because its stages would change. [Compute afresh](#computing-afresh)",
        "refused",
        [
            adding("process", "behind", NOT_BROADCAST),
            setting("step before broadcast", ("broadcast", "broadcast asof"), given=PLAIN, behind=((), ("filter",))),
        ],
    ),
]

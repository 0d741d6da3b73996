"""The plan of each program. Stored state depends on these decisions, so a row's plan must not change."""

import msgspec
import pytest

from zbroker.streams import App, State, Timer, count, greatest, session, total, tumbling
from zbroker.streams.operators.base import StepPlan
from zbroker.streams.task.planner import plan_stage
from zbroker.streams.task.progress import FORMAT, Progress


def with_state(value, _state: State[int]):
    yield value


def with_timer(value, _timer: Timer):
    yield value


def hours(stream, grace="0", **options):
    return stream.window(tumbling("1h", grace=grace), **options).aggregate(n=count())


STEPS = {
    "window": lambda stream, _: hours(stream),
    "lateness": lambda stream, _: hours(stream, allowed_lateness="7ms"),
    "grace": lambda stream, _: hours(stream, "5ms"),
    "session": lambda stream, _: stream.window(session("1h", grace="0")).aggregate(n=count()),
    "changes": lambda stream, _: stream.changes(),
    "total": lambda stream, _: stream.aggregate(n=total("n")),
    "greatest": lambda stream, _: stream.aggregate(n=greatest("n")),
    "ttl": lambda stream, _: stream.aggregate(n=greatest("n"), ttl="1d"),
    "map": lambda stream, _: stream.map(dict).filter(bool).print(),
    "flat_map": lambda stream, _: stream.flat_map(list),
    "each": lambda stream, _: stream.process(lambda value: value),
    "key": lambda stream, _: stream.key("n"),
    "merge": lambda stream, app: stream.merge(app.stream("more")),
    "state": lambda stream, _: stream.process(with_state),
    "timer": lambda stream, _: stream.process(with_timer, on_timer=lambda: None),
    "alarm": lambda stream, _: stream.alarm("n", above=1),
    "held": lambda stream, _: stream.alarm("n", above=1, hold=True),
    "join": lambda stream, app: stream.join(app.stream("more"), within="20ms", grace="0"),
    "left": lambda stream, app: stream.join(app.stream("more"), within="20ms", grace="0", how="left"),
    "asof": lambda stream, app: stream.join(app.stream("more"), grace="0", how="asof"),
    "lookup": lambda stream, app: stream.join(app.table("more")),
    "to": lambda stream, app: stream.to("out") or app.stream("out"),
    "table": lambda stream, app: stream.to_table("out") or app.stream("out"),
}
LATE = {"late": "late"}
WARNINGS = {"late added": "had late=", "history ended": "no longer take", "reset": "app reset"}
SHOWN = [
    "rule", "timer_clock", "held_back", "delay", "lag", "lateness", "table", "replaces_updates",
    "refuses_repeats", "keeps_float_keys", "has_early_results", "lacks_expiry_index",
]  # fmt: skip

# A row has the `STEPS`, the arguments of `describe`, and its result.
PLANS = [
    # Windows without a limit
    ("window", {}, "history"),
    ("window map lookup merge", {}, "history | -"),
    ("key window", {}, "history"),
    ("window key window", {}, "history | history"),
    ("window flat_map total", {}, "history | -"),
    ("window key table", {}, "history table=v"),
    ("window table total", {}, "history table=v"),
    ("window", LATE | {"history": "1MiB"}, "history"),
    # Each row of "Windows with a limit" in the reference
    ("lateness", {}, "key lateness=7"),
    ("window lateness", {}, "key | key lateness=7"),
    ("lateness window total", {}, "key lateness=7 | key lateness=7 | lateness=7"),
    ("key lateness", {}, "shared lateness=7"),
    ("each lateness", {}, "shared lateness=7"),
    ("window", LATE | {"clock": "key"}, "key"),
    ("key window", LATE | {"clock": "key"}, "history"),
    ("window flat_map", {}, "key"),
    ("window each", {}, "key"),
    ("key window flat_map", {}, "shared"),
    ("window to total", {}, "key"),
    ("window table map", {}, "key table=v"),
    ("window", LATE, "shared"),
    ("window join", {}, "shared | history delay=21"),
    ("window session", {}, "shared | history"),
    ("window ttl", {}, "shared | -"),
    ("window alarm", {}, "history | timer_clock=key"),
    ("window state", {}, "shared | -"),
    ("window timer", {}, "shared | -"),
    ("window key", {}, "shared"),
    ("window", {"clock": "shared"}, "shared"),
    # Edits
    ("window", LATE | {"former": "history"}, "history | late added"),
    ("window flat_map", LATE | {"former": "history"}, "key | late added | history ended"),
    ("session", LATE | {"former": "history"}, "history | late added"),
    ("join", LATE | {"former": "history"}, "history delay=20 | late added"),
    ("left", LATE | {"former": "history"}, "shared delay=20"),
    ("window", LATE | {"former": "key"}, "key | late added"),
    ("key window", LATE | {"former": "key"}, "history | late added"),
    ("window flat_map", {"former": "history"}, "key | history ended"),
    ("grace window", {}, "history delay=5 | history lag=5"),
    ("grace window", {"first_grace": "2ms"}, "history held_back=3 delay=2 lag=3 | history lag=5"),
    # Sessions and joins
    ("session", {}, "history"),
    ("session total", {}, "history | -"),
    ("session flat_map", {}, "shared"),
    ("session lateness", {}, "shared | shared lateness=7"),
    ("lateness session", {}, "shared lateness=7 | shared"),
    ("join", {}, "history delay=20"),
    ("join join window", {}, "history delay=20 | history delay=20 lag=20 | history lag=40"),
    ("window join window", {}, "shared | history delay=21 | history lag=20"),
    ("join left", {}, "shared delay=20 | shared delay=20 lag=20"),
    ("join state", {}, "shared delay=20 | lag=20"),
    ("join asof", {}, "shared delay=20 | shared lag=20"),
    ("lateness join", {}, "shared lateness=7 | shared delay=21 lateness=7"),
    ("lateness asof", {}, "shared lateness=7 | shared delay=1 lateness=7"),
    ("session", LATE, "shared"),
    ("join", LATE, "shared delay=20"),
    ("session", LATE | {"clock": "key"}, "shared"),
    ("join", LATE | {"history": "1MiB"}, "history delay=20"),
    ("join", {"clock": "shared"}, "shared delay=20"),
    # Timers
    ("timer", {}, "timer_clock=None"),
    ("held", {}, "timer_clock=key"),
    ("timer window", {}, "- | history"),
    ("window held", {}, "history | timer_clock=key"),
    ("timer", {"clock": "key"}, "timer_clock=key"),
    ("alarm", {}, "timer_clock=key"),
    ("held", {"clock": "shared"}, "timer_clock=key"),
    # Updates
    ("total", {}, "-"),
    ("total table", {}, "table=v replaces_updates"),
    ("total key greatest", {}, "table=v replaces_updates | -"),
    ("total ttl", {}, "- | -"),
    ("total state", {}, "- | refuses_repeats"),
    ("total lookup", {}, "- | -"),
    ("total lookup table", {}, "table=v replaces_updates | -"),
    ("window changes window", {}, "history replaces_updates | history"),
    # Earlier formats
    ("total greatest", {"first_format": 5}, "- | - | reset"),
    ("total total", {"first_format": 5}, "table=v replaces_updates | -"),
    ("window window", {"first_format": 3}, "history | history"),
    ("window window", {"first_format": 2}, "history has_early_results lacks_expiry_index | history lacks_expiry_index"),
    ("state", {"first_format": 1}, "keeps_float_keys lacks_expiry_index"),
]


def build(program, **options):
    """Returns the settings and the first pipeline of an app. Steps after `to` or `table` read that topic."""
    app = App("app", **options)
    stream = app.stream("in")
    for name in program.split():
        stream = STEPS[name](stream, app)
    if name in ("to", "table"):
        app._builder.use(stream)
    else:
        stream.to("end")
    return app.task_settings, app.pipelines()[0]


def plan(stage, settings, progress, former):
    """Returns the fields of each step's plan, and the warnings."""
    rules = {planned.prefix: former for planned in stage.steps if former}
    made = plan_stage(stage, 0, settings, progress, rules, keys_kept=100_000, table_version="v")
    return list(map(msgspec.structs.asdict, made.steps)), made.warnings + made.flaws


def describe(program, former=None, first_format=FORMAT, first_grace="5ms", **options):
    """Returns the `SHOWN` fields that are set for each step with state, in the program's order, and the warnings."""
    settings, pipeline = build(program, **options)
    parts = []
    for stage in pipeline.stages:
        progress = Progress(stage.fingerprint.replace("grace=5ms", f"grace={first_grace}"), first_format=first_format)
        steps, warnings = plan(stage, settings, progress, former)
        for planned, fields in reversed(list(zip(stage.steps, steps, strict=True))):
            words = [f"{name}={fields[name]}" for name in SHOWN if fields[name] != getattr(StepPlan(), name)]
            if planned.step.state:
                parts.append(" ".join(words).replace("=True", "").removeprefix("rule=") or "-")
        parts += [name for name, words in WARNINGS.items() if words in str(warnings)]
    return " | ".join(parts)


@pytest.mark.parametrize(("program", "options", "expected"), PLANS, ids=[f"{row[0]} {row[1]}" for row in PLANS])
def test_a_program_keeps_its_plan(program, options, expected):
    assert describe(program, **options) == expected

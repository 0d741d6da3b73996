"""A program that cannot correct its results is refused, unless its pipeline has run before, or is about events."""

import pytest

from zbroker.errors import AppFailed, InvalidApp
from zbroker.streams import App, State, Timer, count, greatest, mean, session, total, tumbling
from zbroker.streams.simulation import START
from zbroker.streams.task import flaws
from zbroker.streams.worker.worker import totals

HOUR = 3_600_000
OF_A_TABLE = {"zbroker.table": b"keys", "zbroker.row": b"1"}


def hours(app, **limit):
    return app.stream("in").window(tumbling("1h"), **limit).aggregate(n=count())


def corrected(app):
    return hours(app, allowed_lateness="3h")


def running(app):
    return app.stream("in").aggregate(n=count())


def visits(app):
    return app.stream("in").window(session("1m")).aggregate(n=count())


def days(stream):
    return stream.window(tumbling("1d")).aggregate(n=total("n"))


def through(app, stream, *, is_table=False):
    (stream.to_table if is_table else stream.to)("between")
    return app.stream("between")


def is_small(row):
    return row["n"] < 2


def with_state(value, _state: State[int]):
    yield value


def with_timer(value, _timer: Timer):
    yield value


def nested(earlier, later):
    return lambda app: app.stream("in").window(earlier).aggregate(n=count()).key("n").window(later).aggregate(n=count())


TO_TABLE = 'write .to_table("out") in place of .to("out")'
WAIT = "with grace= in place of allowed_lateness="
VIEW = "`zbroker view run`"
NEST = "a size that divides the later window"
FLAWED = {
    "window, filter": (lambda app: hours(app).filter(is_small), TO_TABLE),
    "key, window, filter": (
        lambda app: app.stream("in").key().window(tumbling("1h")).aggregate(n=count()).filter(is_small),
        TO_TABLE,
    ),
    "chain, filter": (lambda app: days(hours(app)).map(dict).filter(is_small), TO_TABLE),
    "key's clock, filter": (lambda app: hours(app, allowed_lateness="0").filter(is_small), TO_TABLE),
    "merged, filter": (lambda app: hours(app).merge(visits(app)).filter(is_small), TO_TABLE),
    "window, lookup, filter": (lambda app: hours(app).join(app.table("names")).filter(bool), TO_TABLE),
    "session, filter": (lambda app: visits(app).filter(is_small), TO_TABLE),
    "lateness, filter": (lambda app: corrected(app).filter(is_small), TO_TABLE),
    "lateness, flat_map": (lambda app: corrected(app).flat_map(list), WAIT),
    "lateness, session": (lambda app: corrected(app).window(session("5m")).aggregate(n=total("n")), WAIT),
    "lateness, ttl": (lambda app: corrected(app).aggregate(n=total("n"), ttl="1d"), WAIT),
    "lateness, state": (lambda app: corrected(app).process(with_state), WAIT),
    "lateness, join, timer": (
        lambda app: corrected(app).join(app.stream("other"), how="asof").process(with_timer, on_timer=lambda: None),
        WAIT,
    ),
    "lateness, topic, window": (lambda app: days(through(app, corrected(app))), "without a topic in between"),
    "window, topic, window": (lambda app: days(through(app, hours(app))), "without a topic in between"),
    "window, topic, total": (lambda app: through(app, hours(app)).aggregate(n=total("n")), "with .to_table()"),
    "table of windows, window": (lambda app: days(through(app, hours(app), is_table=True)), "without a topic in"),
    "totals, topic, total": (lambda app: through(app, running(app)).aggregate(n=total("n")), "with .to_table()"),
    "totals, window": (
        lambda app: running(app).window(tumbling("1h")).aggregate(n=greatest("n")),
        "give the first aggregate a window too",
    ),
    "totals, ttl": (lambda app: running(app).aggregate(n=greatest("n"), ttl="1d"), "leave ttl= out"),
    "totals, join": (lambda app: running(app).join(app.stream("other"), within="1m"), VIEW),
    "totals, state, total": (lambda app: running(app).process(with_state).aggregate(n=total("n")), "use map"),
    "rows, state twice, count": (
        lambda app: app.table("in").rows().process(with_state).process(with_state).aggregate(n=count()),
        "use map",
    ),
    "rows, lookup, count": (lambda app: app.table("in").rows().join(app.table("names")).aggregate(n=count()), VIEW),
    "changes, lookup, count": (lambda app: hours(app).changes().join(app.table("names")).aggregate(n=count()), VIEW),
    "hours in Indian days": (nested(tumbling("1h"), tumbling("1d", tz="Asia/Kolkata")), NEST),
    "days in London's months": (nested(tumbling("1d"), tumbling("1mo", tz="Europe/London")), NEST),
    "weeks in months": (nested(tumbling("7d"), tumbling("1mo")), NEST),
}
SOUND = {
    "filter, window": lambda app: app.stream("in").filter(bool).window(tumbling("1h")).aggregate(n=count()),
    "window, filter, window": lambda app: days(hours(app).filter(is_small)),
    "shared clock, filter": lambda app: hours(app, late="late").filter(is_small),
    "window, flat_map": lambda app: hours(app).flat_map(list),
    "window, session": lambda app: hours(app).window(session("5m")).aggregate(n=total("n")),
    "window, ttl": lambda app: hours(app).aggregate(n=total("n"), ttl="1d"),
    "window, state": lambda app: hours(app, allowed_lateness="0").process(with_state),
    "window, lookup, count": lambda app: hours(app).join(app.table("names")).aggregate(n=count()),
    "lookup, count": lambda app: app.stream("in").join(app.table("names")).aggregate(n=count()),
    "totals, table, total": lambda app: through(app, running(app), is_table=True).aggregate(n=total("n")),
    "window, table, total": lambda app: through(app, hours(app), is_table=True).aggregate(n=total("n")),
    "shared clock, topic, window": lambda app: days(through(app, hours(app, late="late"))),
    "totals, function, total": lambda app: running(app).process(lambda row: row).aggregate(n=total("n")),
    "totals, state": lambda app: running(app).process(with_state),
    "hours in Berlin's days": nested(tumbling("1h"), tumbling("1d", tz="Europe/Berlin")),
    "Indian hours in months": nested(tumbling("1h", tz="Asia/Kolkata"), tumbling("1mo", tz="Asia/Kolkata")),
    "sessions in days": nested(session("1m"), tumbling("1d")),
}


def program(build, end="to"):
    app = App("app")
    getattr(build(app), end)("out")
    return app


def findings(test):
    return [part.error for part in totals(test.pipelines, test.manager).values()]


def with_state_of_an_earlier_version(app, monkeypatch, *, has_records=True):
    with monkeypatch.context() as patch:
        patch.setattr(flaws, "refuse", lambda *_, **__: None)
        test = app.simulate()
        if has_records:
            test.send("in", {"n": 1}, "a")
        for topic in {"names", "other"} & test.broker.logs.keys():
            test.send(topic, 1, "a")
        test.finish()
        test.run()
    for entry in test._registry.values():
        entry.has_flaw = None
    return test


def start(test, app):
    test.pipelines = app.pipelines()
    test.crash()
    test.run()


@pytest.mark.parametrize("name", FLAWED)
def test_a_new_pipeline_is_refused_with_a_way_out_and_one_with_state_goes_on_with_a_finding(name, monkeypatch):
    build, way_out = FLAWED[name]
    with pytest.raises(InvalidApp, match=r"^pipeline out would give wrong results: ") as refusal:
        program(build).simulate()
    assert way_out in str(refusal.value)
    with with_state_of_an_earlier_version(program(build), monkeypatch) as test:
        start(test, program(build))
        (finding,) = findings(test)
        assert finding in str(refusal.value)
        assert len(finding) <= 400
        assert f"pipeline out: {finding}" in test.warnings


def test_an_upgrade_does_not_stop_a_pipeline_that_still_waits_for_its_first_record(monkeypatch):
    build, _ = FLAWED["window, filter"]
    with with_state_of_an_earlier_version(program(build), monkeypatch, has_records=False) as test:
        start(test, program(build))
        assert len(findings(test)) == 1


@pytest.mark.parametrize("name", [name for name, (_, way_out) in FLAWED.items() if way_out == TO_TABLE])
def test_the_line_to_write_instead_is_accepted_and_keeps_the_state(name, monkeypatch):
    build, _ = FLAWED[name]
    with with_state_of_an_earlier_version(program(build), monkeypatch) as test:
        start(test, program(build, "to_table"))
        assert findings(test) == []
        assert sum(task.progress.counts.processed for task in test.manager.tasks.values()) > 0


def test_a_table_behind_a_filter_loses_the_row_that_an_upload_outdates():
    app = App("app")
    means = app.stream("in").window(tumbling("1h")).aggregate(mean=mean())
    means.filter(lambda hour: hour["mean"] > -18).to_table("out")
    with app.simulate() as test:
        for key, celsius in ("six", -10), ("seven", -1), ("six", -25), ("six", -25):
            test.send("in", celsius, key, timestamp=START - 5 * HOUR)
            test.finish()
        assert [(row.key, row.value["mean"]) for row in test.rows("out")] == [("seven", -1)]


@pytest.mark.parametrize("updates", [running, lambda app: app.table("in").rows()], ids=["totals", "rows"])
def test_a_filter_between_updates_and_a_topic_is_a_flaw_if_the_topic_is_compacted(updates):
    def build(app):
        return updates(app).filter(is_small).map(dict)

    with program(build).simulate() as test:
        test.send("in", {"n": 1}, "a")
        assert findings(test) == []
        test.broker.alter_topic("out", cleanup="compact")
        start(test, program(build))
        assert TO_TABLE in findings(test)[0]
        with pytest.raises(AppFailed, match=r"topic out is compacted.* from before the edit can go on"):
            start(test, program(lambda app: updates(app).filter(lambda row: row["n"] < 3)))
        start(test, program(build, "to_table"))
        test.send("in", {"n": 2}, "a")
        assert (test.rows("out"), findings(test)) == ([], [])


@pytest.mark.parametrize("name", SOUND)
def test_a_sound_program_starts(name):
    with program(SOUND[name]).simulate() as test:
        test.send("in", {"n": 1}, "a")
        for topic in {"names"} & test.broker.logs.keys():
            test.send(topic, 1, "a")
        test.finish()
        test.run()
        assert [line for line in test.warnings if "uses event time" not in line] == findings(test) == []


@pytest.mark.parametrize(
    ("former", "edited"),
    [
        (hours, lambda app: hours(app).filter(is_small)),
        (lambda app: hours(app).filter(is_small), lambda app: hours(app).filter(lambda row: row["n"] < 3)),
        (lambda app: hours(app).process(with_state), lambda app: corrected(app).process(with_state)),
    ],
    ids=["new filter", "other filter", "new option"],
)
def test_an_edit_is_refused_and_the_former_program_can_go_on(former, edited, monkeypatch):
    with with_state_of_an_earlier_version(program(former), monkeypatch) as test:
        start(test, program(former))
        with pytest.raises(AppFailed, match=r"would give wrong results: .* from before the edit can go on"):
            start(test, program(edited))
        start(test, program(former))


@pytest.mark.parametrize("end", ["alarm", "each", "print"])
def test_alarms_functions_and_printed_chains_only_warn(end):
    app = App("app")
    stream = corrected(app).aggregate(n=total("n"), ttl="1d")
    if end == "alarm":
        stream.alarm("n", above=1).to("out")
    elif end == "each":
        app.each(stream, to="out")(with_state)
    else:
        stream.print()
    with app.simulate() as test:
        test.run()
        assert "an aggregate with ttl= gets the corrections" in test.warnings[0]
        assert findings(test) == []


@pytest.mark.parametrize("is_table", [False, True])
def test_alarms_that_updates_have_raised_may_be_counted(is_table):
    app = App("app")
    through(app, running(app), is_table=is_table).alarm("n", above=1).to("alarms")
    app.stream("alarms").aggregate(n=count()).to_table("out")
    with app.simulate() as test:
        for _ in range(3):
            test.send("in", 1, "a")
        assert ([row.value for row in test.rows("out")], findings(test)) == ([{"n": 1}], [])


def test_rows_that_were_set_aside_may_be_counted():
    with program(hours).simulate() as test:
        test.send("in", 1, "a", headers=OF_A_TABLE | {"zbroker.error": b"no"})
        test.finish()
        assert ([row.value["n"] for row in test.rows("out")], test.warnings) == ([1], [])


OF_ANOTHER_APP = {
    "window": (lambda app: hours(app), OF_A_TABLE, "treats each as a separate record"),
    "versions": (hours, {"zbroker.row": b"1"}, "treats each as a separate record"),
    "updates": (running, {"zbroker.update": b""}, "counts the updates in topic in"),
    "state": (lambda app: app.stream("in").process(with_state).aggregate(n=count()), OF_A_TABLE, "use map"),
    "lookup": (
        lambda app: app.stream("in").join(app.table("names"), how="left").aggregate(n=count()),
        OF_A_TABLE,
        "joined with the table names",
    ),
}


@pytest.mark.parametrize("name", OF_ANOTHER_APP)
def test_another_apps_updates_stop_a_new_pipeline_at_its_first_record_and_no_other(name):
    build, headers, flaw = OF_ANOTHER_APP[name]
    with program(build).simulate() as test:
        with pytest.raises(AppFailed, match=f"pipeline out would give wrong results: .*{flaw}"):
            test.send("in", 1, "a", headers=headers)
        assert test.read("out") == []
    with program(build).simulate() as test:
        test.send("in", 1, "a")
        test.send("in", 1, "a", headers=headers)
        assert any(flaw in line for line in test.warnings)
        assert len(findings(test)) == 1

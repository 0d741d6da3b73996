"""Which windows take records in any order, and what settings and edits do to a total over devices."""

import pytest
from streams.apps import send_at

from zbroker.streams import App, count, distinct, session, total, tumbling
from zbroker.streams.simulation import START

HOUR = 3_600_000
HOURS = tumbling("1h")
both_forms = pytest.mark.parametrize("chained", [False, True], ids=["direct", "chained"])


def fleet(chained, lateness=None, **options):
    app = App("app", **options)
    rows = app.stream("in", str).map(lambda _: {"n": 1})
    if chained:
        rows = rows.window(HOURS, allowed_lateness=lateness).aggregate(n=count())
    rows.key(lambda _: "all").window(HOURS, allowed_lateness=lateness).aggregate(n=total("n")).to("out")
    return app


def change_to(test, app):
    test.pipelines = app.pipelines()
    test._settings = app.task_settings
    test.crash()


def newest(test):
    test.advance("10s")
    return {(one.value["start"] - START) // HOUR: one.value["n"] for one in test.read("out")}


def counted(test, name):
    return sum(getattr(task.progress.counts, name) for task in test.manager.tasks.values())


def after_first_hour(app):
    test = app.simulate()
    send_at(test, 0, 1, key="van")
    send_at(test, 3 * HOUR, key="live")
    assert newest(test) == {0: 2}
    return test


@both_forms
@pytest.mark.parametrize(
    "options", [{}, {"late": "late", "clock": "key"}, {"late": "late", "history": "1MiB"}], ids=str
)
def test_a_total_counts_each_reading_of_an_upload_once(chained, options):
    test = after_first_hour(fleet(chained, **options))
    test.finish()
    send_at(test, 2, HOUR, 3 * HOUR, key="van")
    test.finish()
    assert (newest(test), test.warnings) == ({0: 3, 1: 1, 3: 2}, [])


@pytest.mark.parametrize("options", [{"lateness": "0"}, {"late": "late"}, {"clock": "shared"}], ids=str)
def test_a_setting_keeps_its_rule(options):
    test = after_first_hour(fleet(True, **options))
    send_at(test, 2, key="van")
    assert (newest(test), counted(test, "late")) == ({}, 1)


@both_forms
def test_a_window_that_has_gone_before_the_default_gets_no_partial_result(chained):
    test = after_first_hour(fleet(chained, "0"))
    change_to(test, fleet(chained))
    send_at(test, 5 * HOUR, key="live")
    send_at(test, 2, 3 * HOUR, key="van")
    assert (newest(test), counted(test, "late")) == ({3: 2}, 1)


@pytest.mark.parametrize(
    ("options", "expected"),
    [({"late": "late"}, {0: 3}), ({"lateness": "1d"}, {0: 3}), ({"clock": "shared"}, {})],
    ids=["late", "lateness", "shared"],
)
def test_an_edit_counts_no_result_twice(options, expected):
    test = after_first_hour(fleet(True, on_error="late"))
    change_to(test, fleet(True, **options))
    send_at(test, 2, key="van")
    assert newest(test) == expected


def test_a_total_over_many_devices_takes_a_reading_after_a_month():
    test = fleet(True).simulate()
    for number in range(1000):
        send_at(test, 0, key=str(number), run=False)
    test.advance("30d")
    assert newest(test) == {0: 1000}
    send_at(test, 1, key="7")
    assert (newest(test), test.warnings) == ({0: 1001}, [])


def test_the_default_history_keeps_a_number_of_large_results_around_key(monkeypatch):
    for module in "planner", "progress":
        monkeypatch.setattr(f"zbroker.streams.task.{module}.HISTORY", 1)
    monkeypatch.setattr("zbroker.streams.task.planner.RESULTS_KEPT", 10)
    test = fleet(False).simulate()
    send_at(test, *range(0, 20 * HOUR, HOUR))
    newest(test)
    send_at(test, 2 * HOUR, 9 * HOUR)
    assert (newest(test), counted(test, "late")) == ({9: 2}, 1)


def rule_of(app):
    with app.simulate() as test:
        test.run()
        return next(rule for task in test.manager.tasks.values() for rule in task.progress.window_rules.values())


@pytest.mark.parametrize(
    ("build", "own_keys", "behind_key"),
    [
        (lambda rows: rows.map(dict), "history", "history"),
        (lambda rows: rows.window(tumbling("1d", tz="Europe/Berlin")).aggregate(n=count()), "history", "history"),
        (lambda rows: rows.window(HOURS).aggregate(n=distinct("n")), "history", "history"),
        (lambda rows: rows.flat_map(list).key("n").aggregate(n=count()), "history", "history"),
        (lambda rows: rows.flat_map(list), "key", "shared"),
        (lambda rows: rows.window(HOURS, allowed_lateness="1h").aggregate(n=count()), "key", "shared"),
        (lambda rows: rows.key("n"), "shared", "shared"),
        (lambda rows: rows.window(session("1h")).aggregate(n=count()), "shared", "shared"),
    ],
)
@pytest.mark.parametrize("rekey", [False, True])
def test_a_clock_decides_only_if_a_result_cannot_be_taken_back(build, own_keys, behind_key, rekey):
    app = App("app")
    stream = app.stream("in").key("depot") if rekey else app.stream("in")
    build(stream.window(HOURS).aggregate(n=count())).to("out")
    assert rule_of(app) == (behind_key if rekey else own_keys)
    app.stream("out").to("copy")
    assert rule_of(app) != "history"


@pytest.mark.parametrize(("options", "rule"), [({}, "history"), ({"late": "late"}, "key")])
def test_no_other_keys_clock_decides_what_an_alarm_gets(options, rule):
    app = App("app", **options)
    app.stream("in").window(HOURS).aggregate(n=count()).alarm("n", above=1).to("out")
    app.stream("out").to("copy")
    assert rule_of(app) == rule

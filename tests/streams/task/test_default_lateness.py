"""Totals over devices that upload late: the default `allowed_lateness` around `.key()`, its bounds, and edits."""

import random
from collections import Counter

import pytest
from streams.apps import send_at
from zbroker.streams.task.default_lateness import default_lateness

from zbroker.streams import App, count, distinct, hopping, session, total, tumbling
from zbroker.streams.simulation import START

HOUR, DAY = 3_600_000, 86_400_000
HOURS = tumbling("1h")
both_forms = pytest.mark.parametrize("chained", [False, True], ids=["direct", "chained"])


def fleet(chained, lateness=None, windows=HOURS, **options):
    app = App("app", **options)
    rows = app.stream("in", str).map(lambda _: {"n": 1})
    if chained:
        rows = rows.window(HOURS, allowed_lateness=lateness).aggregate(n=count())
    rows.key(lambda _: "all").window(windows, allowed_lateness=lateness).aggregate(n=total("n")).to("out")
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
@pytest.mark.parametrize("options", [{}, {"late": "late", "clock": "key"}], ids=["default", "late"])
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


def test_closed_windows_go_after_a_week():
    test = after_first_hour(fleet(True))
    test.advance("8d")
    assert newest(test) == {3: 1}
    send_at(test, 2, key="van")
    assert (newest(test), counted(test, "state_keys")) == ({}, 4)  # two notes of each window
    assert "windows take uploads for 7d, if they have at most 591 keys" in test.warnings[0]


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("keys", [3, 100])
def test_each_reading_counts_once_or_is_late_when_windows_get_too_many_keys(keys, seed, monkeypatch):
    monkeypatch.setattr("zbroker.streams.task.default_lateness.RESULTS_MAX", 170 * keys)
    rng = random.Random(seed)
    test = fleet(True, windows=hopping("2h", "1h")).simulate()
    own = Counter()
    for _ in range(60):
        key = rng.choice("abcde")
        own[key] += rng.randrange(HOUR)
        send_at(test, own[key], key=key, run=rng.random() < 0.4)
        if rng.random() < 0.05:
            rng.choice([test.crash, test.finish])()
    test.finish()
    assert sum(newest(test).values()) == 2 * (60 - counted(test, "late"))
    assert keys == 3 or not counted(test, "late")


def test_a_window_with_many_keys_leaves_no_state(monkeypatch):
    monkeypatch.setattr("zbroker.streams.task.default_lateness.RESULTS_MAX", 1000)
    test = fleet(True).simulate()
    for number in range(50):
        send_at(test, 0, key=str(number), run=False)
    test.advance("2h")
    assert (newest(test), counted(test, "state_keys")) == ({0: 50}, 6)  # the notes, the total, and its count of keys


@pytest.mark.parametrize(
    ("build", "expected"),
    [
        (lambda rows: rows.map(dict), 7 * DAY),
        (lambda rows: rows.window(tumbling("1d", tz="Europe/Berlin")).aggregate(n=count()), 7 * DAY),
        (lambda rows: rows.flat_map(list), 0),
        (lambda rows: rows.key("n"), 0),
        (lambda rows: rows.aggregate(n=count()), 0),
        (lambda rows: rows.alarm("n", above=1), 0),
        (lambda rows: rows.window(session("1h")).aggregate(n=count()), 0),
        (lambda rows: rows.window(HOURS).aggregate(n=distinct("n")), 0),
    ],
)
def test_there_is_no_default_if_a_later_step_could_count_twice_or_grow(build, expected):
    app = App("app")
    build(app.stream("in").key("depot").window(HOURS).aggregate(n=count())).to("out")
    assert default_lateness(app.pipelines()[0]) == expected
    app.stream("out").to("copy")
    assert default_lateness(app.pipelines()[0]) == 0

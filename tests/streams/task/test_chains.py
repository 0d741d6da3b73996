"""Steps behind windows: the time of a window's result, corrections that flow on, and the warnings."""

from __future__ import annotations

import pytest
from streams.apps import committed, send_at, times, values

from zbroker.errors import InvalidTimestamp
from zbroker.streams import (
    App,
    Record,
    count,
    distinct,
    fold,
    last,
    total,
    tumbling,
)
from zbroker.streams.functions import event_time
from zbroker.streams.simulation import START

MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR


def minutes_of(app, topic="in", lateness="3h"):
    return app.stream(topic, str).window(tumbling("1m"), allowed_lateness=lateness).aggregate(n=count())


def hourly(stream):
    return stream.window(tumbling("1h")).aggregate(n=total("n"))


def results(test, topic="out"):
    return [(one.key, one.value["start"] - START, one.value["n"]) for one in test.read(topic)]


def simulate(app, **options):
    """A simulation whose clock is past all times of these tests, so that no record is from the future."""
    test = app.simulate(**options)
    test.advance("3d")
    return test


def test_a_later_window_does_not_change_the_pairs_of_an_as_of_join():
    app = App("app")
    hours = app.stream("in", str).window(tumbling("1h")).aggregate(n=count())
    costs = hours.join(app.stream("prices"), how="asof").map(lambda pair: {"n": pair.left["n"] * pair.right})
    costs.to("hourly")
    costs.window(tumbling("1d", grace="0")).aggregate(n=total("n")).to("out")
    test = simulate(app)
    for hour, price in ((22, 1), (23, 10), (24, 100)):
        test.send("prices", price, "k", timestamp=START + hour * HOUR, run=False)
    send_at(test, 22 * HOUR, 23 * HOUR, run=False)
    test.finish()
    assert (values(test, "hourly"), results(test)) == ([{"n": 10}, {"n": 100}], [("k", 0, 110)])


@pytest.mark.parametrize("how", ["asof", "left"])
def test_a_result_that_waits_in_a_join_is_not_late_for_a_window_without_grace(how):
    app = App("app")
    seconds = app.stream("in", str).window(tumbling("1s", grace="0")).aggregate(n=count())
    options = {"within": "0"} if how == "left" else {}
    pairs = seconds.join(app.stream("in", str), how=how, grace="0", **options)
    pairs.window(tumbling("1s", grace="0")).aggregate(n=count()).to("out")
    test = app.simulate()
    send_at(test, 0)
    send_at(test, 1000, 1001, key="other")
    assert (results(test), test.warnings) == ([("k", 0, 1)], [])


@pytest.mark.slow
def test_functions_see_the_end_of_a_window_whatever_follows():
    def stamp(record: Record):
        return {"n": record.timestamp - START}

    app = App("app")
    newest = minutes_of(app, lateness="0").map(stamp).aggregate(n=last("n"))
    newest.window(tumbling("1h")).aggregate(n=last("n")).to("out")
    test = simulate(app)
    send_at(test, HOUR - 1)
    test.finish()
    assert results(test) == [("k", 0, HOUR)]


@pytest.mark.slow
def test_a_late_upload_corrects_its_minute_hour_and_day():
    app = App("app")
    hours = hourly(minutes_of(app).key(lambda _: "hall"))
    hours.to("hours")
    hours.window(tumbling("1d")).aggregate(n=total("n")).to("out")
    test = simulate(app, partitions=2)
    send_at(test, DAY - 1, DAY + 2 * HOUR)
    test.advance("10s")
    assert (results(test, "hours"), results(test)) == ([("hall", 23 * HOUR, 1)], [("hall", 0, 1)])
    test.crash()
    send_at(test, DAY - 2, DAY - 30 * MINUTE, run=False)
    test.advance("10s")
    assert (results(test, "hours"), results(test)) == ([("hall", 23 * HOUR, 3)], [("hall", 0, 3)])
    assert test.warnings == []


@pytest.mark.slow
def test_a_run_to_the_end_does_not_use_up_the_lateness():
    app = App("app")
    minutes_of(app).window(tumbling("1d")).aggregate(n=total("n")).to("out")
    test = simulate(app)
    for moments in ((DAY - 1, DAY + HOUR), (DAY - 2, DAY + 2 * HOUR)):
        send_at(test, *moments, run=False)
        test.finish()
    assert results(test) == [("k", 0, 1), ("k", DAY, 1), ("k", 0, 2), ("k", DAY, 2)]


@pytest.mark.slow
def test_a_correction_follows_the_earlier_result_to_its_key_although_a_table_has_changed():
    app = App("app")
    placed = minutes_of(app).join(app.table("halls", str)).key(lambda pair: pair.right)
    hourly(placed.map(lambda pair: pair.left)).to("out")
    test = simulate(app)
    test.send("halls", "north", "k")
    send_at(test, 0, 2 * HOUR)
    test.advance("10s")
    test.send("halls", "south", "k")
    send_at(test, 1)
    test.advance("10s")
    assert results(test) == [("north", 0, 1), ("north", 0, 0), ("south", 0, 2)]


@pytest.mark.slow
def test_functions_and_folds_get_no_withdrawn_result():
    def note(minute):
        seen.append(minute["n"])
        return minute

    seen = []
    app = App("app")
    every = fold([], lambda kept, minute: [*kept, minute["n"]])
    minutes_of(app).key(lambda _: "all").map(note).window(tumbling("1h")).aggregate(n=every).to("out")
    test = simulate(app)
    for time in (0, MINUTE, 10 * MINUTE, 1):
        send_at(test, time)
        test.advance("3s")
    assert (seen, test.state("out")["all"][0]["n"]) == ([1, 1, 2], [2, 1])


@pytest.mark.slow
@pytest.mark.parametrize(("how", "options"), [("asof", {}), ("left", {"before": "1m"})])
def test_a_record_is_paired_again_when_the_other_side_is_corrected(how, options):
    app = App("app")
    pairs = app.stream("left", str).join(minutes_of(app), how=how, **options)
    pairs.map(lambda pair: [pair.right and pair.right["n"]]).to("out")
    test = simulate(app)
    send_at(test, 90_000, topic="left")
    for time in (HOUR, 1, 2):
        send_at(test, time)
        test.advance("10s")
    assert (values(test), test.warnings) == ([[None], [1], [2]], [])


@pytest.mark.slow
@pytest.mark.parametrize("joined", [{"how": "asof", "ttl": "1m"}, {"how": "left", "within": "0"}])
def test_without_a_history_what_corrections_need_lasts_for_the_lateness(joined, monkeypatch):
    monkeypatch.setattr("zbroker.streams.operators.key_clocks.KEYS_KEPT", 0)
    app = App("app", history=0)
    pairs = minutes_of(app).key(lambda _: "all").join(minutes_of(app).key(lambda _: "all"), **joined)
    hourly(pairs.map(lambda pair: pair.left)).aggregate(n=total("n"), kinds=distinct("n")).to("out")
    test = simulate(app)
    sizes = []
    for begin, number in ((0, 2), (DAY, 20)):
        send_at(test, *range(begin, begin + number * MINUTE, MINUTE), begin + HOUR, begin)
        for _ in range(2):
            test.advance("5h")
        sizes.append(sum(len(store.scan(b"r", b"t")) for store in test.host.stores.values()))
    assert sizes[0] == sizes[1]
    assert (values(test)[-1], test.state("out")["all"], test.warnings) == (*[{"n": 26, "kinds": 3}] * 2, [])


def test_lateness_can_be_added_while_an_hour_is_open():
    def make(lateness):
        app = App("app")
        hourly(minutes_of(app, lateness=lateness)).to("out")
        return app

    test = simulate(make("0"))
    send_at(test, 0, 2 * MINUTE)
    test.pipelines = make("3h").pipelines()
    test.crash()
    send_at(test, 2 * HOUR, 2 * MINUTE)
    assert results(test) == [("k", 0, 2), ("k", 0, 3)]


def test_a_corrected_result_that_fails_is_set_aside_alone():
    app = App("app", on_error="bad")
    rows = minutes_of(app).map(lambda minute: {"two" if minute["n"] == 2 else "n": 1}).key(lambda _: "all")
    hourly(rows).to("out")
    test = simulate(app)
    send_at(test, 0, MINUTE, 10 * MINUTE, 0)
    test.finish()
    assert (results(test), values(test, "bad")) == ([("all", 0, 2)], [{"two": 1}])


def test_an_as_of_join_with_ttl_forgets_keys_of_the_left_side():
    app = App("app", late="late")
    app.stream("in", str).join(app.stream("right", str), how="asof", ttl="1m").map(list).to("out")
    test = app.simulate()
    for key in "abcdef":
        send_at(test, 0, 30_000, key=key)
    test.advance("5m")
    assert committed(test).counts.state_keys == 2  # the serial number, and how far keys are forgotten
    send_at(test, 30_000, 30_001, key="a", topic="right")
    assert times(test) == [30_000]


def test_an_as_of_join_with_ttl_forgets_versions_that_are_too_old_to_match():
    app = App("app", late="late")
    app.stream("in", str).join(app.stream("right", str), how="asof", before="10m", ttl="1m").map(list).to("out")
    test = app.simulate()
    for key in "abcdef":
        send_at(test, 0, key=key, topic="right")
    test.advance("11m")
    send_at(test, 600_000, 600_001, key="a")
    test.advance("5m")
    assert values(test) == [["a", "a"], ["a", None]]
    assert committed(test).counts.state_keys == 2


def test_an_as_of_join_with_ttl_forgets_keys_that_a_table_has_deleted():
    app = App("app", late="late")
    app.stream("in", str).join(app.table("right", str), how="asof", ttl="1m").map(list).to("out")
    test = app.simulate()
    for key in "abcdef":
        send_at(test, 0, key=key, topic="right")
    for key in "bcdef":
        test.send("right", None, key, timestamp=test.now + 10)
    test.advance("5m")
    assert committed(test).counts.state_keys == 2  # the version of a, and how far keys are forgotten
    send_at(test, 300_000, key="a")
    send_at(test, 300_000, key="b")
    send_at(test, 5, key="c", topic="right")
    test.advance("1m")
    assert values(test) == [["a", "a"], ["b", None]]
    assert times(test) == [5]


def test_a_boolean_is_no_event_time():
    with pytest.raises(InvalidTimestamp):
        event_time(True)

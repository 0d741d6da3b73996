"""`.window(…, timestamp="start")`: the timestamps of results, and the steps after such a window."""

import pytest
from streams.apps import send_at

from zbroker import InvalidApp, Record
from zbroker.streams import App, count, hopping, session, total, tumbling
from zbroker.streams.simulation import START

MINUTE = 60_000


def minutes(app, topic="in", timestamp="start", **options):
    return app.stream(topic, str).window(tumbling("1m"), timestamp=timestamp, **options).aggregate(n=count())


def stamped(test):
    return [(record.timestamp - START, record.value) for record in test.read("out")]


@pytest.mark.parametrize("windows", [tumbling("1d", tz="Asia/Tokyo"), hopping("2m", "1m"), session("1m")], ids=str)
@pytest.mark.parametrize("choice", [{}, {"timestamp": "end"}, {"timestamp": "start"}], ids=str)
def test_a_result_has_the_chosen_bound_as_its_timestamp(windows, choice):
    app = App("app")
    app.stream("in", str).key(str).window(windows, **choice).aggregate(n=count()).to("out")
    with app.simulate() as test:
        send_at(test, 5, 3 * MINUTE)
        test.finish()
        results = test.read("out")
    assert results
    assert [one.timestamp for one in results] == [one.value[choice.get("timestamp", "end")] for one in results]


def test_functions_and_later_stages_see_the_start():
    def timestamp_of(record: Record):
        return record.timestamp - START

    app = App("app")
    minutes(app).key("n").map(timestamp_of).key(lambda _: "all").aggregate(sum=total()).to("out")
    with app.simulate() as test:
        send_at(test, MINUTE + 5)
        test.finish()
        assert stamped(test) == [(MINUTE, {"sum": MINUTE})]


@pytest.mark.parametrize(("last", "expected"), [("start", [0, 60]), ("end", [60, 120])])
def test_chained_windows_count_and_correct_the_same_results(last, expected):
    app = App("app")
    hours = minutes(app, allowed_lateness="1d").key(lambda _: "all").window(tumbling("1h"), timestamp=last)
    hours.aggregate(n=total("n")).to("out")
    with app.simulate() as test:
        send_at(test, 0, 59 * MINUTE, 60 * MINUTE, 125 * MINUTE)
        test.advance("10s")
        send_at(test, 59 * MINUTE + 1)
        test.advance("10s")
        newest = {time // MINUTE: value["n"] for time, value in stamped(test)}
        assert newest == dict(zip(expected, [3, 1], strict=True))
        assert test.warnings == []


@pytest.mark.parametrize("topics", ["ab", "ba"])
@pytest.mark.parametrize(("right", "pair_time"), [("start", 0), ("end", MINUTE)])
def test_a_pair_has_the_later_timestamp_whichever_side_comes_first(topics, right, pair_time):
    app = App("app", idle="1d")
    pairs = minutes(app, "a").join(minutes(app, "b", right).key(), within="0s", how="left")
    pairs.map(lambda pair: pair.right is not None).to("out")
    with app.simulate() as test:
        for topic in topics:
            send_at(test, 5, topic=topic)
            test.crash()
        send_at(test, 10 * MINUTE, topic="a")
        test.finish()
        assert stamped(test) == [(pair_time, True), (10 * MINUTE, False)]


def test_the_choice_is_added_to_open_windows():
    before, after = App("app"), App("app")
    minutes(before, timestamp="end").to("out")
    minutes(after).to("out")
    with before.simulate() as test:
        send_at(test, 5)
        test.pipelines = after.pipelines()
        test.finish()
        assert [(time, value["n"]) for time, value in stamped(test)] == [(0, 1)]


def test_a_window_that_starts_before_1970_has_the_first_possible_timestamp():
    app = App("app")
    app.stream("in", str).window(tumbling("7d"), timestamp="start").aggregate(n=count()).to("out")
    with app.simulate() as test:
        test.send("in", "unset clock", "k", timestamp=5)
        test.finish()
        assert [record.timestamp for record in test.read("out")] == [0]


def test_another_choice_is_refused():
    with pytest.raises(InvalidApp, match="timestamp: found 'middle', expected 'start' or 'end'"):
        minutes(App("app"), timestamp="middle")

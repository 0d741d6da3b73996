"""The as-of join: the value that held at a record's time."""

from __future__ import annotations

import random

import pytest
from streams.apps import committed, times, values

from zbroker.streams import App, AppFailed, InvalidApp, count, tumbling
from zbroker.streams.simulation import START


def calibrated(*, table=False, partitions=1, **options):
    app = App("app", late="late")
    right = app.table("right") if table else app.stream("right")
    app.stream("left").join(right, how="asof", **options).map(list).to("out")
    return app.simulate(partitions=partitions)


def send(test, *records):
    for topic, time in records:
        test.send(topic, time, "k", timestamp=START + time)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("order", ["live", "backlog", "readings first"])
def test_each_record_gets_the_value_of_its_time(seed, order):
    rng, app = random.Random(seed), App("app")
    left, right = (app.stream(topic, time="at").key("k") for topic in ("left", "right"))
    left.join(right, how="asof", grace="10ms").map(list).to("out")
    test = app.simulate(partitions={"left": 3, "right": 2})
    records = [
        (rng.choice(("left", "left", "right")), {"k": rng.choice("ab"), "at": START + 3 * number - rng.choice((0, 9))})
        for number in range(40)
    ]
    for topic, value in sorted(records, key=lambda record: order == "readings first" and record[0]):
        test.send(topic, value, run=order != "backlog")
        if rng.random() < 0.05:
            test.crash()
    test.advance("1m")

    def held(one):
        earlier = [
            other for topic, other in records if (topic, other["k"]) == ("right", one["k"]) and other["at"] <= one["at"]
        ]
        return max(earlier, key=lambda other: other["at"], default=None)

    assert sorted(values(test), key=str) == sorted(
        ([one, held(one)] for topic, one in records if topic == "left"), key=str
    )
    assert test.warnings == []


def test_a_late_upload_gets_the_value_of_its_day_and_a_deletion_ends_a_value():
    test = calibrated(table=True)
    send(test, ("right", 0), ("right", 100))
    test.send("right", None, "k", timestamp=START + 200)
    test.advance("1d")
    send(test, ("left", 99), ("left", 100), ("left", 200))
    assert (values(test), times(test)) == ([[99, 0], [100, 100], [200, None]], [])


def test_a_value_that_comes_after_its_results_is_reported_and_counts_from_then_on():
    test = calibrated()
    send(test, ("left", 50))
    test.advance("1m")
    send(test, ("right", 60), ("right", 40), ("left", 55))
    assert (values(test), times(test)) == ([[50, None], [55, 40]], [40])
    test.advance("1m")
    (warning,) = test.warnings
    assert "--afresh corrects" in warning
    assert "allowed_lateness" not in warning


def test_a_value_may_be_announced_long_before_it_holds():
    test = calibrated()
    send(test, ("right", 0), ("right", 10**12), ("left", 5))
    test.advance("1m")
    assert (values(test), times(test)) == ([[5, 0]], [])


def test_before_limits_the_age_of_a_match():
    test = calibrated(before="10ms")
    send(test, ("right", 0), ("left", 10), ("left", 11))
    test.finish()
    assert values(test) == [[10, 0], [11, None]]


def test_ttl_forgets_replaced_values_and_never_the_newest():
    test = calibrated(ttl="1m")
    send(test, *(("right", time) for time in range(20)))
    test.advance("1h")
    assert committed(test).counts.state_keys == 1
    send(test, ("left", 5), ("left", 3_600_000))
    test.advance("1m")
    assert (values(test), times(test)) == ([[3_600_000, 19]], [5])


def test_the_other_side_is_read_from_its_start():
    app = App("app", start="latest")
    app.stream("left").join(app.stream("right").key("k"), how="asof").to("out")
    inputs = [planned for stage in app.pipelines()[0].stages for planned in stage.inputs if planned.source]
    assert {planned.topic: planned.from_start for planned in inputs} == {"left": False, "right": True}


@pytest.mark.parametrize(
    ("options", "said"), [({"how": "asof", "within": "1s"}, "only looks back"), ({"within": "1s", "ttl": "1s"}, "ttl=")]
)
def test_options_of_another_join_are_refused(options, said):
    stream = App("app").stream("in")
    with pytest.raises(InvalidApp, match=said):
        stream.join(stream, **options)


@pytest.mark.slow
@pytest.mark.parametrize("rekeyed", [True, False])
def test_the_keys_of_a_broadcast_table_may_lie_anywhere(rekeyed):
    app = App("app")
    left = app.stream("left", str).key(str) if rekeyed else app.stream("left", str)
    left.join(app.table("right", str, broadcast=True), how="asof").map(list).to("out")
    test = app.simulate(partitions=2)
    for key in "abcdef":
        test.send("right", key.upper(), key, partition=0)
        test.send("left", key, key, partition=1)
    test.finish()
    assert sorted(values(test)) == [[key, key.upper()] for key in "abcdef"]


def test_a_table_with_misplaced_keys_is_told_the_way_out_for_a_table():
    app = App("app")
    app.stream("left").key().join(app.table("right"), how="asof").to("out")
    test = app.simulate(partitions=2)
    with pytest.raises(AppFailed, match=r'add broadcast=True to app.table\("right"\)'):
        test.send("right", 1, "a", partition=0)


def test_running_totals_are_no_versions():
    app = App("app")
    totals = app.stream("right").aggregate(n=count()).key("n")
    with pytest.raises(InvalidApp, match="one result for each commit"):
        app.stream("left").join(totals, how="asof")
    app.stream("left").join(app.stream("right").window(tumbling("1m")).aggregate(n=count()), how="asof")

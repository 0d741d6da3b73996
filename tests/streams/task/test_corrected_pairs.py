"""A record that comes after its pairs corrects them, if the later steps can take a pair back."""

import msgspec
import pytest
from streams.apps import committed, late_count, times, values

from zbroker.streams import App, count, fold, session, total, tumbling
from zbroker.streams.simulation import START

MINUTE = 60_000
JOINS = {"left": {"how": "left", "within": "1m"}, "asof": {"how": "asof"}}
both = pytest.mark.parametrize("how", JOINS)


def pairs_of(app, how, **options):
    return app.stream("left").join(app.stream("right"), **JOINS[how], **options)


def by_match(how, join_options=None, **options):
    """Counts the left records by the value of their match."""
    app = App("app", **options)
    pairs_of(app, how, **join_options or {}).key(lambda pair: str(pair.right)).aggregate(n=count()).to_table("out")
    return app


def send(test, topic, time, value=1, key="k", **options):
    test.send(topic, value, key, timestamp=START + time, **options)


def counts(test):
    return {row.key: row.value["n"] for row in test.rows("out")}


@both
def test_a_late_match_takes_the_place_of_no_match(how):
    test = by_match(how).simulate()
    send(test, "left", 10)
    test.advance("1d")
    assert counts(test) == {"None": 1}
    test.crash()
    send(test, "right", 5, 7)
    assert (counts(test), test.warnings) == ({"7": 1}, [])


@both
@pytest.mark.parametrize(
    ("finish", "options"),
    [
        (lambda pairs: pairs, {}),
        (lambda pairs: pairs.aggregate(n=count(), ttl="1000d"), {}),
        (lambda pairs: pairs.window(session("1m")).aggregate(n=count()), {}),
        (lambda pairs: pairs.window(tumbling("1m"), allowed_lateness="1m").aggregate(n=count()), {}),
        (lambda pairs: pairs.window(tumbling("1m")).aggregate(n=count()).flat_map(list), {}),
        (lambda pairs: pairs.aggregate(n=count()), {"clock": "shared"}),
        (lambda pairs: pairs.aggregate(n=count()), {"late": "late"}),
    ],
    ids=["topic", "ttl", "session", "lateness", "flat_map", "shared", "late"],
)
def test_pairs_are_final_where_a_step_has_a_limit(how, finish, options):
    app = App("app", **options)
    finish(pairs_of(app, how)).to("out")
    test = app.simulate()
    send(test, "left", 10)
    test.advance("1d")
    assert values(test)
    send(test, "right", 5)
    test.advance("1d")
    assert (values(test), late_count(test)) == ([], 1)


@both
def test_a_match_beyond_the_history_is_late(how):
    test = by_match(how, history=500, late="late").simulate()
    for minute in range(0, 300, 5):
        send(test, "left", minute * MINUTE)
    test.advance("1d")
    send(test, "right", 295 * MINUTE, 7)
    assert (counts(test), times(test)) == ({"None": 59, "7": 1}, [])
    send(test, "right", 0, 8)
    assert (sum(counts(test).values()), times(test)) == (60, [0])
    assert committed(test).counts.late == 0  # the aggregate has refused nothing


@both
def test_a_record_beyond_the_history_is_reported_for_the_finding(how):
    test = by_match(how, history=500).simulate()
    for minute in range(0, 300, 5):
        send(test, "left", minute * MINUTE)
    test.advance("1d")
    send(test, "right", 295 * MINUTE, 7)
    processors = [task.processor for task in test.manager.tasks.values()]
    assert not any(processor.has_dropped_late for processor in processors)
    send(test, "right", 0, 8)
    (cause,) = [processor.late.take_dropped().cause() for processor in processors if processor.has_dropped_late]
    assert cause.startswith("topic right, partition 0, offset 1, key 'k'")
    assert "raise App(history=" in cause


@both
def test_pairs_from_before_the_history_are_not_withdrawn(how):
    test = by_match(how, clock="shared").simulate()
    send(test, "left", 10)
    test.finish()
    test._settings = msgspec.structs.replace(test._settings, clock=None)
    test.crash()
    send(test, "left", 10 * MINUTE)
    send(test, "right", 5, 7)
    test.advance("1d")
    assert (counts(test), late_count(test)) == ({"None": 2} if how == "left" else {"None": 1, "7": 1}, 1)


@both
def test_an_inner_join_in_front_takes_records_in_any_order_too(how):
    app = App("app")
    first = app.stream("a").join(app.stream("b"), within="1s")
    first.join(app.stream("right"), **JOINS[how]).aggregate(n=count()).to_table("out")
    test = app.simulate()
    send(test, "a", 10)
    test.advance("1d")
    send(test, "b", 10)
    assert (counts(test), late_count(test)) == ({"k": 1}, 0)


@both
def test_pairs_of_a_windows_results_are_corrected(how):
    app = App("app")
    minutes = app.stream("left").window(tumbling("1m")).aggregate(n=count())
    pairs = minutes.join(app.stream("right"), **JOINS[how]).window(tumbling("1h"))
    pairs.aggregate(n=count(), right=total(lambda pair: pair.right)).to_table("out")
    test = app.simulate()
    send(test, "left", 59 * MINUTE)
    test.advance("1d")
    send(test, "right", 59 * MINUTE + 5, 7)
    test.advance("1m")
    assert [(row.value["start"], row.value["n"], row.value["right"]) for row in test.rows("out")] == [(START, 1, 7)]


def test_one_version_corrects_more_pairs_than_a_transaction_takes_through_crashes(monkeypatch):
    monkeypatch.setattr("zbroker.streams.task.processor.RECORDS_MAX", 4)
    test = by_match("asof").simulate()
    for time in range(40):
        send(test, "left", time, run=False)
    test.advance("1m")
    send(test, "right", 10, 7, run=False)
    seen = set()
    for steps in range(5, 60):
        for _ in range(steps):
            test.step()
        seen.add(any(key.endswith(b"Po") for store in test.host.stores.values() for key in store.scan(b"s", b"t")))
        test.crash()
    assert (counts(test), seen) == ({"None": 10, "7": 30}, {False, True})


def test_a_version_that_is_sent_again_changes_nothing():
    test = by_match("asof", history=0).simulate()
    send(test, "right", 0, 7)
    for time in range(5):
        send(test, "left", time)
    test.advance("1m")
    values(test)
    send(test, "right", 0, 7)
    assert (values(test), late_count(test)) == ([], 0)


def test_a_version_older_than_the_ttl_is_late():
    test = by_match("asof", {"ttl": "1h"}).simulate()
    for minute in range(3):
        send(test, "right", minute * MINUTE, minute)
    send(test, "left", MINUTE)
    test.advance("2h")
    send(test, "right", 5, 7)  # the join has forgotten the version that ends this one
    assert (counts(test), late_count(test)) == ({"1": 1}, 1)


def test_a_window_refuses_the_pair_of_a_clock_that_was_never_set():
    app = App("app")
    pairs_of(app, "asof").window(tumbling("1m")).aggregate(n=count()).to_table("out")
    test = app.simulate()
    send(test, "left", 0)
    test.advance("1h")
    send(test, "left", 5 - START)
    test.advance("1h")
    assert ([row.value["start"] for row in test.rows("out")], late_count(test)) == ([START], 1)


def test_a_pair_that_is_out_of_order_does_not_compute_a_fold_again():
    calls = []
    app = App("app")
    pairs_of(app, "asof").aggregate(n=fold(0, lambda n, _: calls.append(n) or n + 1)).to_table("out")
    test = app.simulate()
    for time in [*range(10, 30), 0]:
        send(test, "left", time)
        test.advance("10s")
    assert (counts(test), len(calls)) == ({"k": 21}, 21)

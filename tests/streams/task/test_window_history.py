"""The history of a window step: its budget, its reports, a window's states, and how many versions a row gets."""

import random

import pytest
from streams.apps import committed, counts, late_count, send_at, values
from support.transitions import read_table

from zbroker.streams import App, InvalidApp, count, distinct, fold, greatest, hopping, top, total, tumbling
from zbroker.streams.operators.history import History, entry_name
from zbroker.streams.operators.time_windows import TimeWindowAggregation
from zbroker.streams.simulation import START
from zbroker.streams.state_store import time_bytes

SECOND, MINUTE = 1000, 60_000


def minutes(stream):
    return stream.window(tumbling("1m")).aggregate(n=count())


SHAPES = {
    "tumbling": minutes,
    "hopping": lambda stream: stream.window(hopping("3m", "1m")).aggregate(n=count()),
    "chain": lambda stream: minutes(stream).window(tumbling("2m")).aggregate(n=total("n")),
    "rollup": lambda stream: minutes(stream).key(lambda _: "all").window(tumbling("2m")).aggregate(n=total("n")),
}


def simulate(build=minutes, **options):
    app = App("app", **options)
    build(app.stream("in", str)).to("out")
    return app.simulate()


def test_a_history_that_is_no_size_is_refused():
    with pytest.raises(InvalidApp, match=r"history: .*7d"):
        App("app", history="7d")


def test_a_step_says_since_when_it_takes_any_record_and_an_earlier_record_names_the_setting():
    test = simulate(history=1000)
    send_at(test, *range(0, 30 * MINUTE, MINUTE))
    test.advance("10s")
    ((step, since),) = committed(test).histories
    assert step == "window(size=1m, every=1m, grace=1s)"
    test.read("out")
    first = since - START
    send_at(test, first - 1, first)
    test.advance("10s")
    assert (counts(test), late_count(test)) == ([("k", first, first + MINUTE, 2)], 1)
    assert "raise App(history=" in test.warnings[0]


def large_sets(stream):
    return stream.flat_map(lambda _: range(5)).window(tumbling("1m")).aggregate(n=distinct())


def running_total(stream):
    return minutes(stream).aggregate(n=total("n"))


@pytest.mark.slow
@pytest.mark.parametrize("build", [*SHAPES.values(), large_sets, running_total])
def test_the_state_of_the_same_keys_is_level_at_ten_times_the_budget(build, monkeypatch):
    monkeypatch.setattr("zbroker.streams.aggregates.SMALL_SET_MAX", 2)
    test = simulate(build, history=1500)
    sizes = []
    for first in range(0, 500, 5):
        for minute in range(first, first + 5):
            for key in "abc":
                send_at(test, minute * MINUTE, key=key, run=False)
        test.run()
        sizes.append(sum(task.progress.counts.state_bytes for task in test.manager.tasks.values()))
    assert max(sizes[-20:]) < 1.15 * max(sizes[10:30])
    assert late_count(test) == 0


@pytest.mark.parametrize("shape", SHAPES)
def test_live_records_give_one_version_of_each_row_beside_a_fast_clock(shape):
    test = simulate(SHAPES[shape])
    for _ in range(12):
        test.send("in", "fast", "fast", timestamp=test.now + 20 * MINUTE, arrival=test.now)
        test.send("in", "live", "live", arrival=test.now)
        test.advance("25s")
    test.advance("1h")
    assert len(test.read("out")) == len(test.rows("out")) > 4


def test_a_slow_clock_gives_no_version_for_each_reading():
    test = simulate()
    test.advance("1h")
    send_at(test, 60 * MINUTE, key="live")
    for time in range(0, 2 * MINUTE, 4 * SECOND):
        send_at(test, time)
        test.advance("2s")
    test.advance("6s")
    assert [row for row in counts(test) if row[0] == "k"] == [("k", 0, MINUTE, 15), ("k", MINUTE, 2 * MINUTE, 15)]


def test_a_clock_that_is_stuck_gets_its_row_while_it_sends():
    test = simulate()
    send_at(test, 5 * MINUTE, key="live")
    for _ in range(4):
        send_at(test, 0)
        test.advance("2s")
    assert counts(test) == [("k", 0, MINUTE, 3)]


def test_a_correction_before_key_is_written_at_once():
    test = simulate(SHAPES["rollup"])
    send_at(test, 0, 5 * MINUTE, 1)
    assert [row["n"] for row in values(test)] == [1, 2]


def test_a_waiting_window_is_written_after_the_program_has_got_changes():
    test = simulate()
    send_at(test, 5 * MINUTE, 0)
    test.pipelines = simulate(lambda rows: minutes(rows).changes()).pipelines
    test.crash()
    test.advance("10s")
    assert ("k", 0, MINUTE, 1) in counts(test)


def test_a_result_that_a_total_took_while_it_had_a_ttl_does_not_count_twice():
    test = simulate(running_total)
    for ttl, times in (None, [0]), ("1d", [2 * MINUTE]), (None, [1]):
        test.pipelines = simulate(lambda rows, ttl=ttl: minutes(rows).aggregate(n=total("n"), ttl=ttl)).pipelines
        test.crash()
        send_at(test, *times)
    test.finish()
    assert (values(test)[-1], late_count(test)) == ({"n": 2}, 1)


def test_hopping_windows_keep_their_bounds_after_their_grace_is_raised():
    test = simulate(SHAPES["hopping"])
    send_at(test, 0)
    test.pipelines = simulate(lambda rows: rows.window(hopping("3m", "1m", grace="9s")).aggregate(n=count())).pipelines
    test.crash()
    send_at(test, MINUTE)
    test.finish()
    assert counts(test) == [("k", at * MINUTE, (at + 3) * MINUTE, n) for at, n in enumerate([1, 2, 2, 1], -2)]


def test_usual_corrections_of_a_total_read_no_other_result(monkeypatch):
    test = simulate(lambda rows: minutes(rows).aggregate(n=total("n"), high=greatest("n"), best=top(1, by="n")))
    send_at(test, 0, 1, MINUTE, 5 * MINUTE)
    monkeypatch.delattr(History, "between")
    send_at(test, 2, MINUTE + 1)
    test.finish()
    row = values(test)[-1]
    assert (row["n"], row["high"], row["best"][0]["n"]) == (6, 3, 3)


def test_a_corrected_outlier_leaves_nothing_in_a_sum():
    test = simulate(lambda rows: minutes(rows).aggregate(v=total(lambda row: 1e40 if row["n"] == 1 else 0.1)))
    send_at(test, 0, *[time for time in range(MINUTE, 10 * MINUTE, MINUTE) for _ in range(2)], 1)
    test.finish()
    assert values(test)[-1] == {"v": 1.0}


def test_a_window_whose_accumulators_cannot_be_stored_gives_its_result_and_no_partial_result():
    unstorable = fold(None, lambda _kept, _value: object(), result=lambda _: 1)
    test = simulate(lambda rows: rows.window(tumbling("1m")).aggregate(n=count(), f=unstorable))
    for _ in range(2):
        send_at(test, 0, run=False)
        test.finish()
    assert (counts(test), late_count(test)) == ([("k", 0, MINUTE, 1)], 1)


def state_of(operator, start):
    closes = start + MINUTE + SECOND
    window = time_bytes(closes) + time_bytes(start) + b"k"
    history = operator.closed.history
    found = [state for state, kind in (("open", b"t"), ("waiting", b"w")) if operator.store.get(b"s0/" + kind + window)]
    found += ["closed"] * bool(history.get(entry_name(window[:8], b"k", window[8:16])))
    assert len(found) <= 1
    return found[0] if found else None


@pytest.mark.slow
def test_windows_take_all_steps_of_their_table_and_no_others(monkeypatch):
    states, steps = {}, set()

    def watched(method):
        def call(operator, *arguments):
            result = method(operator, *arguments)
            for start in range(START, START + 20 * MINUTE, MINUTE):
                before = states.get(start, "absent")
                states[start] = state_of(operator, start) or ("absent" if before == "absent" else "gone")
                steps.add((before, states[start]))
            return result

        return call

    for name in "process", "_take_due", "_close":
        monkeypatch.setattr(TimeWindowAggregation, name, watched(getattr(TimeWindowAggregation, name)))
    rng = random.Random(1)
    for options in {"history": 400}, {"clock": "shared"}:
        states.clear()
        with simulate(**options) as test:
            send_at(test, *[max(0, number // 4 - rng.choice([0, 0, 2, 9])) * MINUTE for number in range(80)])
    table = {(state, following) for state, own in read_table(TimeWindowAggregation).items() for following in own}
    assert {(before, after) for before, after in steps if before != after} == table

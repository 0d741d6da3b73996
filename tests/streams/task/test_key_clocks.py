"""A clock for each key: uploads, fast clocks, timers, chains, the bound on keys, and changes of the rule."""

from __future__ import annotations

import random
from collections import Counter
from functools import partial

import pytest
from streams.apps import committed, counts, late_count, send_at, times, values

from zbroker.streams import (
    App,
    InvalidApp,
    State,
    Timer,
    count,
    distinct,
    fold,
    hopping,
    session,
    total,
    tumbling,
)
from zbroker.streams.simulation import START

SECOND, MINUTE, HOUR = 1000, 60_000, 3_600_000
MINUTES = tumbling("1m")


def counting(windows=MINUTES, allowed_lateness="0", **options):
    app = App("app", **options)
    app.stream("in", str).window(windows, allowed_lateness=allowed_lateness).aggregate(n=count()).to("out")
    return app


def chained(**options):
    """Counts by minute, and adds the minutes up by hour and in all."""
    app = App("app", **options)
    minutes = app.stream("in", str).window(MINUTES).aggregate(n=count())
    minutes.window(tumbling("1h")).aggregate(n=total("n")).to("out")
    minutes.aggregate(n=total("n")).to("totals")
    return app


def watchdog(after="10m", *, repeats=False, rekey=False, **options):
    """Writes the key's time when a key has sent nothing for a while."""
    app = App("app", **options)

    def report(timer: Timer):
        if repeats:
            timer.after(after)
        yield timer.key.decode(), timer.now - START

    @app.each(app.stream("in", str), to="out", key=str if rekey else None, on_timer=report)
    def out(_value, timer: Timer):
        timer.after(after)

    return app


def change_to(test, app):
    test.pipelines = app.pipelines()
    test._settings = app.simulate()._settings
    test.crash()


def send_fast(test, lead, key="fast"):
    test.send("in", key, key, timestamp=test.now + lead, arrival=test.now)


def live(test, minutes, key="live"):
    """Sends a record now and in each following minute."""
    for _ in range(minutes):
        test.send("in", key, key)
        test.advance("1m")


def newest(test, key):
    """Returns the count in the last result of each of a key's windows, by the window's start."""
    return {one.value["start"] - START: one.value["n"] for one in test.read("out") if one.key == key}


@pytest.fixture
def keep_keys(monkeypatch):
    return lambda number: monkeypatch.setattr("zbroker.streams.operators.key_clocks.KEYS_KEPT", number)


# Windows ---


@pytest.mark.slow
def test_an_upload_gives_one_result_for_each_window_and_the_last_after_a_silence():
    test = counting().simulate()
    live(test, 5)
    test.read("out")
    send_at(test, *range(0, 3 * MINUTE, 20 * SECOND), key="van")
    assert counts(test) == [("van", 0, MINUTE, 3), ("van", MINUTE, 2 * MINUTE, 3)]
    test.crash()
    test.advance("4s")
    assert [row for row in counts(test) if row[0] == "van"] == []
    test.advance("3s")
    assert [row for row in counts(test) if row[0] == "van"] == [("van", 2 * MINUTE, 3 * MINUTE, 3)]
    assert test.warnings == []


@pytest.mark.slow
def test_the_window_in_which_a_device_went_away_is_completed_and_is_all_that_it_costs():
    test = counting(history=0).simulate()
    send_at(test, 0, MINUTE, 2 * MINUTE + SECOND, key="van")
    test.advance("1h")
    size = committed(test).counts.state_keys
    test.advance("30d")
    assert committed(test).counts.state_keys == size
    assert newest(test, "van") == {0: 1, MINUTE: 1, 2 * MINUTE: 1}
    send_at(test, 2 * MINUTE + 1, 4 * MINUTE, key="van")
    assert counts(test) == [("van", 2 * MINUTE, 3 * MINUTE, 2)]


def test_a_record_is_late_once_its_own_key_has_passed_its_window():
    test = counting().simulate()
    test.advance("1h")
    send_at(test, 0, MINUTE + 999, 1, MINUTE + 1000, 2, run=False)
    assert counts(test) == [("k", 0, MINUTE, 2)]
    assert late_count(test) == 1
    assert "a later record of the same key came before it" in test.warnings[0]


def test_allowed_lateness_corrects_at_once_and_ends_as_with_the_shared_clock():
    test = counting(allowed_lateness="1h").simulate()
    send_at(test, 0, 2 * MINUTE)
    test.advance("30m")
    test.read("out")
    send_at(test, 1, 2 * MINUTE + 1)
    assert counts(test) == [("k", 0, MINUTE, 2), ("k", 2 * MINUTE, 3 * MINUTE, 2)]
    test.advance("1h")
    send_at(test, 2, 2 * MINUTE + 2)
    test.advance("10s")
    assert (counts(test), late_count(test)) == ([("k", 2 * MINUTE, 3 * MINUTE, 3)], 1)


@pytest.mark.slow
@pytest.mark.parametrize("windows", [MINUTES, hopping("2m", "1m")])
def test_a_fast_clock_closes_no_window_of_another_key(windows):
    alone, test = counting(windows).simulate(), counting(windows).simulate()
    send_fast(test, 50 * MINUTE)
    for _ in range(9):
        for one in alone, test:
            one.send("in", "live", "live")
            one.advance("25s")
        assert counts(test) == counts(alone)


def test_a_key_with_a_fast_clock_gets_a_result_when_it_passes_the_window():
    test = counting().simulate()
    send_fast(test, 50 * MINUTE)
    test.advance("62s")
    send_fast(test, 50 * MINUTE)
    assert counts(test) == [("fast", 50 * MINUTE, 51 * MINUTE, 1)]


@pytest.mark.parametrize("rekey", [False, True])
@pytest.mark.parametrize(("clock", "late"), [(None, 0), ("shared", 1)])
def test_the_shared_clock_does_not_run_on_from_a_fast_timestamp(clock, late, rekey):
    app = App("app", clock=clock)
    stream = app.stream("in", str)
    (stream.key(str) if rekey else stream).window(session("1m")).aggregate(n=count()).to("out")
    test = app.simulate()
    send_fast(test, 10 * MINUTE)
    test.advance("10s")
    test.advance("20m")
    test.send("in", "live", "live", arrival=test.now)
    test.advance("10s")
    assert late_count(test) == late


@pytest.mark.slow
@pytest.mark.parametrize(("time", "late"), [(5, 1), (START + 1000 * 365 * 24 * HOUR, 0)], ids=["1970", "future"])
def test_a_record_from_a_clock_that_is_far_off_moves_no_clock(time, late):
    test = counting().simulate()
    live(test, 2)
    test.send("in", "van", "van", timestamp=time)
    send_at(test, 0, key="van")
    test.advance("10s")
    assert (newest(test, "van"), late_count(test)) == ({0: 1}, late)


@pytest.mark.parametrize(("windows", "expected"), [(MINUTES, {0: 2}), (hopping("2m", "1m"), {-MINUTE: 2, 0: 2})])
def test_a_later_run_adds_to_the_windows_that_the_end_of_the_input_has_closed(windows, expected):
    test = counting(windows).simulate()
    for time in 0, 1:
        send_at(test, time)
        test.finish()
        assert newest(test, "k") == dict.fromkeys(expected, time + 1)


def test_the_end_of_the_input_gives_the_results_that_are_held():
    test = counting().simulate()
    live(test, 3)
    send_at(test, 0, key="van")
    test.finish()
    assert newest(test, "van") == {0: 1}


@pytest.mark.parametrize("build", [counting, chained])
@pytest.mark.parametrize("run", [False, True])
def test_a_timestamp_far_ahead_in_an_upload_makes_no_other_record_late(build, run):
    test = build().simulate()
    test.advance("10h")
    for time in 0, 8 * HOUR, 1, 5 * MINUTE, 8 * HOUR + 1, 5 * MINUTE + 1, 2 * HOUR, 2 * HOUR + 1:
        send_at(test, time, key="van", run=run)
    test.finish()
    assert (sum(newest(test, "van").values()), late_count(test)) == (8, 0)


@pytest.mark.parametrize("following", [2 * HOUR + 1, 4 * HOUR])
def test_a_key_that_goes_on_from_a_jump_has_passed_the_windows_before_it(following):
    test = counting().simulate()
    for time in 0, 2 * HOUR, following, 1:
        test.crash()
        send_at(test, time)
    assert (newest(test, "k")[0], late_count(test)) == (1, 1)


@pytest.mark.parametrize("windows", [MINUTES, tumbling("1h")], ids=["minutes", "hours"])
@pytest.mark.parametrize("run", [False, True])
def test_a_timestamp_minutes_ahead_in_an_upload_makes_no_other_record_late(windows, run):
    test = counting(windows).simulate()
    test.advance("10h")
    send_at(test, *[minute * MINUTE for minute in (29, 30, 70, 30, 31, 32, 72, 33)], key="van", run=run)
    test.finish()
    assert (sum(newest(test, "van").values()), late_count(test)) == (8, 0)


def test_a_timestamp_minutes_ahead_makes_no_delayed_record_of_a_live_device_late():
    test = counting().simulate()
    test.send("in", "van", "van")
    send_fast(test, 40 * MINUTE, key="van")
    test.advance("70s")
    test.send("in", "van", "van", timestamp=START + 50 * SECOND, arrival=test.now)
    test.advance("10s")
    assert (newest(test, "van"), late_count(test)) == ({0: 2}, 0)


def test_a_step_of_minutes_to_the_brokers_time_is_no_jump():
    test = counting().simulate()
    send_at(test, 0, 40 * MINUTE, 1)
    assert (newest(test, "k"), late_count(test)) == ({0: 1}, 1)


# Chains ---


@pytest.mark.slow
def test_later_steps_count_each_record_of_an_upload_once():
    test = chained().simulate()
    send_at(test, 0, key="van")
    test.advance("3h")
    live(test, 1)
    for part in range(1, 2 * HOUR, 25 * MINUTE):
        send_at(test, *range(part, part + 25 * MINUTE, 5 * MINUTE), key="van")
        test.advance("1m")
        test.crash()
    assert newest(test, "van") == {0: 13, HOUR: 12, 2 * HOUR: 1}
    assert (values(test, "totals")[-1], test.warnings) == ({"n": 26}, [])


@pytest.mark.slow
def test_a_later_window_keeps_only_the_results_that_can_still_change_and_takes_them_in_order():
    app = App("app", history=0)
    minutes = app.stream("in", str).window(MINUTES).aggregate(n=count())
    starts = fold([], lambda seen, row: [*seen, (row["start"] - START) // MINUTE])
    minutes.window(tumbling("1h")).aggregate(starts=starts, sizes=distinct("n")).to("out")
    test = app.simulate()
    live(test, 5)
    size = committed(test).counts.state_keys
    live(test, 20)
    assert committed(test).counts.state_keys == size
    test.finish()
    assert [(row["starts"], row["sizes"]) for row in values(test)] == [(list(range(25)), 1)]


def remember(_row, seen: State[int]):
    seen.value = 1


def by_minute(stream):
    return stream.window(MINUTES).aggregate(n=count())


@pytest.mark.parametrize(
    ("build", "expected"),
    [
        (lambda stream: by_minute(stream).map(dict).aggregate(n=count()), ["key"]),
        (lambda stream: by_minute(by_minute(stream)), ["key", "key"]),
        (lambda stream: by_minute(stream.key()), ["shared"]),
        (lambda stream: by_minute(stream).key("n"), ["shared"]),
        (lambda stream: by_minute(stream).process(remember), ["shared"]),
        (lambda stream: by_minute(stream).aggregate(n=count(), ttl="1h"), ["shared"]),
        (lambda stream: by_minute(stream).join(stream, within="1m"), ["shared"]),
        (lambda stream: by_minute(stream).window(session("1m")).aggregate(n=count()), ["shared", "shared"]),
        (lambda stream: stream.window(MINUTES, late="late").aggregate(n=count()), ["shared"]),
    ],
)
def test_a_window_has_key_clocks_if_all_later_steps_take_corrections(build, expected):
    app = App("app")
    build(app.stream("in")).to("out")
    test = app.simulate()
    test.run()
    assert [clock for task in test.manager.tasks.values() for _, clock in task.progress.window_clocks] == expected


# Settings ---


@pytest.mark.slow
@pytest.mark.parametrize(("clock", "late"), [(None, [0]), ("shared", [0]), ("key", [])])
def test_an_app_with_a_topic_for_late_records_keeps_the_shared_clock_unless_it_asks(clock, late):
    test = counting(late="late", clock=clock).simulate()
    live(test, 3)
    send_at(test, 0, key="van")
    assert times(test) == late


@pytest.mark.slow
@pytest.mark.parametrize(("clock", "late"), [(None, []), ("shared", [0])])
def test_adding_a_topic_for_late_records_keeps_the_clock_of_the_last_run(clock, late):
    test = counting(on_error="late").simulate()
    live(test, 1)
    for app in counting(clock=clock), counting(late="late"), counting(late="late"):
        change_to(test, app)
        live(test, 1)
    send_at(test, 0, key="van")
    assert times(test) == late
    assert ('write App(history="32MiB")' in test.warnings[0]) == (clock is None)


def test_an_unknown_clock_is_refused():
    with pytest.raises(InvalidApp, match="clock: found 'device', expected 'key' or 'shared'"):
        App("app", clock="device")


@pytest.mark.slow
def test_windows_that_the_shared_clock_has_closed_stay_closed_and_open_windows_go_on():
    test = counting(clock="shared").simulate()
    send_at(test, 0, key="van")
    send_at(test, 2 * MINUTE)
    change_to(test, counting())
    test.advance("1h")
    send_at(test, 1, key="van")
    send_at(test, 2 * MINUTE + 1)
    test.advance("10s")
    assert counts(test) == [("k", 2 * MINUTE, 3 * MINUTE, 1), ("k", 2 * MINUTE, 3 * MINUTE, 2), ("van", 0, MINUTE, 1)]
    assert "no longer has its key's results" in test.warnings[0]


@pytest.mark.parametrize(
    "edited", [counting(allowed_lateness="2d"), counting(tumbling("1m", grace="10m"))], ids=["lateness", "grace"]
)
def test_a_longer_wait_also_counts_for_windows_from_before_the_edit(edited):
    test = counting().simulate()
    for time in 0, 2 * MINUTE:
        for number in range(300):
            send_at(test, time, key=str(number), run=False)
    send_at(test, 2 * MINUTE, key="van")
    test.advance("1h")
    test.read("out")
    change_to(test, edited)
    send_at(test, 1, key="7")
    send_at(test, 2 * MINUTE + 1, 5 * MINUTE, key="van")
    test.advance("10s")
    assert counts(test) == [("7", 0, MINUTE, 2), ("van", 2 * MINUTE, 3 * MINUTE, 2), ("van", 5 * MINUTE, 6 * MINUTE, 1)]
    assert late_count(test) == 0


@pytest.mark.slow
def test_a_change_to_the_shared_clock_loses_no_held_result_and_counts_none_twice():
    test = chained().simulate()
    send_at(test, 0, key="van")
    test.advance("2h")
    send_at(test, 1, key="van")
    change_to(test, chained(clock="shared"))
    test.advance("10s")
    assert values(test, "totals")[-1] == {"n": 2}
    assert newest(test, "van") == {0: 2}
    send_at(test, 2, key="van")
    assert late_count(test) == len(test.pipelines)


# The bound on keys ---


@pytest.mark.slow
@pytest.mark.parametrize("build", [counting, chained, partial(watchdog, "1s")], ids=["window", "chain", "timer"])
def test_the_state_does_not_grow_with_the_keys_that_have_come_and_gone(build, keep_keys):
    keep_keys(20)
    test = build(history=0).simulate()
    sizes = []
    for hour in range(0, 6, 2):
        for number in range(300):
            send_at(test, hour * HOUR + number, key=f"{hour}-{number}", run=False)
        test.advance("2h")
        test.advance("10s")
        sizes.append(committed(test).counts.state_keys)
    assert len(test.read("out")) == 900
    assert sizes[0] == sizes[2] < 200


def test_a_forgotten_key_replaces_no_whole_result_and_a_known_key_is_not_affected(keep_keys):
    keep_keys(2)
    test = counting(history=0).simulate()
    send_at(test, 0, 1, key="forgotten")
    send_at(test, 2, key="known")
    send_at(test, 3, key="other")
    test.advance("1h")
    test.read("out")
    send_at(test, 4, key="known")
    send_at(test, 5, MINUTE, key="forgotten")
    test.advance("10s")
    assert counts(test) == [("forgotten", MINUTE, 2 * MINUTE, 1), ("known", 0, MINUTE, 2)]
    assert "raise App(history=" in test.warnings[0]


@pytest.mark.parametrize("seed", range(10))
def test_a_record_counts_in_the_hopping_windows_that_its_key_has_not_passed(seed):
    rng = random.Random(seed)
    size = rng.choice((10, 30))
    test = counting(hopping(f"{size}ms", "10ms", grace="5ms")).simulate()
    own, model = Counter(), Counter()
    for number in range(300):
        key, time = rng.choice("abcdefgh"), 100 + number - rng.choice((0,) * 12 + (12, 40))
        send_at(test, time, key=key, run=rng.random() < 0.08)
        if number % 70 == 0:
            test.crash()
            test.run()
        own[key] = max(own[key], time)
        model.update((key, end) for end in range(time // 10 * 10 + 10, time + size + 1, 10) if end + 5 > own[key])
    test.advance("1m")
    assert {(one.key, one.value["end"] - START): one.value["n"] for one in test.read("out")} == model


# Timers ---


@pytest.mark.slow
@pytest.mark.parametrize("rekey", [False, True])
@pytest.mark.parametrize("run", [False, True])
def test_timers_fire_within_an_upload_and_then_by_silence(run, rekey):
    test = watchdog(rekey=rekey).simulate()
    test.advance("3h")
    live(test, 11)
    test.read("out")
    send_at(test, 0, 9 * MINUTE, 30 * MINUTE, key="van", run=run)
    test.advance("9m")
    assert values(test) == [["van", 19 * MINUTE]]
    test.crash()
    test.advance("70s")
    assert sorted(values(test)) == [["live", 200 * MINUTE], ["van", 40 * MINUTE]]


def test_a_fast_clock_neither_fires_nor_hides_the_timer_of_another_key():
    test = watchdog().simulate()
    test.send("in", "early", "early")
    send_fast(test, 50 * MINUTE)
    test.send("in", "later", "later")
    test.advance("9m")
    assert values(test) == []
    test.advance("62s")
    assert sorted(values(test)) == [["early", 10 * MINUTE], ["fast", HOUR], ["later", 10 * MINUTE]]


def test_a_slow_clock_that_keeps_the_partition_busy_does_not_delay_a_timer():
    test = watchdog("20s").simulate()
    test.send("in", "k", "k")
    for second in range(22):
        send_at(test, second * SECOND - HOUR, key="slow")
        test.advance("1s")
    assert values(test) == [["k", 20 * SECOND]]


def test_a_silent_keys_timer_repeats_by_its_own_clock_and_the_next_record_takes_time_back():
    test = watchdog(repeats=True).simulate()
    send_at(test, HOUR, key="live")
    send_at(test, 0, key="van")
    test.advance("35m")
    send_at(test, MINUTE, key="van")
    test.finish()
    assert [time // MINUTE for key, time in values(test) if key == "van"] == [10, 20, 30, 11]


def test_the_time_without_a_worker_is_no_silence_of_an_upload():
    test = watchdog().simulate()
    send_at(test, HOUR, key="live")
    send_at(test, 0, key="van")
    test.crash()
    test.host.seconds += 3600
    send_at(test, 2 * HOUR, key="live")
    test.advance("1m")
    assert [key for key, _ in values(test)] == ["live"]


def test_timers_outlast_changes_of_the_rule():
    test = watchdog(clock="shared").simulate()
    send_at(test, HOUR, key="before")
    change_to(test, watchdog())
    send_at(test, 0, key="van")
    change_to(test, watchdog(clock="shared"))
    send_at(test, 0, key="after")
    test.advance("11m")
    assert sorted(values(test)) == [["after", 70 * MINUTE], ["before", 70 * MINUTE], ["van", 10 * MINUTE]]

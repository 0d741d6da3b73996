"""Event time in silence, in outages, between stages, and with wrong clocks."""

from __future__ import annotations

import pytest
from streams.apps import committed, counts, send_at, times, values, window_counter, without_leader

from zbroker.streams import App, Timer, count, tumbling

SECONDS = tumbling("1s", grace="0")
CENTURY = 100 * 365 * 86_400_000


@pytest.mark.slow
@pytest.mark.parametrize("rekey", [False, True])
def test_a_device_with_its_clock_in_the_next_century_neither_closes_windows_nor_keeps_them_open(rekey: bool) -> None:
    test = window_counter(SECONDS, rekey=rekey).simulate()
    send_at(test, 0, CENTURY, 1)
    assert (counts(test), times(test)) == ([], [])
    for _ in range(30):
        send_at(test, CENTURY)
        test.advance("250ms")
    assert counts(test) == [("k", 0, 1000, 2)]


@pytest.mark.slow
def test_in_silence_time_goes_on_from_the_last_record_and_does_not_jump_to_now() -> None:
    test = window_counter(tumbling("1m")).simulate()
    year_ago = -365 * 86_400_000
    send_at(test, year_ago)
    test.advance("30s")
    send_at(test, year_ago + 1)
    test.advance("55s")
    assert counts(test) == []
    test.crash()  # the silence so far still counts
    test.advance("20s")
    assert counts(test) == [("k", year_ago, year_ago + 60_000, 2)]


@pytest.mark.slow
def test_a_partition_without_a_leader_is_not_at_its_end() -> None:
    test = window_counter(SECONDS, rekey=True).simulate(partitions=2)
    test.advance("10s")
    with without_leader(test, "in", 1):
        send_at(test, 0, 60_000, partition=0)
        send_at(test, 1, partition=1)
        test.advance("20s")
        assert counts(test) == []
    test.advance("10s")
    assert (counts(test)[0], times(test)) == (("k", 0, 1000, 2), [])


@pytest.mark.slow
def test_a_sender_that_dies_while_it_is_idle_is_waited_for() -> None:
    test = window_counter(SECONDS, rekey=True).simulate(partitions=2)
    test.advance("10s")
    test.manager.assign(test.manager.tasks.keys() - {("_streams.app.out.key1.commits", 1)})
    send_at(test, 0, 60_000, partition=0)
    send_at(test, 1, partition=1)
    test.advance("1m")
    assert (counts(test), committed(test).waiting) == ([], "the watermark of task out.key1/1")
    test.crash()
    test.advance("10s")
    assert (counts(test)[0], times(test)) == (("k", 0, 1000, 2), [])


@pytest.mark.slow
@pytest.mark.parametrize("skew_ms", [0, 200, 400])
def test_a_burst_on_the_partitions_of_an_idle_app_makes_no_record_late(skew_ms: int) -> None:
    test = window_counter(SECONDS, rekey=True).simulate(partitions=2)
    test.advance("10300ms")
    send_at(test, 0, 600_000, partition=0)
    test.advance(f"{skew_ms}ms")
    send_at(test, 1, 600_000, partition=1)
    assert (counts(test), times(test)) == ([("k", 0, 1000, 2)], [])


@pytest.mark.slow
def test_an_idle_partition_does_not_hold_back_a_busy_one() -> None:
    test = window_counter(SECONDS, rekey=True).simulate(partitions=3)
    for second in range(10):
        send_at(test, second * 1000, partition=0)
        test.advance("1s")
    assert len(counts(test)) >= 8


@pytest.mark.slow
def test_a_run_after_the_end_goes_on_with_later_windows() -> None:
    test = window_counter(SECONDS, rekey=True).simulate(partitions=2)
    for moments in ((0,), (1, 1000), ()):
        send_at(test, *moments, run=False)
        test.finish()
    assert (counts(test), times(test)) == ([("k", 0, 1000, 1), ("k", 1000, 2000, 1)], [1])
    assert "until_end has closed" in test.warnings[0]


@pytest.mark.slow
def test_a_run_after_the_end_still_joins_with_earlier_records() -> None:
    app = App("app", late="late")
    app.stream("in", str).join(app.stream("other", str), within="15m", how="left").map(list).to("out")
    test = app.simulate()
    for time, left, right in ((0, "a", "b"), (1, "b", "a")):
        send_at(test, time, key=left)
        send_at(test, time, key=right, topic="other")
        test.finish()
    assert (values(test), times(test)) == ([["a", None], ["b", "b"]], [1])


@pytest.mark.slow
def test_old_idle_markers_make_no_record_late_when_a_receiver_catches_up() -> None:
    def slow(value: int) -> int:
        test.host.seconds += 0.005
        return value

    app = App("app", late="late")
    app.stream("a").key(str).join(app.stream("b").key(str).map(slow), within="1s").to("out")
    test = app.simulate()
    test.run()
    test.manager.assign({task_id for task_id, task in test.manager.tasks.items() if task.stage.repartitions})
    for second in range(40):
        test.send("a", 0)
        for number in range(0 if 5 <= second < 15 else 10):
            test.send("b", number, run=False)
        test.advance("1s")
    test.crash()
    test.advance("30s")
    assert (times(test), len(values(test))) == ([], 88)


@pytest.mark.slow
def test_an_input_without_any_record_does_not_hold_back_a_join_several_stages_later() -> None:
    app = App("app")
    app.stream("in", str).key(str).join(app.stream("empty").key(str).key(str), within="1s", how="left").map(list).to(
        "out"
    )
    test = app.simulate(partitions=2)
    send_at(test, 0)
    test.advance("12s")
    assert values(test) == [["k", None]]


def test_a_late_record_does_not_undo_the_time_that_has_passed_in_silence() -> None:
    test = window_counter(tumbling("1h")).simulate()
    send_at(test, 0)
    test.advance("59m")
    send_at(test, -1)
    test.advance("2m")
    assert counts(test) == [("k", 0, 3_600_000, 1)]


@pytest.mark.parametrize("live", [True, False])
def test_an_old_record_sets_no_timer_back_and_stays_late_behind_the_function(live: bool) -> None:
    def watch(value: str, timer: Timer) -> str:
        timer.after("2m")
        return value

    app = App("app", late="late")
    app.stream("in", str).process(watch, on_timer=pytest.fail).window(SECONDS).aggregate(n=count()).to("out")
    test = app.simulate()
    send_at(test, 0, 100_000, 200_000, 5, run=live)
    assert (counts(test)[0], times(test)) == (("k", 0, 1000, 1), [5])


def test_a_window_over_the_apps_own_output_is_warned_of() -> None:
    app = window_counter(SECONDS)
    app.stream("first").to("in")
    assert "not in the order of time" in app.simulate().warnings[0]

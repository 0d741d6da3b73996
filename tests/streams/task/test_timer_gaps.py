"""A timer that sets itself again, across long gaps between records."""

import pytest
from streams.apps import send_at, times

from zbroker.shared.topics import DAY
from zbroker.streams import App, Timer
from zbroker.streams.operators import key_timers
from zbroker.streams.simulation import START


def watchdog(period):
    app = App("app")

    def still_silent(timer: Timer):
        timer.after(period)
        yield "silent"

    @app.each(app.stream("in", str), to="out", on_timer=still_silent)
    def watch(_value, timer: Timer):
        timer.after(period)

    return app


@pytest.mark.parametrize("live", [True, False], ids=["live", "replay"])
@pytest.mark.parametrize("period", [60_000, DAY], ids=["minute", "day"])
def test_a_timer_does_not_repeat_through_the_years_before_a_clock_was_set(period, live):
    test = watchdog(f"{period}ms").simulate()
    send_at(test, 25_000 - START, key="a", run=live)
    send_at(test, 25_000 - START, key="b", run=live)
    send_at(test, 0, key="a", run=live)
    test.advance("40s")
    # Each key reports the gap once, and the silent key goes on in its rhythm.
    assert times(test, "out") == [25_000 + period - START] * 2 + [25_000]
    (warning,) = test.warnings
    assert "still_silent leaves out its repetitions" in warning


def test_a_timer_with_a_long_period_fires_through_a_gap_of_years():
    test = watchdog("100d").simulate()
    send_at(test, -950 * DAY, 0, run=False)
    test.run()
    assert (len(times(test, "out")), test.warnings) == (9, [])


def test_a_timer_fires_through_years_in_which_other_keys_have_records(monkeypatch):
    monkeypatch.setattr(key_timers, "SKIPPED_REPEATS_MIN", 10)
    test = watchdog("10d").simulate()
    send_at(test, -805 * DAY, key="silent", run=False)
    send_at(test, *range(-800 * DAY, 1, 8 * DAY), key="busy", run=False)
    test.run()
    assert (len(times(test, "out")), test.warnings) == (80, [])


def test_many_repetitions_in_a_shorter_gap_are_announced(monkeypatch):
    monkeypatch.setattr(key_timers, "SKIPPED_REPEATS_MIN", 10)
    monkeypatch.setattr(key_timers, "ANNOUNCED_REPEATS_MIN", 100)
    test = watchdog("1d").simulate()
    send_at(test, -200 * DAY - 1, 0)
    assert len(times(test, "out")) == 200
    (warning,) = test.warnings
    assert "repeats over 100 times" in warning

"""The cluster's run time: what is counted, by whom, and what no clock that is wrong can do to it."""

from __future__ import annotations

import pytest
from core.metadata.states import apply, nodes

from zbroker.core.metadata.cluster_clock import MAX_DELAY_MS, MAX_STEP_MS, ClusterClock
from zbroker.core.metadata.controller.topic_lifecycle import RUN_TIME_INTERVAL_MS, save_run_time

HOUR, MONTH = 3_600_000, 30 * 86_400_000


def test_a_controller_goes_on_from_what_was_counted_before() -> None:
    run_time = ClusterClock()
    run_time.continue_from(5000, now=777_000)
    run_time.advance(777_100)
    assert (run_time.run_time, run_time.stamp_at(777_150)) == (5100, 5150)


def test_a_process_that_stood_still_did_not_run() -> None:
    run_time = ClusterClock()
    run_time.continue_from(0, now=0)
    run_time.advance(100)
    assert run_time.stamp_at(100 + MONTH) == 100 + MAX_STEP_MS, "what is appended before it is counted, too"
    run_time.advance(100 + MONTH)
    assert run_time.run_time == 100 + MAX_STEP_MS
    run_time.advance(200 + MONTH)
    assert run_time.run_time == 200 + MAX_STEP_MS


def test_without_the_controller_ages_stand_still_and_stamps_go_on() -> None:
    run_time = ClusterClock()
    run_time.continue_from(0, now=0)
    run_time.on_heartbeat(9000, now=100)
    assert (run_time.run_time, run_time.stamp_at(100 + HOUR)) == (9000, 9000 + HOUR)


@pytest.mark.parametrize("delay", [0, 700, MAX_DELAY_MS])
def test_a_heartbeat_that_comes_late_makes_no_stamp_too_low(delay: int) -> None:
    run_time = ClusterClock()
    run_time.continue_from(0, now=0)
    run_time.on_heartbeat(9000, now=100)
    run_time.on_heartbeat(10_000, now=1100 + delay)
    assert run_time.run_time == 10_000
    assert run_time.stamp_at(1100 + delay) == 10_000 + delay


def test_a_clock_that_jumped_is_set_right_by_the_next_heartbeat() -> None:
    run_time = ClusterClock()
    run_time.continue_from(0, now=0)
    run_time.on_heartbeat(9000, now=100)
    run_time.on_heartbeat(9100, now=200 + MONTH)
    assert run_time.run_time == 9100
    assert 9100 <= run_time.stamp_at(200 + MONTH) <= 9100 + MAX_DELAY_MS


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [2, 5, 30, 59, 100, 1000, 100_000])
def test_little_of_a_run_is_lost_if_everything_stops_at_once(seconds: int) -> None:
    state = nodes("a")
    written = 0
    for led in range(0, seconds * 1000, 100):
        written += len(apply(state, save_run_time(state, led, led)))
    assert state.run_time >= seconds * 1000 - max(1100, min(RUN_TIME_INTERVAL_MS + 100, seconds * 500))
    assert written <= 8 + seconds / 60

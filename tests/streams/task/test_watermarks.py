"""Event time in silence, in outages, between stages, and with wrong clocks."""

from __future__ import annotations

import pytest
from streams.apps import committed, counts, send_at, times, window_counter, without_leader

from zbroker.streams import tumbling

SECONDS = tumbling("1s", grace="0")
CENTURY = 100 * 365 * 86_400_000


@pytest.mark.parametrize("rekey", [False, True])
def test_a_device_with_its_clock_in_the_next_century_neither_closes_windows_nor_keeps_them_open(rekey: bool) -> None:
    test = window_counter(SECONDS, rekey=rekey).simulate()
    send_at(test, 0, CENTURY, 1)
    assert (counts(test), times(test)) == ([], [CENTURY])
    for _ in range(30):
        send_at(test, CENTURY)
        test.advance("250ms")
    assert counts(test) == [("k", 0, 1000, 2)]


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


@pytest.mark.parametrize("skew_ms", [0, 200, 400])
def test_a_burst_on_the_partitions_of_an_idle_app_makes_no_record_late(skew_ms: int) -> None:
    test = window_counter(SECONDS, rekey=True).simulate(partitions=2)
    test.advance("10300ms")
    send_at(test, 0, 600_000, partition=0)
    test.advance(f"{skew_ms}ms")
    send_at(test, 1, 600_000, partition=1)
    assert (counts(test), times(test)) == ([("k", 0, 1000, 2)], [])


def test_an_idle_partition_does_not_hold_back_a_busy_one() -> None:
    test = window_counter(SECONDS, rekey=True).simulate(partitions=3)
    for second in range(10):
        send_at(test, second * 1000, partition=0)
        test.advance("1s")
    assert len(counts(test)) >= 8


def test_a_run_after_the_end_goes_on_with_later_windows() -> None:
    test = window_counter(SECONDS, rekey=True).simulate(partitions=2)
    for moments in ((0,), (1, 1000), ()):
        send_at(test, *moments, run=False)
        test.finish()
    assert (counts(test), times(test)) == ([("k", 0, 1000, 1), ("k", 1000, 2000, 1)], [1])

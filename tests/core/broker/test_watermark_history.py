"""Where a log ended so long ago: exact where marks are, earlier where they were thinned out, never later."""

from __future__ import annotations

import random

import pytest

from zbroker.core.broker.partitions.watermark_history import MARKS_MAX, WatermarkHistory

SECOND = 1_000_000


def history(*marks: tuple[int, int], opened: int = 0) -> WatermarkHistory:
    """Of (time, high watermark), in a log that had so much when it was opened."""
    found = WatermarkHistory()
    found.open(opened, 50)
    for time, offset in marks:
        found.record(offset, time)
    return found


@pytest.mark.parametrize(("moment", "offset", "since"), [
    (0, 0, -1), (99, 0, -1), (100, 3, 0), (150, 3, 50), (200, 7, 0), (10**9, 7, 10**9 - 200),
])  # fmt: skip
def test_the_end_is_that_of_the_last_mark_before_the_moment(moment: int, offset: int, since: int) -> None:
    assert history((10, 0), (100, 3), (200, 7)).as_of(moment) == (offset, since)


def test_a_partition_whose_first_records_come_in_one_step_was_empty_before() -> None:
    assert history((100, 5)).as_of(99) == (0, -1)


def test_what_the_log_had_when_it_was_opened_was_there_before() -> None:
    """The replica hears only in steps how much of that is committed."""
    found = history((100, 2), (200, 8), (300, 10), (400, 12), opened=10)
    assert found.as_of(0) == found.as_of(250) == (10, -1)
    assert found.as_of(400) == (12, 0)


def test_what_was_committed_before_the_log_was_opened_is_not_known_unless_it_is_nothing() -> None:
    assert not history(opened=10).covers(49)
    assert history(opened=10).covers(50)
    assert history(opened=0).covers(0)


def test_records_that_replace_others_at_the_logs_end_are_new() -> None:
    found = history((100, 8), opened=10)
    found.truncate(8)
    found.record(11, 300)
    assert found.as_of(299) == (8, -1)


def test_what_an_unclean_election_has_lost_was_never_there() -> None:
    found = history((10, 0), (100, 5), (200, 9), (300, 20))
    found.record(7, 400)
    assert found.as_of(350).offset == 5
    found.record(9, 500)
    assert found.as_of(499).offset == 7
    assert found.as_of(500).offset == 9


@pytest.mark.slow
def test_marks_are_few_and_the_answer_is_never_too_late_and_hardly_too_early() -> None:
    rng = random.Random(7)
    found, truth, now = history((0, 0)), [(0, 0)], 0
    for offset in range(1, 60_000):
        now += rng.randrange(200, 2000)
        found.record(offset, now)
        truth.append((now, offset))
    assert len(found._times) <= MARKS_MAX
    for _ in range(2000):
        at = rng.randrange(1, len(truth))
        moment = truth[at][0] + 1
        told, right = found.as_of(moment).offset, truth[at][1]
        assert told <= right
        early = moment - truth[told][0]
        assert early <= (now - moment) / 16 + 2000, (moment, now, early)


@pytest.mark.slow
def test_a_slow_sensor_keeps_a_few_hundred_marks_for_a_month() -> None:
    found = history((0, 0))
    for minute in range(1, 30 * 1440):
        found.record(minute, minute * 60 * SECOND)
    assert len(found._times) < 500


def test_a_mark_that_lasted_long_stays_although_it_followed_another_at_once() -> None:
    hour = 3600 * SECOND
    found = history((0, 0), (SECOND, 1), (SECOND + 1, 2), *((hour + at, 3 + at) for at in range(MARKS_MAX)))
    assert found.as_of(hour - 1).offset == 2

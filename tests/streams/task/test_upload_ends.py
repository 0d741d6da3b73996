"""The last windows of an upload, when no record has a current timestamp."""

from __future__ import annotations

import pytest
from streams.apps import committed, counts, send_at, values

from zbroker.streams import App, count, hopping, total, tumbling
from zbroker.streams.simulation import START

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
HOURS = tumbling("1h")
SHIFT = range(0, 90 * MINUTE + 1, 10 * MINUTE)
"""Six readings in the first hour, and four in the second."""


def counting(windows=HOURS, *, after="3d", merged=False, **options):
    """Returns a simulation that has run without records for a while."""
    app = App("app", **options)
    stream = app.stream("in", str)
    if merged:
        stream = stream.merge(app.stream("other", str))
    stream.window(windows).aggregate(n=count()).to("out")
    test = app.simulate()
    test.advance(after)
    return test


def upload(test, times=SHIFT, key="van", **options):
    send_at(test, *times, key=key, **options)
    test.advance("7s")


def pace(test, times, pause, key="van"):
    for time in times:
        send_at(test, time, key=key)
        test.advance(pause)


@pytest.mark.slow
@pytest.mark.parametrize("run", [False, True])
@pytest.mark.parametrize(
    ("windows", "last"),
    [
        (HOURS, [("van", HOUR, 2 * HOUR, 4)]),
        (tumbling("1d", tz="UTC"), [("van", 0, DAY, 10)]),
        (hopping("2h", "1h"), [("van", 0, 2 * HOUR, 10), ("van", HOUR, 3 * HOUR, 4)]),
    ],
    ids=["hours", "days", "hopping"],
)
def test_the_last_windows_come_after_idle_and_only_once(windows, last, run):
    test = counting(windows)
    send_at(test, *SHIFT, key="van", run=run)
    test.read("out")
    test.crash()
    test.advance("4s")
    assert counts(test) == []
    test.advance("3s")
    assert counts(test) == last
    test.advance("2d")
    assert (counts(test), test.warnings) == ([], [])


@pytest.mark.slow
def test_a_window_that_is_not_over_comes_at_its_end_by_the_brokers_time():
    test = counting(tumbling("1d"), after="20h")
    upload(test)
    test.advance("239m")
    assert counts(test) == []
    test.advance("1m")
    assert counts(test) == [("van", 0, DAY, 10)]


@pytest.mark.slow
def test_each_upload_ends_by_itself_and_leaves_the_windows_of_other_keys_open():
    test = counting(tumbling("1d"))
    send_at(test, HOUR, key="slow")
    upload(test, key="first")
    assert counts(test) == [("first", 0, DAY, 10)]
    upload(test, SHIFT[:3], key="second")
    assert counts(test) == [("second", 0, DAY, 3)]
    pace(test, [HOUR + MINUTE, HOUR + 2 * MINUTE], "1m", key="slow")
    assert counts(test) == []
    test.advance("1d")
    assert (counts(test), committed(test).counts.late) == ([("slow", 0, DAY, 3)], 0)


@pytest.mark.parametrize(("step", "pause"), [(MINUTE, "1m"), (30 * MINUTE, "6s")], ids=["slow clock", "paced replay"])
def test_old_readings_that_come_one_by_one_give_one_result(step, pause):
    test = counting(tumbling("1d"))
    pace(test, range(0, 4 * step, step), pause)
    assert counts(test) == []


@pytest.mark.slow
def test_a_slow_clock_that_never_pauses_for_long_is_no_upload():
    test = counting(idle="10m")
    pace(test, range(0, 30 * MINUTE, 6 * MINUTE), "6m")
    test.advance("11m")
    assert counts(test) == []


@pytest.mark.slow
def test_merged_topics_with_different_delays_are_no_upload():
    test = counting(tumbling("1d"), merged=True)
    for time in range(0, 3 * MINUTE, MINUTE):
        send_at(test, time, topic="other")
        pace(test, [time + HOUR], "1m", key="k")
    assert counts(test) == []


@pytest.mark.slow
def test_a_slow_clock_that_goes_on_after_its_upload_gives_one_extra_version():
    test = counting()
    send_at(test, *SHIFT[:-1], key="van")
    pace(test, range(90 * MINUTE, 123 * MINUTE, 4 * MINUTE), "4m")
    assert [n for _, start, _, n in counts(test) if start == HOUR] == [4, 11]


@pytest.mark.slow
@pytest.mark.parametrize(("rest", "wait"), [([91], "10s"), ([91, 105], "0s")], ids=["short", "long"])
def test_the_rest_of_a_stalled_upload_corrects_the_result(rest, wait):
    test = counting()
    upload(test)
    test.read("out")
    upload(test, [minutes * MINUTE for minutes in rest])
    test.advance(wait)
    assert (counts(test), committed(test).counts.late) == ([("van", HOUR, 2 * HOUR, 4 + len(rest))], 0)


def test_an_upload_that_goes_on_after_a_restart_gives_one_result():
    test = counting()
    send_at(test, *SHIFT, key="van")
    test.read("out")
    test.crash()
    pace(test, range(91 * MINUTE, 95 * MINUTE, MINUTE), "3s")
    test.advance("4s")
    assert counts(test) == [("van", HOUR, 2 * HOUR, 8)]


@pytest.mark.slow
@pytest.mark.parametrize("memory", ["256MiB", "1MiB"])
def test_later_windows_come_too_and_count_each_record_once(memory, monkeypatch):
    if memory == "1MiB":  # two records or windows in each transaction
        monkeypatch.setattr("zbroker.streams.task.processor.MEMORY_PER_RECORD", 1 << 19)
    app = App("app", memory=memory)
    hours = app.stream("in", str).window(HOURS).aggregate(n=count())
    hours.window(tumbling("1d")).aggregate(n=total("n")).to("out")
    test = app.simulate()
    test.advance("3d")
    for begin, expected in (0, 10), (100 * MINUTE, 20):
        for key in "abc":
            send_at(test, *[begin + time for time in SHIFT], key=key, run=False)
        test.advance("7s")
        assert counts(test) == [(key, 0, DAY, expected) for key in "abc"]
    test.advance("2d")
    assert counts(test) == []


@pytest.mark.slow
def test_dense_readings_are_an_upload_although_most_are_not_looked_at():
    test = counting()
    upload(test, range(0, 11 * MINUTE, 20_000))
    assert counts(test) == [("van", 0, HOUR, 33)]


def test_the_shared_clock_waits_for_the_watermark():
    test = counting(clock="shared")
    upload(test)
    assert counts(test) == [("van", 0, HOUR, 6)]


def test_a_test_that_counts_time_from_zero_makes_no_upload():
    test = counting()
    upload(test, [time - START for time in SHIFT])
    assert [row["start"] for row in values(test)] == [0]

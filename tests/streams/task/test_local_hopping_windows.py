"""Hopping windows by the clocks of a time zone."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from streams.apps import committed, values

from zbroker.streams import App, InvalidApp, count, distinct, hopping, tumbling

BERLIN = ZoneInfo("Europe/Berlin")


def ms(local):
    return int(local.replace(tzinfo=BERLIN).timestamp() * 1000)


def results(windows, moments, aggregate, *, rekey=False):
    found = results_with("shared", windows, moments, aggregate, rekey)
    assert results_with("key", windows, moments, aggregate, rekey) == found
    if rekey:
        assert results_with("key", windows, moments, aggregate, rekey, lateness=None) == found
    return found


def results_with(clock, windows, moments, aggregate, rekey, lateness="0"):
    app = App("app", clock=clock)
    stream = app.stream("in")
    if rekey:
        stream = stream.key(lambda _: "k")
    stream.window(windows, allowed_lateness=lateness).aggregate(n=aggregate).to("out")
    test = app.simulate()
    for number, moment in enumerate(moments):
        test.send("in", number, "k", timestamp=moment, run=number % 25 == 0)
    test.finish()
    assert test.warnings == []
    takes_uploads = lateness is None or (clock, rekey) == ("key", False)
    assert committed(test).counts.state_keys == 0 or takes_uploads
    return [(one["start"], one["end"], one["n"]) for one in values(test)]


@pytest.mark.slow
@pytest.mark.parametrize("first_day", [datetime(2025, 3, 28), datetime(2025, 10, 24)], ids=["spring", "autumn"])
@pytest.mark.parametrize(("size", "every"), [(72, 24), (36, 24), (2, 1), (5, 2)])
@pytest.mark.parametrize(("aggregate", "rekey"), [(count(), False), (count(), True), (distinct(), False)])
def test_windows_follow_the_local_clock_when_it_changes(first_day, size, every, aggregate, rekey):
    moments = range(ms(first_day), ms(first_day + timedelta(days=4)), 3_000_000)
    starts = [first_day + timedelta(hours=hours) for hours in range(-72, 120, every)]
    ends = {ms(start): ms(start + timedelta(hours=size)) for start in starts}  # 02:00 gives way to 03:00 in spring
    expected = [(start, end, sum(start <= moment < end for moment in moments)) for start, end in ends.items()]
    windows = hopping(f"{size}h", f"{every}h", tz="Europe/Berlin")
    assert results(windows, moments, aggregate, rekey=rekey) == [window for window in expected if window[2]]


def test_months_hop():
    found = results(hopping("2mo", "1mo", tz="Europe/Berlin"), [datetime(2025, 2, 28, 23, tzinfo=UTC)], count())
    assert found == [(ms(datetime(2025, month, 1)), ms(datetime(2025, month + 2, 1)), 1) for month in (2, 3)]


def test_weeks_begin_on_monday():
    pane = hopping("2w", "1w", tz="Europe/Berlin").pane(ms(datetime(2025, 6, 4)))
    assert list(pane.starts) == [ms(datetime(2025, 5, 26)), ms(datetime(2025, 6, 2))]
    assert hopping("1w", "1w", tz="Europe/Berlin") == tumbling("1w", tz="Europe/Berlin")


@pytest.mark.parametrize(
    ("size", "every", "tz", "said"),
    [
        ("1d", "10m", "Europe/Berlin", "every: found 10m, expected whole hours"),
        ("3mo", "1d", "Europe/Berlin", "both or neither"),
        ("1mo", "2mo", None, "at most the size"),
        ("2d", "1d", "Berlin", "expected a time zone"),
    ],
)
def test_wrong_windows_are_refused(size, every, tz, said):
    with pytest.raises(InvalidApp, match=said):
        hopping(size, every, tz=tz)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tz", "leap", "size", "every"),
    [("Antarctica/Troll", "2026-03-29T01:00Z", "2h", "1h"), ("Pacific/Apia", "2011-12-30T10:00Z", "1d", "8h")],
)
def test_a_window_has_all_its_times_where_clocks_skip_more_than_an_hour(tz, leap, size, every):
    windows = hopping(size, every, tz=tz, offset="2h")
    middle = int(datetime.fromisoformat(leap).timestamp() * 1000)
    moments = range(middle - 86_400_000, middle + 86_400_000, 1_800_000)
    found = results(windows, moments, distinct())
    assert found == [(start, end, sum(start <= moment < end for moment in moments)) for start, end, _ in found]
    assert len({start for start, _, _ in found}) == len(found)

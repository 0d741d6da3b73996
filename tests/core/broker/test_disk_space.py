"""When a disk will be full, as far as its past says so."""

from __future__ import annotations

import pytest

from zbroker.core.broker.health.disk_space import DiskSpace

GB, MINUTE = 10**9, 60_000


def after(free: int, rates: list[tuple[int, int]]) -> DiskSpace:
    """A disk on which so many bytes a second come for so many seconds, one after the other."""
    size = free
    room, now = DiskSpace(lambda: size - free), 0
    for seconds, rate in rates:
        for _ in range(0, seconds, 2):
            now += 2000
            free -= 2 * rate
            room.record(free, now)
    return room


@pytest.mark.slow
def test_a_disk_that_fills_says_when() -> None:
    room = after(100 * GB, [(7200, 10**6)])
    assert room.free == 100 * GB - 7200 * 10**6
    assert room.full_in == pytest.approx(1000 * (100_000 - 7200), rel=0.05)


def test_a_small_disk_is_said_to_fill_within_seconds() -> None:
    assert after(40 * 10**6, [(6, 10**6)]).full_in == pytest.approx(34_000, rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(
    "rates",
    [[(7200, 0)], [(3600, 1000)], [(3600, 0), (20, 100 * 10**6)], [(600, 10**6), (600, -(10**6))]],
    ids=["nothing comes", "next month", "a burst", "retention keeps up"],
)
def test_what_is_no_concern_is_not_said(rates: list[tuple[int, int]]) -> None:
    assert after(100 * GB, rates).full_in is None


def alarms(free: int, rates: list[tuple[int, int]], *, are_records: bool = True, step: int = 2) -> list[int]:
    """Returns the seconds in which such a disk is said to fill."""
    size = free
    room, second, seen = DiskSpace(lambda: size - free if are_records else 0), 0, []
    for seconds, rate in rates:
        for _ in range(0, seconds, step):
            second += step
            free -= step * rate
            room.record(free, second * 1000)
            seen += [second] * (room.full_in is not None)
    return seen


@pytest.mark.parametrize(
    "rates",
    [
        [(6, 0), (2, 80 * 10**6), (600, 0)],
        [(300, 10**4), (2, 400 * 10**6), (600, 10**4)],
        [(300, 0), (100, 14 * 10**5), (600, 0)],
        [(300, 0), (2, 100 * 10**6), (300, 0), (2, 100 * 10**6), (600, 0)],
    ],
    ids=["a file", "a large file among records", "an installation", "two installations"],
)
def test_a_step_is_never_taken_for_growth(rates: list[tuple[int, int]]) -> None:
    assert alarms(2 * GB, rates) == []


@pytest.mark.slow
def test_a_disk_that_fills_in_ten_minutes_is_reported_within_the_first_and_until_that_stops() -> None:
    assert alarms(600 * 10**6, [(600, 0), (580, 10**6)]) == list(range(656, 1181, 2))
    assert alarms(600 * 10**6, [(600, 0), (120, 10**6), (600, 0)])[-1] < 720 + 60


@pytest.mark.slow
def test_growth_in_regular_steps_is_sustained() -> None:
    assert after(GB, [(2, 10 * 10**6), (58, 0)] * 20).full_in is not None


@pytest.mark.slow
@pytest.mark.parametrize(
    "installation",
    [[(900, 3 * 10**6)], [(1800, 2 * 10**6)], [(60, 15 * 10**6), (240, 0)] * 4],
    ids=["a quarter of an hour", "half an hour", "in steps"],
)
def test_a_large_installation_is_no_trend_but_as_many_records_are(installation: list[tuple[int, int]]) -> None:
    assert alarms(30 * GB, [(3600, 1000), *installation, (3600, 1000)], are_records=False, step=60) == []
    assert alarms(30 * GB, installation, step=60) != []


def test_other_files_are_reported_if_they_keep_growing_or_time_is_short() -> None:
    assert alarms(30 * GB, [(5520, 10**6)], are_records=False, step=60) == [5460, 5520]
    assert alarms(2 * GB, [(1200, 10**6)], are_records=False, step=60) == [1140, 1200]
    assert alarms(600 * 10**6, [(100, 10**6)], are_records=False)[0] < 60


@pytest.mark.slow
def test_the_outlook_ends_soon_after_free_space_begins_to_grow() -> None:
    assert 3600 <= alarms(18 * GB, [(600, 0), (3000, 10**6), (1200, -(10**4))], step=60)[-1] <= 3600 + 180


def test_the_outlook_lasts_while_retention_frees_less_than_is_written() -> None:
    seen = alarms(10 * GB, [(540, 10**6), (60, -4 * 10**6)] * 8, step=60)
    assert set(range(2400, 4801, 60)) <= set(seen)

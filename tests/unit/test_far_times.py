"""Local times that a system's library does not know: around 1970 on Windows, and after 2037 with 32 bits."""

from datetime import UTC, datetime, timedelta

import pytest

from zbroker.base.units import in_known_year, to_milliseconds
from zbroker.formats.times import parse_time
from zbroker.formats.zones import LocalZone, both_readings, first_moment, moment_at, offset_at, parse_zone

DAY_S = 86_400


class FewYears(datetime):
    """A time on a system whose library knows few years, and whose zone is an hour ahead of UTC."""

    def timestamp(self):
        if not 1970 < self.year < 2038:
            raise OSError(22, "Invalid argument")
        return (self - datetime(1970, 1, 1, 1)).total_seconds()


@pytest.mark.parametrize("year", [1, 1900, 1969, 1970, 2040, 2100, 9999])
def test_a_year_that_the_system_lacks_gets_the_offset_of_a_year_with_its_calendar(year):
    moment = FewYears(year, 3, 29, 0, 5)
    assert to_milliseconds(moment) == (moment - datetime(1970, 1, 1, 1)) // timedelta(milliseconds=1)
    assert in_known_year(moment).weekday() == moment.weekday()


def test_a_leap_day_stays_one():
    assert in_known_year(datetime(1968, 2, 29)) == datetime(2024, 2, 29)


@pytest.mark.parametrize("year", [1900, 1969, 1970, 2040, 5000])
def test_this_system_reads_local_times_of_any_year(year):
    naive = datetime(year, 1, 1, 0, 5)
    seconds, again = both_readings(naive, None)
    assert seconds == again
    assert moment_at(seconds) + offset_at(int(seconds), None) == naive.replace(tzinfo=UTC)
    assert first_moment(naive, None) == moment_at(seconds)
    assert moment_at(seconds).astimezone(LocalZone()).replace(tzinfo=None) == naive
    assert naive.replace(tzinfo=LocalZone()).timestamp() == seconds


@pytest.mark.parametrize("zone", ["local", "Europe/Berlin"])
def test_a_period_may_begin_before_1970(zone):
    assert parse_time("1960-01-01", 0, parse_zone(zone)) == 0
    assert parse_time("1970-01-01", 0, parse_zone(zone)) < DAY_S * 1000


def test_a_machine_without_named_zones_says_how_to_get_them(monkeypatch):
    monkeypatch.setattr("zoneinfo.available_timezones", set)
    with pytest.raises(ValueError, match="pip install tzdata"):
        parse_zone("Mars/Olympus")

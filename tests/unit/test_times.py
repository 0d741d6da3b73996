"""Times and zones mean the same to the parser and to DuckDB."""

from datetime import datetime
from importlib.resources import files
from pathlib import Path
from zoneinfo import TZPATH

import duckdb
import pytest

from zbroker.data.bridge.sql import rows
from zbroker.data.queries.zone_names import set_time_zone
from zbroker.formats.fields import as_time
from zbroker.formats.times import check_certain, parse_start, parse_time
from zbroker.formats.zones import parse_zone
from zbroker.streams.functions import event_time

RULE = "CET-1CEST,M3.5.0,M10.5.0/3"


def clocks_in_sql(zone):
    """Returns what the clocks show at 00:00 UTC in January and in July, and the notes."""
    notes = []
    with duckdb.connect() as connection:
        set_time_zone(connection, parse_zone(zone), notes.append)
        columns = [f"strftime(timestamptz '2026-{month}-01 00:00:00+00', '%H:%M')" for month in ("01", "07")]
        return " ".join(connection.sql(f"select {', '.join(columns)}").fetchall()[0]), notes


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("2026-03-29T01:59", "2026-03-29T00:59Z"),
        ("2026-03-29T02:00", "2026-03-29T01:00Z"),
        ("2026-03-29T02:30", "2026-03-29T01:00Z"),
        ("2026-10-25T02:30", "2026-10-25T00:30Z"),
        ("2026-10-25T03:00", "2026-10-25T02:00Z"),
        ("1.7.2026 24:00", "2026-07-01T22:00Z"),
    ],
)
def test_a_time_is_the_same_in_every_form_of_a_zone(set_local_zone, text, utc):
    set_local_zone(RULE)
    expected = datetime.fromisoformat(utc).timestamp() * 1000
    assert {parse_time(text, 0, parse_zone(zone)) for zone in (RULE, "Europe/Berlin", "local")} == {expected}
    assert parse_start(text, 0) == ("time", expected)


@pytest.mark.slow
def test_what_could_be_misread_is_refused():
    for zone in "UTC+1", "GMT+05:30", "CET-1CEST,M13", "ABC-99":
        with pytest.raises(ValueError, match="expected a zone"):
            parse_zone(zone)
    for text in "1701011200000", "3/4/2026":
        with pytest.raises(ValueError, match="expected a time"):
            parse_time(text, 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("zone", "clocks"),
    [("+05:30", "05:30 05:30"), ("-03:30", "20:30 20:30"), ("-5", "19:00 19:00"), (RULE, "01:00 02:00")],
)
def test_sql_has_the_chosen_zone(zone, clocks):
    assert clocks_in_sql(zone) == (clocks, [])


@pytest.mark.slow
def test_sql_has_a_local_zone_that_has_no_name(set_local_zone, tmp_path):
    folder = next(filter(Path.is_dir, map(Path, TZPATH)), None) or files("tzdata.zoneinfo")
    (tmp_path / "localtime").write_bytes((folder / "Europe/Berlin").read_bytes())
    for zone in RULE, f":{tmp_path}/localtime":
        set_local_zone(zone)
        assert clocks_in_sql("local") == ("01:00 02:00", [])


@pytest.mark.slow
def test_a_zone_that_duckdb_lacks_is_reported():
    assert "no such time zone" in clocks_in_sql("AAA-1BBB,M2.1.0,M8.1.0")[1][0]


@pytest.mark.parametrize(
    "text", ["1.1.2017 01:00+01:00", "2017-01-01 00:00 UTC", "2016-12-31t23:59:60z", "2016-12-31T24:00Z"]
)
def test_options_and_fields_take_the_same_times(text):
    found = {parse_time(text, 0), as_time(text), event_time(text), rows._time(text).timestamp() * 1000}
    assert found == {1_483_228_800_000}


def test_a_version_or_a_number_in_a_field_is_no_date():
    assert as_time("1.2.2024") is None
    assert rows._time("1701011200000") is None


@pytest.mark.parametrize(
    ("text", "zone"),
    [
        ("2026-10-25T02:30+02:00", "Europe/Berlin"),
        ("2026-10-25T03:00", "Europe/Berlin"),
        ("2026-09-06", "America/Santiago"),  # this day has no midnight
        ("-1h", "Europe/Berlin"),
        ("latest", "Europe/Berlin"),
    ],
)
def test_only_a_time_within_a_change_of_the_clocks_is_uncertain(text, zone):
    check_certain(text, parse_zone(zone))
    with pytest.raises(ValueError, match=r"showed twice; .*: 2026-10-25T02:00:00\+02:00 or 2026-10-25T02:00:00\+01:00"):
        check_certain("2026-10-25 02:00", parse_zone("Europe/Berlin"))

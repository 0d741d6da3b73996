"""A query by time says if a window's results have the window's end as their time."""

from __future__ import annotations

import pytest

MARCH_3 = 1_772_496_000_000
DAY = 86_400_000
RESULT = {"n": 1, "start": MARCH_3, "end": MARCH_3 + DAY}


def notes(archive, sql, **options):
    found = []
    archive.query(sql, on_basis=found.append, archive="", time_zone="UTC", **options)
    return " ".join(found[0].notes)


def test_results_with_their_windows_end_are_noted_in_queries_by_time(archive, topic):
    archive.send(RESULT, timestamps=[MARCH_3 + DAY])
    assert "window's end" in notes(archive, "select _timestamp::date, sum(n) from T group by all")
    assert "window's end" in notes(archive, "select n from T where _timestamp::date = '2026-03-03'")
    assert "window's end" in notes(archive, "select n from T", start="2026-03-04")
    assert notes(archive, "from T") == ""
    advised = "select n from T where to_timestamp(start / 1000)::date = '2026-03-03'"
    assert (notes(archive, advised), archive.query(advised, archive="", time_zone="UTC")) == ("", [(1,)])


@pytest.mark.parametrize("value", [RESULT, {"start": "Ulm", "end": "Bonn"}, {"start": MARCH_3, "end": MARCH_3}])
def test_other_records_with_a_start_and_an_end_are_not(value, archive, topic):
    archive.send(value, timestamps=[MARCH_3])
    assert notes(archive, "select _timestamp from T") == ""

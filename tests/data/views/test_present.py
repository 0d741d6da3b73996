"""The present period is never final, and a duration as `--from` ends a year ahead. The tests set the views' clock."""

from __future__ import annotations

import math
import time

import pytest
from data.views.test_periods import DAILY, totals
from support.views import TODAY

from zbroker.data.archive.folders import TopicArchive
from zbroker.data.queries.left_out import AHEAD_MAX_MS
from zbroker.data.queries.session import open_archive
from zbroker.data.views import periods
from zbroker.data.views.grid import ENDING_MS
from zbroker.formats.times import now_ms
from zbroker.shared.topics import DAY, HOUR

MIDNIGHT = TODAY - 3 * DAY
NOON = MIDNIGHT - 12 * HOUR
TEN_YEARS = 3650 * DAY


@pytest.fixture
def set_clock(monkeypatch):
    def set_clock(timestamp):
        monkeypatch.setattr(periods, "now_ms", lambda: timestamp)

    set_clock(NOON)
    return set_clock


def test_the_present_period_follows_a_deletion_until_a_minute_after_its_end(site, set_clock):
    site.create()
    site.send({"n": 1}, {"n": 2}, at=NOON)
    running = site.start(DAILY, each="day")
    running.settle()
    site.admin.delete_records(site.t, 0, 1)
    for clock, n, total in ((NOON, 4, 6), (MIDNIGHT + ENDING_MS - 1, 8, 14)):
        set_clock(clock)
        site.send({"n": n}, at=NOON)
        running.settle()
        assert totals(site) == [total]
        assert running.worker.troubles[site.v].cause.endswith("count only the kept records")
    set_clock(MIDNIGHT + ENDING_MS)
    site.send({"n": 16}, at=NOON)
    running.until(lambda: "ignored 1 late record" in running.worker.troubles[site.v].cause)
    assert totals(site) == [14]


@pytest.mark.parametrize("day", [0, 2], ids=["today", "ahead"])
def test_a_restart_after_a_deletion_changes_no_row(site, monkeypatch, day):
    monkeypatch.setattr(periods, "now_ms", lambda: TODAY + DAY - 1)
    site.create()
    site.send({"n": 1}, {"n": 2}, at=TODAY + day * DAY)
    running = site.start(DAILY, each="day")
    running.settle()
    site.admin.delete_records(site.t, 0, 1)
    site.send({"n": 4}, at=TODAY + day * DAY)
    running.settle()
    assert totals(site) == [6]
    running.worker.close()
    site.refresh(DAILY, each="day")
    assert totals(site) == [6]


def test_a_machine_whose_clock_is_behind_changes_no_final_row(site, set_clock):
    site.create()
    site.send({"n": 1}, {"n": 2}, at=NOON - DAY)
    site.refresh(DAILY, each="day")
    site.admin.delete_records(site.t, 0, 1)
    set_clock(NOON - TEN_YEARS)
    site.refresh(DAILY, each="day")
    assert totals(site) == [3]


def test_after_a_restart_the_present_period_counts_the_kept_records_with_a_warning(site, set_clock):
    site.create()
    site.send({"n": 1}, at=NOON - DAY)
    site.send({"n": 2}, {"n": 4}, at=NOON)
    site.refresh(DAILY, each="day")
    site.admin.delete_records(site.t, 0, 1)
    assert "kept records" not in site.refresh(DAILY, each="day")
    site.admin.delete_records(site.t, 0, 2)
    site.send({"n": 8}, at=NOON)
    trouble = site.start(DAILY, each="day").trouble(site.v)
    assert (trouble.is_warning, totals(site)) == (True, [1, 12])
    assert trouble.cause.endswith("00:00 count only the kept records")


@pytest.mark.parametrize("margin", [0, HOUR])
@pytest.mark.parametrize("total", ["count(*)", "sum(n)"])
def test_after_a_restart_the_present_period_loses_its_rows_with_its_last_record(site, set_clock, margin, total):
    counts = DAILY.replace("sum(n)", total)
    site.create()
    site.send({"n": 1}, at=NOON - DAY)
    site.send({"n": 1}, {"n": 1}, at=NOON)
    site.refresh(counts, each="day", margin=margin)
    site.admin.delete_records(site.t, 0, 3)
    assert "count only the kept records" in site.refresh(counts, each="day", margin=margin)
    assert totals(site) == [1]


def test_a_view_that_shares_the_copy_follows_the_deletion(site, set_clock):
    site.create(retention="forever")
    site.send({"n": 1}, {"n": 2}, at=NOON)
    running = site.start_all({site.v: site.definition(DAILY, each="day"), site.u: site.definition(DAILY)})
    running.settle()
    site.admin.delete_records(site.t, 0, 1)
    site.send({"n": 4}, at=NOON)
    running.settle()
    assert (totals(site), site.rows("U")) == ([6], site.query(DAILY))


def test_a_from_that_barely_covers_a_period_does_not_make_the_present_period_final(site, set_clock):
    site.create()
    site.send({"n": 1}, at=MIDNIGHT - HOUR)
    set_clock(MIDNIGHT + ENDING_MS - 1)
    site.refresh(DAILY.replace("::date", ""), each="hour", start="-3601s")
    assert totals(site) == [1]


def test_a_pause_ends_before_a_period_can_become_final(site, set_clock):
    def seconds_left(view):
        return view.latest_refresh_at() - time.monotonic()

    site.create(retention="30h")
    site.send({"n": 1}, at=NOON)
    running = site.start_all({site.v: site.definition(DAILY, each="day"), site.u: site.definition(DAILY, start="-1h")})
    running.settle()
    daily, recent = (running.worker._jobs[name].view for name in (site.v, site.u))
    assert recent.latest_refresh_at() == math.inf
    assert seconds_left(daily) == pytest.approx(12 * 3600 + 30, abs=5)
    set_clock(MIDNIGHT + 40_000)
    daily.plan()
    assert seconds_left(daily) < 0  # only a refresh counts the records
    running.settle()
    assert seconds_left(daily) == pytest.approx(6 * 3600 - 70, abs=5)


@pytest.mark.parametrize("has_new_record", [False, True])
def test_a_view_with_an_archive_goes_on_after_its_topic_was_created_again(site, archive, has_new_record):
    site.create()
    site.send({"n": 1}, at=NOON)
    archive.catch_up()
    running = site.start(DAILY, each="day", archive=str(archive.root))
    site.send({"n": 2}, at=NOON)
    running.settle()
    site.admin.delete_topic(site.t)
    files = TopicArchive(open_archive(str(archive.root)), site.t)
    files.mark_lost(files.partitions()[0][-1], 2)  # as a running bridge does, which has seen the second record
    site.create()
    with site.afresh() as other:
        if has_new_record:
            other.send({"n": 4}, at=TODAY + 2 * DAY)
        running.settle()
        other.send({"n": 8}, at=TODAY + 2 * DAY)
    running.settle()
    assert totals(site) == [3, 12 if has_new_record else 8]
    [feed] = running.worker._feeds._feeds.values()
    assert feed.complete_from <= site.records("T")[0].arrival + 1  # so a later start makes no further period final


@pytest.mark.parametrize("each", [None, "day"])
def test_a_duration_as_from_ends_a_year_ahead(site, each, caplog):
    site.create()
    site.send({"n": 1}, at=now_ms())
    site.send({"n": 2}, at=now_ms() + 300 * DAY)
    site.send({"n": 4}, {"n": 4}, key="logger-1", at=now_ms() + TEN_YEARS)
    site.send({"n": 4}, key="logger-2", at=now_ms() + TEN_YEARS)
    running = site.start(DAILY, each=each, start="-3d")
    running.settle()
    site.send({"n": 4}, key="logger-2", at=now_ms() + TEN_YEARS)
    running.settle()
    assert (totals(site), site.rows()) == ([1, 2], site.query(DAILY, start="-3d"))
    assert f"left out 3 records of {site.t} (logger-1, logger-2) with a time more than a year ahead" in running.said
    assert f"left out 4 records of {site.t} (logger-1, logger-2)" in caplog.text
    assert (running.said.count("left out"), running.worker.troubles) == (1, {})


@pytest.mark.parametrize("each", [None, "day"])
def test_a_record_counts_once_it_is_less_than_a_year_ahead(site, set_clock, each):
    site.create()
    site.send({"n": 1}, at=NOON + AHEAD_MAX_MS)
    running = site.start(DAILY, each=each, start="-3d")
    running.settle()
    assert totals(site) == []
    set_clock(NOON + 1)
    running.until(lambda: totals(site) == [1])

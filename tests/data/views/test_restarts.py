"""What a restarted view computes again, and what it does not wait for."""

from __future__ import annotations

import shutil

import pytest
from support.views import TODAY

from zbroker.data.views import basis, feed, filed_copy, runs, worker
from zbroker.formats.row_versions import REPLACES_HEADER, ROW_HEADER
from zbroker.formats.times import now_ms
from zbroker.shared.topics import DAY

DAILY = "select _timestamp::date as day, sum(n) as n from T group by all"
DAYS = range(-8, 0)
LAST = {-3, -2, -1}
"""The check of periods needs these days."""


@pytest.fixture
def computed(monkeypatch):
    """The days whose rows are computed, counted from today."""
    days = set()
    compute = runs.Runs.compute

    def noting(self, rows, periods, deadline):
        done = compute(self, rows, periods, deadline)
        days.update((period.since - TODAY) // DAY for period in done)
        return done

    monkeypatch.setattr(runs.Runs, "compute", noting)
    return days


@pytest.fixture
def history(site, state, computed):
    """A view that has counted a record of each day."""
    site.create(retention="forever")
    for day in DAYS:
        site.send({"n": 1}, at=TODAY + day * DAY)
    site.refresh(DAILY, each="day")
    computed.clear()


@pytest.mark.usefixtures("history")
@pytest.mark.parametrize("keeps_files", [True, False])
def test_a_restart_computes_only_the_periods_of_later_records(site, state, computed, keeps_files):
    for day in (-7, -5):
        site.send({"n": 0.5}, at=TODAY + day * DAY)
        state.converted = 0
        if not keeps_files:
            shutil.rmtree(state.path)
        site.refresh(DAILY, each="day")
        assert computed == {day, *LAST}
        assert state.converted <= 3 or not keeps_files
        assert site.rows() == site.query(DAILY)
        computed.clear()


@pytest.mark.usefixtures("history")
@pytest.mark.parametrize("change", ["sql", "version", "deleted row"])
def test_a_restart_on_another_basis_computes_all_periods(site, computed, monkeypatch, change):
    sql = DAILY.replace("sum(n)", "sum(n) + 1") if change == "sql" else DAILY
    if change == "version":
        monkeypatch.setattr(basis, "__version__", "99.0.0")
    elif change == "deleted row":
        first = site.records()[-1]
        site.send(None, to="V", key=first.key, at=first.timestamp)
    site.refresh(sql, each="day")
    assert (computed, site.rows()) == (set(DAYS), site.query(sql))


@pytest.mark.usefixtures("history")
def test_a_new_column_after_a_restart_reaches_all_periods(site):
    sql = "select _timestamp::date as day, sum(columns('^n')) from T group by all"
    site.refresh(sql, each="day")
    running = site.start(sql, each="day")
    running.settle()
    site.send({"n": 1, "new": 2}, at=TODAY)
    running.settle()
    assert site.rows() == site.query(sql)


@pytest.mark.usefixtures("history")
def test_a_restart_computes_all_periods_if_the_sql_reads_the_clock(site):
    sql = "select _timestamp::date as day, epoch_ms(now()) as computed_at from T group by all"
    site.refresh(sql, each="day")
    restarted_at = now_ms()
    site.refresh(sql, each="day")
    assert [row["computed_at"] >= restarted_at for row in site.rows()] == [True] * len(DAYS)


def test_the_first_removal_of_a_row_reaches_a_period_from_before_the_restart(site):
    site.create(retention="forever")
    for day in DAYS:
        site.send({"n": 1}, at=TODAY + day * DAY, headers={ROW_HEADER: str(day)})
    site.refresh(DAILY, each="day")
    running = site.start(DAILY, each="day")
    running.settle()
    site.send({"n": 5}, at=TODAY, headers={ROW_HEADER: "today", REPLACES_HEADER: "-7"})
    running.until(lambda: site.rows()[-1]["n"] == 5)
    running.settle()
    assert site.rows() == site.query(DAILY)
    assert len(site.rows()) == len(DAYS)


def test_a_list_that_has_changed_meanwhile_reaches_all_periods(site):
    sql = "select T._timestamp::date as day, sum(n * factor) as n from T join U using (_key) group by all"
    site.create(retention="forever")
    site.create("U", cleanup="compact")
    for day in DAYS:
        site.send({"n": 1}, at=TODAY + day * DAY)
    for factor in (2, 3):
        site.send({"factor": factor}, to="U")
        site.refresh(sql, each="day")
        assert [row["n"] for row in site.rows()] == [factor] * len(DAYS)


def test_a_view_of_the_last_minutes_does_not_wait_for_a_first_conversion(site, state, monkeypatch):
    state.set_records(1)
    for module, constant, value in ((feed, "SLICE_S", -1), (worker, "SLICE_S", -1)):
        monkeypatch.setattr(module, constant, value)
    for module in (feed, filed_copy):
        monkeypatch.setattr(module, "SAMPLE_RECORDS", 1)
    site.create(retention="forever")
    for n in range(40):
        site.send({"n": n}, at=TODAY - 9 * DAY + n)
    site.send({"n": 99}, at=now_ms())
    total, alarm = site.definition("select count(*) as n from T"), site.definition("select n from T", start="-10m")
    running = site.start_all({site.u: total, site.v: alarm})
    running.until(lambda: running.worker._jobs[site.v].view.is_current)
    site.send({"n": 100}, at=now_ms())
    running.until(lambda: site.rows() == [{"n": 100}, {"n": 99}])
    assert state.converted < 20
    running.settle()
    assert site.rows("U") == [{"n": 42}]

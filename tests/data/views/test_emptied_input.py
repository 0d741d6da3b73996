"""A view counts only the new records of an input that `zbroker app run --afresh` has emptied."""

from __future__ import annotations

from functools import partial

import pytest
from support.views import TODAY

from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.operations import delete_records
from zbroker.operations.consequences.final_views import store_losses
from zbroker.protocol.unreadable import VOID
from zbroker.shared.topics import DAY

DAILY = "select _timestamp::date as day, sum(x) as x from T group by all"


def send(site, value, *days_ago):
    for days in days_ago:
        site.send({"x": value}, at=TODAY - days * DAY)


@pytest.mark.parametrize("state", ["watching", "busy", "stopped"])
@pytest.mark.parametrize("options", [{"each": "day"}, {"start": "-30d"}, {}], ids=["each", "from", "whole"])
def test_the_former_records_leave_every_row(site, options, state):
    site.create(retention="forever")
    send(site, 1, 6, 5, 0)
    running = site.start(DAILY, **options)
    running.settle()
    send(site, 1, 4)  # the view does not see it
    if state == "stopped":
        running.worker.close()
    run_operation(site.admin, partial(delete_records, site.t, 0, 4, VOID))
    if state == "watching":
        running.until(lambda: running.worker._feeds._feeds[site.t, ""].starts == {0: 4})
        running.settle()
    send(site, 2, 5, 0)
    running = site.start(DAILY, **options) if state == "stopped" else running
    running.until(lambda: [row["x"] for row in site.rows()] == [2, 2])
    running.settle()
    assert (site.rows(), running.worker.troubles) == (site.query(DAILY), {})


@pytest.mark.parametrize("is_running", [True, False])
def test_final_rows_stay(site, is_running):
    site.create(retention="forever")
    send(site, 1, 9, 8, 8, 5, 0)
    running = site.start(DAILY, each="day")
    running.settle()
    site.admin.delete_records(site.t, 0, 2)
    progress = running.worker._jobs[site.v].view.progress
    running.until(lambda: max(progress.final_rows.complete_from.values()) > 0)
    if not is_running:
        running.worker.close()
    run_operation(site.admin, partial(delete_records, site.t, 0, 5, VOID))
    send(site, 7, 8, 0)
    running = running if is_running else site.start(DAILY, each="day")
    running.until(lambda: site.rows()[-1]["x"] == 7)
    running.settle()
    assert [row["x"] for row in site.rows()] == [1, 2, 7]


def test_final_rows_are_computed_again_after_the_group_is_deleted(site):
    site.create(retention="forever")
    send(site, 1, 8, 8, 0)
    site.refresh(DAILY, each="day")
    site.admin.delete_records(site.t, 0, 1)
    site.refresh(DAILY, each="day")
    run_operation(site.admin, partial(delete_records, site.t, 0, 3, VOID))
    send(site, 7, 8, 0)
    site.admin.delete_group(site.v)
    site.refresh(DAILY, each="day")
    assert [row["x"] for row in site.rows()] == [7, 7]


def test_final_rows_stay_when_the_emptied_topic_loses_records(site):
    site.create(retention="forever")
    send(site, 1, 8, 8)
    site.refresh(DAILY, each="day")
    site.admin.delete_records(site.t, 0, 1)
    run_operation(site.admin, partial(store_losses, [site.t]))  # as `--afresh` does, for a view that is stopped
    run_operation(site.admin, partial(delete_records, site.t, 0, 2, VOID))
    send(site, 7, 20, 8, 0)
    for start in (2, 3):
        site.admin.delete_records(site.t, 0, start)
        site.refresh(DAILY, each="day")
        assert [row["x"] for row in site.rows()] == [2, 7]


@pytest.mark.parametrize("state", ["watching", "busy", "stopped"])
def test_open_periods_stay_open_when_the_emptied_topic_loses_records(site, state):
    site.create(retention="forever")
    send(site, 1, 9, 5, 3, 0)
    running = site.start(DAILY, each="day")
    running.settle()
    if state == "stopped":
        running.worker.close()
    run_operation(site.admin, partial(delete_records, site.t, 0, 4, VOID))
    send(site, 7, 8, 3, 0)
    if state == "watching":
        running.until(lambda: [row["x"] for row in site.rows()] == [7, 7, 7])
    site.admin.delete_records(site.t, 0, 5)
    send(site, 2, 3, 0)
    running = site.start(DAILY, each="day") if state == "stopped" else running
    running.until(lambda: site.rows()[-1]["x"] == 9)
    running.settle()
    assert [row["x"] for row in site.rows()] == [7 if state == "watching" else 1, 9, 9]


def test_a_worker_that_lags_until_its_input_is_empty_says_what_it_has_missed(site):
    site.create(retention="forever")
    send(site, 1, 5, 0)
    running = site.start(DAILY, each="day")
    running.settle()
    send(site, 10, 0, 0)
    site.admin.delete_records(site.t, 0, 4)
    assert "before the view had counted them" in running.trouble(site.v).cause

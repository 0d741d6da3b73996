"""A view counts only the new records of an input that `zbroker app run --afresh` has emptied."""

from __future__ import annotations

from functools import partial

import pytest
from support.views import TODAY

from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.operations import delete_records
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
    if state == "stopped":
        running.worker.close()
    run_operation(site.admin, partial(delete_records, site.t, 0, 3, VOID))
    if state == "watching":
        running.until(lambda: running.worker._feeds._feeds[site.t, ""].starts == {0: 3})
        running.settle()
    send(site, 2, 5, 0)
    running = site.start(DAILY, **options) if state == "stopped" else running
    running.until(lambda: [row["x"] for row in site.rows()] == [2, 2])
    running.settle()
    assert (site.rows(), running.worker.troubles) == (site.query(DAILY), {})

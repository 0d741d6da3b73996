"""`--each`: only touched periods are computed, and rows outlast their records."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from support.views import TODAY

from zbroker import InvalidRequest
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.periods import Period
from zbroker.data.views import feed, periods, runs, split_check, view
from zbroker.formats.times import now_ms
from zbroker.shared.topics import DAY, HOUR

DAILY = "select _key as k, _timestamp::date as day, sum(n) as n from T group by all"
SHIFTED = "select (_timestamp - interval 6 hour)::date as day, sum(n) as n from T group by all"
STEPS = """select _timestamp::date as day, sum(step) as used
    from (select *, n - lag(n) over (order by _timestamp) as step from T) group by all"""


def send_days(site, *days, n=1, **options):
    """Sends a record at noon of some days. Today is 0."""
    for day in days:
        site.send({"n": n}, at=TODAY + day * DAY + 12 * HOUR, **options)


def totals(site):
    return [row["n"] for row in sorted(site.rows(), key=lambda row: (row["day"], row.get("k")))]


def committed(site):
    with BatchClient(site.servers) as client:
        return client.committed(site.v)


@pytest.fixture
def computed(monkeypatch):
    """The periods that views have run their SQL for."""
    found = []
    compute = runs.Runs.compute

    def noting(self, rows, periods, deadline):
        done = compute(self, rows, periods, deadline)
        found.extend(done)
        return done

    monkeypatch.setattr(runs.Runs, "compute", noting)
    return found


def test_a_late_record_costs_one_run_and_no_record_costs_nothing(site, computed):
    site.create()
    send_days(site, -4, -3, -2, -1)
    running = site.start(DAILY, each="day")
    running.settle()
    computed.clear()
    send_days(site, -3)
    running.settle()
    commits = committed(site)
    running.settle()
    assert computed == [Period(TODAY - 3 * DAY, TODAY - 2 * DAY)]
    assert committed(site) == commits
    assert site.rows() == site.query(DAILY)
    assert site.records()[-1].timestamp == TODAY - 3 * DAY


def test_a_busy_present_period_does_not_starve_a_late_record(site, monkeypatch):
    site.create()
    send_days(site, -3)
    running = site.start(DAILY, each="day")
    running.settle()
    monkeypatch.setattr(view, "SLICE_S", 0.001)  # as if each run took longer than a turn
    send_days(site, -3)
    site.send({"n": 5})
    running.worker.step()
    assert totals(site) == [2, 5]


def test_totals_outlast_their_records_and_late_records_for_them_are_logged(site):
    site.create()
    send_days(site, -3, -2, -2, -1)
    running = site.start(DAILY, each="day")
    running.settle()
    site.admin.delete_records(site.t, 0, 2)
    send_days(site, -3, -2, -1)
    running.settle()
    trouble = running.trouble(site.v)
    assert (totals(site), trouble.is_warning, running.said.count(trouble.cause)) == ([1, 2, 2], True, 1)
    days = [datetime.fromtimestamp((TODAY + day * DAY) / 1000, UTC).date() for day in (-3, -2)]
    assert f"ignored 2 late records of {site.t} ({days[0]} 12:00 to {days[1]} 12:00; a)" in trouble.cause
    send_days(site, -2)
    assert "ignored 1 late record " in site.refresh(DAILY, each="day")
    assert "ignored" not in site.refresh(DAILY, each="day")
    assert totals(site) == [1, 2, 2]


def test_records_that_were_counted_are_not_late_when_their_period_becomes_final(site):
    site.create()
    send_days(site, -4)
    running = site.start(DAILY, each="day")
    running.settle()
    send_days(site, -3, -3, -3, -1)
    running.settle()
    site.admin.delete_records(site.t, 0, 2)
    running.settle()
    assert (totals(site), running.worker.troubles, len(running.log)) == ([1, 3, 1], {}, 1)


def test_records_that_expired_unread_are_a_warning(site):
    site.create()
    send_days(site, -3)
    site.refresh(DAILY, each="day")
    send_days(site, -3, -1)
    site.admin.delete_records(site.t, 0, 2)
    running = site.start(DAILY, each="day")
    trouble = running.trouble(site.v)
    assert (trouble.is_warning, totals(site)) == (True, [1, 1])
    assert "before the view had counted them" in trouble.cause


def test_from_makes_earlier_periods_final(site):
    site.create()
    send_days(site, -5, -1)
    site.refresh(DAILY, each="day")
    site.refresh(DAILY.replace("sum(n)", "10 * sum(n)"), each="day", start="-3d")
    assert totals(site) == [1, 10]


def test_an_edit_keeps_final_rows_and_cannot_change_their_key(site):
    site.create()
    send_days(site, -3, -1)
    by_day = "select _timestamp::date as day, sum(n) as n from T group by all"
    site.refresh(by_day, each="day")
    site.refresh(DAILY, each="day")
    assert site.rows() == site.query(DAILY)
    site.admin.delete_records(site.t, 0, 1)
    site.admin.delete_group(site.v)  # the rows alone decide
    for sql, options in (
        (by_day, {"each": "day"}),
        (DAILY, {"each": "day", "time_zone": "Asia/Tokyo"}),
        (DAILY, {"start": "-6d"}),
    ):
        with pytest.raises(InvalidRequest, match=r"has final rows.*name a new topic"):
            site.refresh(sql, **options)
    site.refresh(DAILY.replace("sum(n)", "10 * sum(n)"), each="day")
    assert totals(site) == [1, 10]


def test_a_period_without_records_is_left_alone_after_the_input_was_replaced(site):
    site.create()
    send_days(site, -2, -1)
    running = site.start(DAILY, each="day")
    running.settle()
    site.admin.delete_topic(site.t)
    site.create()
    with site.afresh() as other:
        send_days(other, -1, n=5)
    running.settle()
    assert totals(site) == [1, 5]


def test_a_hole_in_the_archive_makes_its_periods_final(site, archive):
    site.create()
    options = {"each": "day", "archive": str(archive.root)}
    send_days(site, -3)
    archive.catch_up()
    send_days(site, -2, -2, -1)
    site.refresh(DAILY, **options)
    site.admin.delete_records(site.t, 0, 2)
    send_days(site, -1)
    assert "deleted before they were archived" in site.refresh(DAILY, **options)
    assert totals(site) == [1, 2, 2]


@pytest.mark.parametrize(
    "sql",
    [
        STEPS,
        "select _timestamp::date as day, sum(sum(n)) over (order by day) as total from T group by day",
        "select min(_timestamp) as first_seen from T",
    ],
)
def test_sql_that_looks_beyond_its_period_is_refused(site, sql):
    site.create()
    send_days(site, -3, -2, -1)
    with pytest.raises(InvalidRequest, match=r"--margin.*--whole.*second view.*The plain query gives"):
        site.refresh(sql, each="day")
    assert site.v not in [topic.name for topic in site.admin.topics()]


def test_a_running_total_is_refused_on_its_first_day(site):
    site.create()
    send_days(site, -1)
    sql = "select _timestamp::date as day, sum(sum(n)) over (order by day) as total from T group by day"
    for margin in (0, DAY):
        with pytest.raises(InvalidRequest, match=r"sum\(…\) over \(order by …\) would begin again.*second view"):
            site.refresh(sql, each="day", margin=margin)
    assert site.v not in [topic.name for topic in site.admin.topics()]


def test_a_running_total_for_each_order_is_accepted_until_an_order_spans_two_days(site):
    sql = "select _timestamp, o, sum(n) over (partition by o order by _timestamp) as total from T"
    site.create()
    site.send({"o": 1, "n": 1}, at=TODAY - 2 * DAY)
    site.refresh(sql, each="day")
    assert site.rows() == site.query(sql)
    site.send({"o": 1, "n": 2}, at=TODAY - DAY)
    assert "a row depends on records outside its period" in site.refresh(sql, each="day")


@pytest.mark.parametrize("later_days", [(), (-3, -2, -1)])
def test_a_period_without_records_gets_the_row_of_its_margin(site, later_days):
    site.create()
    send_days(site, -6, *later_days)
    site.send({"n": 10}, at=TODAY - 4 * DAY + HOUR)
    running = site.start(SHIFTED, each="day", margin=6 * HOUR)
    running.settle()
    assert (site.rows(), running.worker.troubles) == (site.query(SHIFTED), {})
    site.refresh(SHIFTED.replace("from T", "from T where n < 10"), each="day", margin=6 * HOUR)
    assert totals(site) == [1] * (1 + len(later_days))


def test_a_record_in_a_margin_deletes_no_row_of_a_topic_that_was_created_again(site):
    site.create()
    send_days(site, -2)
    running = site.start(DAILY, each="day", margin=HOUR)
    running.settle()
    site.admin.delete_topic(site.t)
    site.create()
    with site.afresh() as other:
        other.send({"n": 5}, at=TODAY - DAY)
    running.settle()
    assert totals(site) == [1, 5]


def test_a_record_in_a_margin_counts_in_its_row_after_the_topic_was_created_again(site):
    site.create()
    send_days(site, -3, -2, n=5)
    running = site.start(SHIFTED, each="day", margin=6 * HOUR)
    running.settle()
    site.admin.delete_topic(site.t)
    site.create()
    with site.afresh() as other:
        other.send({"n": 1}, at=TODAY - DAY + HOUR)
    running.settle()
    assert (totals(site), site.rows()[1:]) == ([5, 1], site.query(SHIFTED))
    assert "only its present records count" in running.said


def test_a_value_that_python_cannot_read_is_a_difference(site):
    site.create()
    send_days(site, -2, -1)
    with pytest.raises(InvalidRequest, match="a row depends on records outside"):
        site.refresh("select _timestamp, (repeat('9', 5000) || count(*) over ())::bignum from T", each="day")


def test_a_margin_that_turns_out_too_short_is_a_warning_until_the_gap_is_filled(site, monkeypatch):
    monkeypatch.setattr(split_check, "RECHECK_S", 0)
    site.create()
    send_days(site, -4, -3)
    site.refresh(STEPS, each="day", margin=13 * HOUR)
    send_days(site, -1, n=7)
    running = site.start(STEPS, each="day", margin=13 * HOUR)
    assert running.trouble(site.v).is_warning
    send_days(site, -2, n=3)
    running.settle()
    assert (site.rows(), running.worker.troubles) == (site.query(STEPS), {})


def test_each_run_sees_all_of_a_whole_list(site):
    site.create()
    site.create("U", retention="forever")
    sql = """select s._timestamp::date as day, sum(s.n * p.n) as n
        from T s asof join U p on s._timestamp >= p._timestamp group by all"""
    send_days(site, -30, n=10, to="U")
    send_days(site, -3, -2, -1)
    running = site.start(sql, each="day", whole=["U"])
    running.settle()
    send_days(site, -2, n=20, to="U")
    running.settle()
    assert totals(site) == [10, 20, 20]


def test_a_bad_record_affects_only_its_own_period_or_row(site):
    site.create()
    sql = """select (_timestamp + to_days(shift::int))::date as day,
        sum(if(code = 'x', error('a bad code'), code::int)) as n from T group by all"""
    site.send({"code": "1", "shift": 0}, at=TODAY - DAY)
    running = site.start(sql, each="day")
    running.settle()
    site.send({"code": "5", "shift": -9}, {"code": "1", "shift": 0}, at=TODAY - DAY)
    assert "a row is left out, because its day" in running.trouble(site.v).cause
    site.send({"code": "x", "shift": 0}, at=TODAY - 3 * DAY)
    site.send({"code": "1", "shift": 0}, at=TODAY - DAY)
    running.until(lambda: totals(site) == [3] and not running.worker.troubles[site.v].is_warning)
    assert "in the day from" in running.worker.troubles[site.v].cause


def test_wrong_clocks_get_their_own_rows(site):
    site.create()
    for at in (0, 30 * DAY, now_ms() + 3650 * DAY, now_ms()):
        site.send({"n": 1}, at=at)
    for _ in range(2):
        site.refresh(DAILY, each="day", time_zone="Europe/Berlin")
    assert site.rows() == site.query(DAILY, time_zone="Europe/Berlin")
    assert len(site.records()) == 4


@pytest.mark.parametrize("hour", ["date_trunc('hour', _timestamp)", "time_bucket(interval 1 hour, _timestamp)"])
def test_the_repeated_hour_in_autumn(site, hour):
    site.create()
    sql = f"select {hour} as hour, count(*) as n from T group by all"
    midnight = int(datetime.fromisoformat("2025-10-26T00:00+02:00").timestamp()) * 1000
    running = site.start(sql, each="hour", time_zone="Europe/Berlin")
    for step in range(2, 10):
        site.send({}, at=midnight + step * HOUR // 2)
        running.settle()
    assert site.rows() == site.query(sql, time_zone="Europe/Berlin")


@pytest.mark.parametrize("is_restart", [True, False])
def test_a_backlog_does_not_hold_up_the_present_period(site, state, monkeypatch, is_restart):
    state.set_records(1)
    for constant in ("FEW_OFFSETS", "SAMPLE_RECORDS"):  # so that a few records are a backlog
        monkeypatch.setattr(feed, constant, 0)
    reach = feed.Feed._reach_period

    def reach_only_the_present(self, period, reader, deadline):
        return period == reader.need.urgent and reach(self, period, reader, deadline)

    site.create()
    sql = "select _timestamp::date as day, count(*) as n, last(n) as newest from T group by all"
    site.send({"n": 0})
    running = site.start(sql, each="day")
    running.settle()
    for day in (-2, 9, -1):
        send_days(site, day, day)
        site.send({"n": day})
    if is_restart:
        running = site.start(sql, each="day")
    with monkeypatch.context() as patch:
        patch.setattr(feed.Feed, "_reach_period", reach_only_the_present)  # the backlog never ends
        running.until(lambda: totals(site) == [4])
        site.send({"n": 77})
        running.until(lambda: totals(site) == [5])
        assert site.admin.describe_group(site.v).lag == 10
    running.settle()
    assert site.rows() == site.query(sql)


def test_a_whole_list_is_never_seen_in_part_although_another_view_splits_it(site, monkeypatch):
    site.create(retention="forever")
    site.create("U")
    shares = "select _timestamp::date as day, count(*) * (select sum(n) from T) as n from U group by all"
    views = {site.v: site.definition(shares, each="day", whole=["T"]), f"{site.v}2": site.definition(DAILY, each="day")}
    send_days(site, -3, 0)
    send_days(site, 0, to="U")
    running = site.start_all(views)
    running.settle()
    running = site.start_all(views)
    send_days(site, 0, n=10)
    fill = feed.Feed.fill

    def fill_only_the_present(self, reader):
        if self.topic.name != site.t or reader.need.urgent:
            fill(self, reader)

    with monkeypatch.context() as patch:
        patch.setattr(feed.Feed, "fill", fill_only_the_present)
        running.until(lambda: 11 in [row["n"] for row in site.rows(f"{site.v}2")])
    running.settle()
    assert [record.value["n"] for record in site.records()] == [2, 12]


def test_a_row_that_is_too_large_holds_up_only_its_period(site):
    site.create()
    site.create("V", cleanup="compact", max_batch="64KiB")
    sql = "select _timestamp::date as day, sum(n) as n, repeat('x', sum(n)::int) as text from T group by all"
    send_days(site, -3, -2)
    running = site.start(sql, each="day")
    running.settle()
    send_days(site, -2, n=100_000)
    assert "in the day from" in running.trouble(site.v).cause
    send_days(site, -3)
    running.until(lambda: totals(site) == [2, 1])


def test_a_view_recovers_when_its_machines_clock_is_corrected(site, monkeypatch):
    site.create()
    send_days(site, -1)
    running = site.start(DAILY, each="day", start="-3d")
    running.settle()
    with monkeypatch.context() as patch:
        patch.setattr(periods, "now_ms", lambda: now_ms() + 99 * DAY)
        running.settle()
    send_days(site, -1)
    running.settle()
    assert totals(site) == [2]

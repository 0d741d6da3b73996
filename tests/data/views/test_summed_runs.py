"""A view with subtotals equals the query, while its topic changes at random and lies in files of a few records."""

from __future__ import annotations

import itertools
import math
import random
from datetime import UTC, datetime

import pytest
from support.views import TODAY

from zbroker.data.columns.folder import TEST_VARIABLE
from zbroker.data.views import periods, runs, subtotals
from zbroker.data.views.subtotal_sql import TABLE
from zbroker.formats.row_versions import ROW_HEADER
from zbroker.shared.topics import DAY, HOUR

PLACE = "(_timestamp, _partition, _offset)"
BY_KEY = f"select _key, count(*) as n, sum(x) as x, avg(x) as mean, arg_max(x, {PLACE}) as last from T group by all"
VIEWS = [
    BY_KEY,
    "select x, count(*) as n, max(air.c) as high, min(x) as low from T where x > 1 or x = 'n/a' group by x",
    f"""select air.room, sum(air.c) as c, last(air.c order by {PLACE}) as last, count(air.c) as n from T
        group by all having count(*) > 1""",
]
NOON = TODAY + 12 * HOUR


@pytest.fixture
def clock(monkeypatch):
    """The time as views see it, in a list."""
    now = [NOON]
    for module in (periods, runs):
        monkeypatch.setattr(module, "now_ms", lambda: now[0])
    monkeypatch.setattr(periods, "CLOCK_S", 0)
    return now


def has_subtotals(running, name):
    connection = running.worker._jobs[name].view.query.connection
    return bool(connection.execute("from duckdb_tables() where table_name = ?", [TABLE.strip('"')]).fetchall())


def as_texts(rows):
    """Returns rows with texts, since a query gives each column one type. All numbers here are exact in a float."""
    return sorted([str(value).lower().removesuffix(".0") for value in row.values()] for row in rows)


def catch_up(site, running):
    running.worker._feeds.expect_news(site.t)
    running.worker.step()
    running.settle()


def send_some(site, chance, now, turn):
    """Sends readings, of which many are late. Later turns bring further kinds of values."""
    for _ in range(chance.randint(1, 9)):
        number = chance.randrange(6)
        kinds = [number, number + 0.25, None, str(number), "n/a", True][: turn + 1]
        room = chance.choice(["hall", 7, "7"][: turn // 2 + 1])
        value = {"x": chance.choice(kinds), "air": {"room": room, "c": chance.choice(kinds)}}
        at = now - chance.choice([0, chance.randrange(7 * HOUR)]) if turn else now
        site.send(value, key=chance.choice("abc"), at=at, partition=chance.randrange(2))


@pytest.mark.parametrize(
    ("number", "start", "seed"),
    [
        pytest.param(*case, marks=() if case in ((0, "", 0), (0, "-6h", 1)) else pytest.mark.long)
        for case in itertools.product(range(len(VIEWS)), ("", "-6h"), range(2))
    ],
)
def test_a_view_equals_the_query(site, clock, state_folder, monkeypatch, number, start, seed):
    monkeypatch.setenv(TEST_VARIABLE, "3")
    chance = random.Random(seed)
    sql = VIEWS[number]
    site.create(partitions=2, retention="forever")
    send_some(site, chance, NOON, 0)
    running = site.start(sql, start=start)
    for turn in range(1, 9):
        catch_up(site, running)
        since = {"start": datetime.fromtimestamp((clock[0] - 6 * HOUR) / 1000, UTC)} if start else {}
        assert as_texts(site.rows()) == as_texts(site.query(sql, **since)), turn
        assert has_subtotals(running, site.v)
        clock[0] += chance.choice([1, 60_000, HOUR])
        send_some(site, chance, clock[0], turn)
        if chance.random() < 0.4:
            for partition, end in site.admin.offsets(site.t).items():
                site.admin.delete_records(site.t, partition, chance.randint(0, end // 2))
        for file in sorted(state_folder.rglob("*.parquet")):
            if chance.random() < 0.1:
                file.unlink()


def test_a_deleted_record_of_a_clock_that_was_ahead_leaves_the_subtotals(site, clock):
    clock[0] += 3 * DAY  # the records arrived before the view's period
    site.create(retention="forever")
    site.send({"x": 1}, {"x": 2}, at=clock[0])
    running = site.start("select sum(x) as x from T", start="-6h")
    running.settle()
    assert has_subtotals(running, site.v)
    site.admin.delete_records(site.t, 0, 1)
    catch_up(site, running)
    assert site.rows() == [{"x": 2}]


def test_a_period_that_is_over_keeps_a_deleted_record_of_a_clock_that_was_ahead(site, clock):
    clock[0] += 3 * DAY
    site.create(retention="forever")
    site.send({"x": 1}, {"x": 2}, at=clock[0] - DAY)
    running = site.start("select _timestamp::date as day, sum(x) as x from T group by all", each="day")
    running.settle()
    site.admin.delete_records(site.t, 0, 1)
    catch_up(site, running)
    assert [row["x"] for row in site.rows()] == [3]


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(("days_until_deletion", "total"), [(0, 4), (1, 3)], ids=["present", "over"])
def test_a_period_that_is_over_is_final_once_it_loses_a_record_of_a_clock_that_was_ahead(
    site, clock, days_until_deletion, total, is_restarted
):
    stamped = NOON + 3 * DAY
    clock[0] = stamped + days_until_deletion * DAY
    sql = "select _timestamp::date as day, sum(x) as x from T group by all"
    site.create(retention="forever")
    site.send({"x": 1}, {"x": 2}, at=stamped)
    running = site.start(sql, each="day")
    running.settle()
    site.admin.delete_records(site.t, 0, 2)
    catch_up(site, running)
    if is_restarted:
        running.worker.close()
        running = site.start(sql, each="day")
    clock[0] += DAY
    site.send({"x": 4}, at=stamped)
    site.send({"x": 50}, at=stamped - DAY)
    catch_up(site, running)
    assert sorted(row["x"] for row in site.rows()) == [total, 50]
    assert ("ignored 1 late record" in str(running.worker.troubles)) == (total == 3)


def test_a_record_that_is_years_ahead_keeps_no_deleted_file_in_the_copy(site, clock):
    site.create(retention="forever")
    site.send({"x": 1}, at=clock[0] - 5 * DAY)
    site.send({"x": 2}, at=clock[0] + 3000 * DAY)
    running = site.start("select _timestamp::date as day, sum(x) as x from T group by all", each="day")
    running.settle()
    copy = running.worker._feeds._feeds[site.t, ""].copy
    assert len(copy._parts()) == 1
    rows = [row for row in site.rows() if row["x"] == 1]
    site.admin.delete_records(site.t, 0, 2)
    catch_up(site, running)
    assert (copy._parts(), site.rows()) == ([], rows)


def test_a_deleted_record_of_a_clock_that_was_ahead_leaves_the_subtotals_after_its_file_was_dropped(site, clock, state):
    clock[0] += 3 * DAY
    site.create(retention="forever")
    site.send({"x": 1}, {"x": 2}, {"x": 4}, at=clock[0])
    running = site.start("select sum(x) as x from T", start="-6h")
    running.settle()
    assert has_subtotals(running, site.v)
    [path] = state.links()
    path.write_bytes(bytes(path.stat().st_size))
    feed = running.worker._feeds._feeds[site.t, ""]
    feed.copy.find_damaged_files()  # as a view that shares the copy would
    assert feed.copy.is_damaged
    feed.read()
    site.admin.delete_records(site.t, 0, 1)
    catch_up(site, running)
    assert site.rows() == [{"x": 6}]


def test_idioms_have_subtotals_and_leave_out_a_nan(site):
    sql = """select to_char(_timestamp, 'YYYY') as year, width_bucket(x, 0, 8, 2) as bucket, count(*) as n,
        first(x, _offset) as first, last(x, _offset) as last, round(avg(x)::numeric, 2) || ' W' as mean,
        epoch(sum(_offset * interval '1 second')) as seconds from T group by 1, 2"""
    site.create()
    site.send({"x": 1})
    running = site.start(sql)
    for x in (2.5, math.nan, 6, math.inf, "n/a", "7"):
        site.send({"x": x})
        catch_up(site, running)
        assert as_texts(site.rows()) == as_texts(site.query(sql)), x
        assert has_subtotals(running, site.v)
    assert {row["bucket"]: row["mean"] for row in site.rows()} == {1: "1.75 W", 2: "6.50 W", None: None}


def test_a_sum_of_numerics_has_subtotals_and_no_digits_from_rounding(site):
    site.create(retention="forever")
    site.send({"x": 100.1})
    running = site.start("select _key, sum(x::numeric) as x from T group by all")
    for x, total in ((0.2, 100.3), (-100, 0.3), ("n/a", 0.3)):
        running.settle()
        site.send({"x": x})
        catch_up(site, running)
        assert site.rows() == [{"_key": "a", "x": total}]
    assert has_subtotals(running, site.v)


def test_a_refresh_reads_only_the_new_records(site, monkeypatch):
    site.create()
    site.send(*[{"x": 1}] * 5)
    running = site.start(BY_KEY)
    running.settle()
    query = running.worker._jobs[site.v].view.query
    read = []
    update = subtotals.Subtotals.update

    def counting(*arguments):
        update(*arguments)
        read.append(len(query.connection.sql(f"from {site.t}")))

    monkeypatch.setattr(subtotals.Subtotals, "update", counting)
    site.send({"x": 2}, {"x": 4})
    catch_up(site, running)
    assert (read, site.rows()[0]["x"]) == ([2], 11)


def test_the_present_period_keeps_its_subtotals_when_another_gets_a_record(site, clock):
    sql = "select _timestamp::date as day, sum(x) as x from T group by all"
    site.create(retention="forever")
    site.send({"x": 1}, at=NOON)
    running = site.start(sql, each="day")
    for now, at in ((NOON, NOON - DAY), (NOON, NOON), (NOON + DAY, NOON + DAY), (NOON + DAY, NOON)):
        clock[0] = now
        site.send({"x": 2}, at=at)
        catch_up(site, running)
        assert site.rows() == site.query(sql)
        assert has_subtotals(running, site.v)


def test_a_replaced_row_no_longer_counts(site):
    site.create(retention="forever")
    running = site.start("select sum(x) as x from T")
    for row, x, total in ((b"a", 1, 1), (b"b", 2, 3), (b"c", 4, 7), (b"a", 10, 16)):
        site.send({"x": x}, key=row, at=NOON, headers=[(ROW_HEADER, row)])
        catch_up(site, running)
        assert site.rows() == [{"x": total}]


def test_too_many_groups_are_computed_from_the_records(site, monkeypatch):
    monkeypatch.setattr(subtotals, "SUBTOTALS_MAX", 1)
    site.create()
    running = site.start(BY_KEY)
    for key in "aba":
        site.send({"x": 1}, key=key)
        catch_up(site, running)
        assert site.rows() == site.query(BY_KEY)
    assert not has_subtotals(running, site.v)


def test_an_error_is_that_of_the_users_own_sql(site):
    site.create()
    site.send({"x": 1})
    running = site.start("select sum(if(x > 1, error('too hot'), x)) as x from T")
    running.settle()
    site.send({"x": 2})
    running.worker._feeds.expect_news(site.t)
    trouble = str(running.trouble(site.v))
    assert "too hot" in trouble
    assert "zbroker" not in trouble
    site.send({"x": 1})
    site.admin.delete_records(site.t, 0, 2)
    running.until(lambda: site.v not in running.worker.troubles)
    assert site.rows() == [{"x": 1}]
    assert has_subtotals(running, site.v)

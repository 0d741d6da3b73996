"""What a view refuses, which periods it computes, and which key its rows get. No node runs."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from datetime import datetime

import duckdb
import pytest

from zbroker import InvalidRequest
from zbroker.client.periods import ALWAYS, EARLIEST, Period
from zbroker.core.broker.health.failed_bridges import FailedBridges
from zbroker.core.metadata.health.checks import NODE_CHECKS, run_checks, without_data
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.data.queries.expressions import may_read_clock
from zbroker.data.queries.statement import syntax_tree
from zbroker.data.views import rules
from zbroker.data.views.cache import Cache
from zbroker.data.views.calendar import Calendar
from zbroker.data.views.default_key import grouped_columns
from zbroker.data.views.definition import NOTE_MAX, Definition, encode_note, find_note
from zbroker.data.views.final_rows import FinalRows
from zbroker.data.views.finality import decide
from zbroker.data.views.grid import ENDING_MS, Grid
from zbroker.data.views.rules import Source
from zbroker.data.views.running_totals import find_running_total
from zbroker.data.views.schedule import Schedule, pause_after, retry_pause
from zbroker.data.views.split_check import is_close
from zbroker.protocol.messages import BridgeFailure, GroupOffset
from zbroker.shared.topics import DAY, HOUR

WEEK = Source("t", is_compacted=False, retention=7 * DAY, expires=True)
BY_SIZE = WEEK._replace(retention=None)
FOREVER = Source("t", is_compacted=False, retention=None, expires=False)
TABLE = Source("u", is_compacted=True, retention=None, expires=False)

RULES = {
    "a log that stays": ({}, [FOREVER, TABLE], None),
    "a log that expires": ({}, [WEEK], "add --each.*--from -7d .*retention=forever"),
    "a log with a size limit": ({}, [BY_SIZE], "totals would shrink.*a --from such as -1h"),
    "by day": ({"each": "day"}, [WEEK, TABLE], None),
    "by day, with a size limit": ({"each": "day"}, [BY_SIZE], None),
    "a period as long as the retention": ({"each": "week"}, [WEEK], "does not cover a whole week"),
    "a long margin": ({"each": "day", "margin": 3 * DAY}, [WEEK], "two margins of 3d"),
    "an endless margin": ({"each": "hour", "margin": 3650 * DAY}, [FOREVER], "more than 10,000 hours"),
    "recent records": ({"start": "-7d"}, [WEEK], None),
    "more than is kept": ({"start": "-8d"}, [WEEK], "does not cover --from -8d"),
    "a fixed start, which will expire": ({"start": "2026-03-03"}, [WEEK], "totals would shrink"),
    "less than a period": ({"each": "day", "start": "-1d"}, [FOREVER], "--from -1d does not cover a whole day"),
    "a table that expires": ({"start": "-1h"}, [TABLE._replace(expires=True)], "reads all of u.*cleanup=compact"),
    "a list that expires": ({"each": "day", "whole": ("u",)}, [WEEK, WEEK._replace(name="u")], "reads all of u"),
    "a list that is not read": ({"whole": ("x",)}, [FOREVER], "--whole names x"),
    "nothing to split": ({"each": "day"}, [TABLE], "drop --each"),
    "no time": ({"each": "day", "sql": "select count(*) from t"}, [WEEK], "--time-field"),
    "no zone": ({"each": "day", "time_zone": ""}, [WEEK], "needs a --time-zone"),
    "the machine's zone": ({"each": "day", "time_zone": "local"}, [WEEK], "needs a --time-zone"),
    "a margin without periods": ({"margin": HOUR}, [FOREVER], "add --each"),
    "its own rows": ({}, [FOREVER._replace(name="v")], "its own rows"),
    "no topic": ({}, [], "reads no topic"),
}


@pytest.mark.parametrize("case", RULES)
def test_what_is_refused(case):
    options, sources, refusal = RULES[case]
    definition = Definition(**{"sql": "select _timestamp from t", "time_zone": "UTC"} | options)
    with pytest.raises(InvalidRequest, match=refusal) if refusal else contextlib.nullcontext():
        rules.check_options(definition)
        rules.check_sources("v", definition, sources)


def test_views_follow_the_views_that_they_read():
    assert rules.in_order({"c": ["b", "orders"], "b": ["a"], "a": []}) == ["a", "b", "c"]
    with pytest.raises(InvalidRequest, match="a and b read each other"):
        rules.in_order({"a": ["b"], "b": ["a"]})


def tens(margin=0, *timestamps):
    schedule = Schedule(Grid(lambda time: Period(time // 10 * 10, time // 10 * 10 + 10), margin))
    for time in timestamps:
        schedule.touch(time, time)
    return schedule


def lose_records(schedule, complete_from):
    schedule.follow(decide(schedule.finality.grid, [], FinalRows(), DAY, complete_from))


def starts(periods):
    return [period.since for period in periods]


@pytest.mark.parametrize(
    ("time", "due"), [(15, [10]), (11, [0, 10]), (12, [10]), (17, [10]), (18, [10, 20]), (29, [20, 30]), (41, [30, 40])]
)
def test_a_record_touches_its_period_and_those_whose_margin_has_it(time, due):
    schedule = tens(2, 5, 15, 25)
    schedule.due.clear()
    schedule.touch(time, time)
    assert sorted(starts(schedule.due)) == due


@pytest.mark.parametrize(("complete_from", "open_from"), [(EARLIEST, EARLIEST), (8, 10), (9, 20), (18, 20)])
def test_a_period_is_final_once_its_margin_has_lost_a_record(complete_from, open_from):
    schedule = tens(2, 5, 15, 25)
    lose_records(schedule, complete_from)
    schedule.touch(15, 15)
    schedule.touch_all()
    assert schedule.finality.open_from == open_from
    assert sorted(starts(schedule.due)) == [start for start in (0, 10, 20) if start >= open_from]


def test_the_present_period_comes_first_and_needs_only_its_own_records():
    schedule = tens(2, 995, 5, 15, 25)
    assert starts(schedule.ready(25, ALWAYS, 0)) == [20, 990, 0, 10]
    assert starts(schedule.ready(25, Period(18, 32), 0)) == [20]
    assert schedule.ready(25, Period(20, 32), 0) == []


def test_old_periods_get_their_turn_although_all_keep_being_touched():
    schedule = tens(0, 5, 15, 25)
    computed = []
    for _ in range(3):
        computed.append(schedule.ready(99, ALWAYS, 0)[0])
        schedule.finish(computed[-1])
        schedule.touch_all()
    assert sorted(starts(computed)) == [0, 10, 20]


def test_a_failed_period_waits_while_the_others_go_on_and_ends_with_its_records():
    schedule = tens(0, 5, 15)
    error = InvalidRequest("no")
    schedule.fail(Period(0, 10), error, duration=60, now=100)
    assert (starts(schedule.ready(15, ALWAYS, 699)), schedule.error, schedule.retry_at) == ([10], error, 700)
    assert starts(schedule.ready(15, ALWAYS, 700)) == [10, 0]
    lose_records(schedule, 1)
    assert schedule.error is None


def test_the_check_takes_the_last_periods_before_those_of_a_wrong_clock():
    assert starts(tens(0, 5, 15, 25, 35, 995).latest(3, 36)) == [10, 20, 30]
    assert starts(tens(0, 35, 995).latest(3, 36)) == [30, 990]


def test_the_check_takes_periods_without_records_only_between_others():
    assert starts(tens(2, 11, 38).latest(3, 99)) == [10, 30]
    assert starts(tens(2, 11, 31).latest(3, 99)) == [10, 20, 30]
    assert starts(tens(2, 11).latest(3, 99)) == [10]


def days(margin):
    return Grid(lambda time: Period(time // DAY * DAY, time // DAY * DAY + DAY), margin)


def test_a_period_is_present_until_a_minute_after_its_margin():
    end = 9 * DAY + HOUR + ENDING_MS
    assert days(HOUR).present(end - 1) == Period(8 * DAY - HOUR, 10 * DAY + HOUR)
    assert days(HOUR).present(end) == Period(9 * DAY - HOUR, 10 * DAY + HOUR)


def test_the_deadlines_come_before_a_period_ends_and_before_its_first_record_expires():
    deadlines = [9 * DAY]
    for _ in range(3):
        deadlines.append(days(HOUR).deadline(deadlines[-1], [2 * DAY]))
    assert deadlines[1:] == [9 * DAY + HOUR + 30_000, 10 * DAY - HOUR - 30_000, 10 * DAY + HOUR + 30_000]


def test_the_pace():
    assert pause_after(0.1) == pytest.approx(0.4)
    assert [retry_pause(last, 0) for last in (0, 1, 8, 600)] == [1, 2, 15, 15]


def test_only_the_rounding_of_floats_is_no_difference():
    assert is_close({"a": [0.1 + 0.2, None], "b": 3}, {"a": [0.3, None], "b": 3.0000000000000004})
    assert not is_close({"a": 10**12}, {"a": 10**12 + 1})
    assert not is_close({"a": 1.0}, {"a": 1.001})


def test_a_note_fits_an_offset_however_long_the_sql_is():
    short = Definition("select 'ä' from t", each="day", archive="/mnt/nas")
    long = Definition("select '\"' " * 2000)
    texts = [encode_note(short, 2, 17), "stream app", "", '{"turn": 9}', encode_note(short, 1, 99)]
    note = find_note(GroupOffset(metadata=text) for text in texts)
    assert (note.definition, note.refreshed_at, note.is_cut) == (Definition(short.sql, each="day"), 17, False)
    text = encode_note(long, 1, 0)
    assert len(text) <= NOTE_MAX
    cut = find_note([GroupOffset(metadata=text)])
    assert (cut.is_cut, cut.digest, long.sql.startswith(cut.definition.sql)) == (True, long.digest, True)


def test_a_note_can_be_read_without_duckdb():
    program = "import sys, zbroker.data.views.definition; sys.exit(bool({'duckdb', 'pyarrow'} & set(sys.modules)))"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_the_clock_is_noticed():
    assert all(
        map(may_read_clock, ["select NOW ()", "where t > current_date - 1", "select age(t)", "ago(interval 1 day)"])
    )
    assert not any(map(may_read_clock, ["select age, now_on, average(x) from today"]))


def test_a_view_in_trouble_is_a_finding_that_hides_its_cause_from_the_public_port():
    failed = FailedBridges()
    failed.add("a", [BridgeFailure("a", "s3cret", is_view=True), BridgeFailure("a", "a bridge")], 0)
    failed.add("b", [BridgeFailure("b", "differs", is_view=True, is_warning=True)], 0)
    assert failed.causes(1) == {"a": "a bridge"}
    checks = [check for check in NODE_CHECKS if check.code.startswith("view_")]
    found = run_checks(checks, NodeFacts(node="node1", failed_views=failed.views()))
    assert [(one.code, one.subject, one.unhealthy) for one in found] == [
        ("view_failing", "a", True),
        ("view_may_be_wrong", "b", False),
    ]
    assert "differs" not in without_data(found[1]).sentence
    assert ("s3cret" in found[0].sentence, "s3cret" in without_data(found[0]).sentence) == (True, False)
    failed.add("a", [BridgeFailure("a", is_view=True)], 2)
    assert [one.name for one in failed.views()] == ["b"]


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZBROKER_STATE_DIR", str(tmp_path_factory.mktemp("state")))
        with contextlib.closing(Cache(None)) as found:
            found.connection.execute("create table t (a int, b int, c timestamp)")
            yield found


KEYS = {
    "select a, count(*) from t group by a": ["a"],
    "select sum(b), t.a as x, c::date as day from t group by c::date, A": ["x", "day"],
    "select a as x, b, max(c) from t group by x, 2 order by 1 limit 3": ["x", "b"],
    "select a, 7 as k, now() as at, current_date as d, sum(b) as s, s * 2 as twice from t group by all": ["a"],
    "select a, round(geomean(b)) as g, list_sum([a, b]) as both_ from t group by all": ["a", "both_"],
    "select * exclude (c), count(*) from t group by all": ["a", "b"],
    "select a, b, sum(sum(b)) over () from t group by rollup (a, b)": ["a", "b"],
    "with s as (select a, count(*) as n from t group by a) select max(n) from s": [],
    "select a from t group by a union all select b from t group by b": [],
    "select a, b from t": [],
}


@pytest.mark.parametrize("sql", KEYS)
def test_the_default_key(cache, sql):
    select = syntax_tree(cache.connection, sql)["statements"][0]["node"]
    assert grouped_columns(select, cache.connection.sql(sql).columns) == KEYS[sql]


@pytest.mark.parametrize(
    ("column", "has_margin", "is_refused"),
    [
        ("sum(a) over (order by Day)", True, True),
        ("1 + count(*) over by_time", False, True),
        ("max(a) over (partition by _key order by _timestamp)", False, True),
        ("max(a) over (partition by Plug order by day)", False, True),
        ("sum(a) over (partition by _key order by _timestamp)", True, False),
        ("sum(a) over (partition by _key, day order by _timestamp)", False, False),
        ("sum(a) over (partition by order_id order by _timestamp)", False, False),
        ("sum(a) over (order by day rows between current row and unbounded following)", False, True),
        ("sum(a) over (partition by batch order by _timestamp)", True, False),
        ("sum(a) over (partition by day order by _timestamp)", False, False),
        ("sum(a) over (partition by label order by _timestamp)", False, False),
        ("avg(a) over (order by _timestamp rows 3 preceding)", False, False),
        ("lag(a) over by_time", False, False),
        ("sum(a) over (order by b)", False, False),
    ],
)
def test_what_is_a_running_total(cache, column, has_margin, is_refused):
    rows = "select *, _key as plug, strftime(_timestamp, '%Y-%m-%d') as label from t"
    sql = f"select _timestamp::date as day, {column} from ({rows}) window by_time as (order by _timestamp)"
    select = syntax_tree(cache.connection, sql)["statements"][0]["node"]
    assert bool(find_running_total(select, ["day"], has_margin=has_margin)) == is_refused


@pytest.mark.parametrize(
    ("zone", "each", "moment", "start", "hours"),
    [
        ("Europe/Berlin", "hour", "2026-10-25T02:10+02:00", "2026-10-25T02:00+02:00", 2),
        ("Europe/Berlin", "hour", "2026-10-25T02:10+01:00", "2026-10-25T02:00+02:00", 2),
        ("Europe/Berlin", "day", "2026-03-29T23:59+02:00", "2026-03-29T00:00+01:00", 23),
        ("Europe/Berlin", "week", "2026-10-25T23:59+01:00", "2026-10-19T00:00+02:00", 169),
        ("Europe/Berlin", "month", "2026-10-01T00:00+02:00", "2026-10-01T00:00+02:00", 745),
        ("Asia/Kathmandu", "hour", "2026-03-03T10:59+05:45", "2026-03-03T10:00+05:45", 1),
        ("America/Santiago", "day", "2026-09-06T12:00-03:00", "2026-09-06T01:00-03:00", 23),
        ("Europe/Berlin", "day", "1970-01-01T00:00+00:00", "1970-01-01T00:00+01:00", 24),
    ],
)
def test_periods_follow_the_zone(cache, zone, each, moment, start, hours):
    connection = cache.connect()
    connection.execute(f"set TimeZone = '{zone}'")
    at, since = (int(datetime.fromisoformat(text).timestamp()) * 1000 for text in (moment, start))
    assert Calendar(connection, each).period_at(at) == Period(since, since + hours * HOUR)


def test_the_cache_reaches_no_other_file(cache, tmp_path):
    (tmp_path / "own.csv").write_text("a\n1\n")
    with pytest.raises(duckdb.PermissionException):
        cache.connect().execute(f"from read_csv('{tmp_path / 'own.csv'}')")


def test_a_small_table_that_keeps_changing_does_not_grow(cache):
    table = cache.new_table_name()
    cache.connection.execute(f"create table {table} as from range(5000); delete from {table} where range > 1")
    cache.checkpoint()
    cache.connection.execute(f"insert into {table} values (7)")
    assert cache.connection.execute(f"select rowid, range from {table}").fetchall() == [(0, 0), (1, 1), (2, 7)]


def test_a_cache_removes_the_folders_of_killed_processes_only(state_folder):
    left = state_folder / "view-cache-left"
    left.mkdir(parents=True)
    for name in ("lock", "cache.db"):
        (left / name).touch()
    with contextlib.closing(Cache(None)) as first, contextlib.closing(Cache(None)) as second:
        assert set(state_folder.glob("view-*")) == {first.folder, second.folder}
    assert not list(state_folder.glob("view-*"))

"""Schedules, failures and output, without a process."""

from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from zbroker.base.service_reports import encode_report
from zbroker.core.broker.services.failures import Failures
from zbroker.core.metadata.health.service_checks import FailingService
from zbroker.node.services import launch
from zbroker.node.services.history import Exit, History
from zbroker.node.services.last_runs import LastRuns
from zbroker.node.services.output import BURST_LINES, LINE_MAX, Output
from zbroker.node.services.schedule import LastRun, Schedule
from zbroker.protocol.messages import ServiceCopy

BERLIN = ZoneInfo("Europe/Berlin")
DAY = 86_400


def at(text, zone=UTC):
    return datetime.fromisoformat(text).replace(tzinfo=zone).timestamp()


def schedule_of(expression, zone, began):
    return Schedule(LastRun(expression, began), zone, print)


def runs_of(schedule, times, zone=UTC):
    runs = []
    for now in times:
        schedule.on_tick(now, zone)
        if schedule.is_due(now):
            runs.append(now)
            schedule.on_start(now)
            schedule.on_outcome(now, 0)
    return runs


def minutes(start, days):
    return range(int(start), int(start + days * DAY), 60)


@pytest.mark.parametrize("night", ["2027-03-28", "2027-10-31"])
def test_summer_time_neither_drops_nor_doubles_a_run(night):
    start = at(night, BERLIN)
    assert len(runs_of(schedule_of("30 2 * * *", BERLIN, start), minutes(start, 0.5), BERLIN)) == 1
    assert len(runs_of(schedule_of("*/30 * * * *", BERLIN, start - 1), minutes(start, 0.5), BERLIN)) == 24


def test_a_restart_in_the_repeated_hour_repeats_no_run():
    second_pass = at("2027-10-31T01:10")
    assert schedule_of("30 2 * * *", BERLIN, second_pass).next_run == at("2027-11-01T02:30", BERLIN)


def test_the_runs_of_a_holiday_are_made_up_once():
    back = at("2027-01-20T08:00")
    schedule = schedule_of("0 2 * * *", UTC, at("2027-01-01T02:00"))
    assert runs_of(schedule, minutes(back, 1)) == [back, at("2027-01-21T02:00")]


def test_a_clock_that_is_set_back_a_little_repeats_no_run():
    schedule = schedule_of("0 2 * * *", UTC, at("2027-01-01T02:00"))
    assert runs_of(schedule, minutes(at("2027-01-01T01:00"), 0.5)) == []


def test_a_boot_in_1970_adds_no_run_once_the_clock_is_set():
    schedule = schedule_of("0 2 * * *", UTC, at("2027-01-01T02:00"))
    assert runs_of(schedule, [*minutes(0, 0.01), *minutes(at("2027-01-01T09:00"), 1)]) == [at("2027-01-02T02:00")]


def test_a_run_in_the_far_future_does_not_end_the_schedule():
    schedule = schedule_of("0 2 * * *", UTC, at("2090-01-01T02:00"))
    assert runs_of(schedule, minutes(at("2027-01-01T09:00"), 1)) == [at("2027-01-02T02:00")]


def test_a_service_that_runs_for_five_minutes_between_its_ends_does_not_fail():
    history = History()
    for now in range(0, DAY, 300):
        history.on_running(300)
        history.on_exit(Exit(1, now), is_scheduled=False)
        assert not history.is_failing


@pytest.mark.parametrize(
    ("runs_s", "recovery_s"),
    [((1, 1, 9), 30), ((1, 10, 1), 300), ((200, 200, 200), 300), ((299, 1, 1), 300), ((28, 3, 3, 3), 30)],
)
def test_three_ends_fail_until_the_service_has_run_for_much_longer(runs_s, recovery_s):
    history = History()
    for number, ran_s in enumerate(runs_s):
        assert history.is_failing == (number >= 3)
        history.on_running(ran_s)
        history.on_exit(Exit(0, number * ran_s), is_scheduled=False)
    history.on_running(recovery_s - 1)
    assert history.is_failing
    history.on_running(recovery_s)
    assert not history.is_failing


@pytest.mark.parametrize("ends_at_start", [True, False])
@pytest.mark.parametrize("place", ["here", "elsewhere"])
def test_a_start_that_succeeds_on_any_node_ends_only_a_failure_to_start(place, ends_at_start):
    failures = Failures()
    failing = [FailingService("archive", "ended with status 1", is_scheduled=False, ends_at_start=ends_at_start)]
    for _ in range(2):
        failures.update({"archive": "1"}, [], failing, (), ())
    running = ServiceCopy(name="archive", state="running", pid=7, age=30_000)
    if place == "here":
        failures.update({"archive": "1"}, [running], [], (), ())
    else:
        failures.update({"archive": "1"}, [], [], (), ["archive"])
    assert ("archive" in failures.unresolved) != ends_at_start


def test_a_move_does_not_hide_that_a_service_keeps_ending():
    history = History()
    for now in (0, 60, 120):
        history.on_standby()
        history.on_exit(Exit(1, now), is_scheduled=False)
    assert history.is_failing


def test_a_damaged_file_of_last_runs_is_reported_and_replaced(tmp_path):
    events = []
    (tmp_path / "services.json").write_bytes(b"\0" * 40)
    runs = LastRuns(tmp_path, lambda event, **_: events.append(event))
    assert runs.get("a") is None
    runs.save("a", LastRun("0 2 * * *", 5.0))
    assert LastRuns(tmp_path, None).get("a") == LastRun("0 2 * * *", 5.0)
    assert events == ["service_runs_unknown"]


@pytest.fixture
def logged():
    return []


@pytest.fixture
def output(logged):
    return Output("a", lambda _event, **facts: logged.append(facts.get("line", facts.get("lines"))))


def test_output_becomes_lines_of_a_limited_length(output, logged):
    for data in (b"one\r\ntw", b"o \xff\x1b[2J\n", b"x" * 50_000, b"y" * 50_000, b"\nlast"):
        output.feed(data, 0)
    output.finish(0)
    assert logged == ["one", "two \\xff\x1b[2J", "x" * LINE_MAX + "…", "last"]
    assert output.last_lines()[1] == "two \\xff\\x1b[2J"


def test_a_flood_is_counted_and_its_last_lines_are_kept(output, logged):
    output.feed(b"".join(b"%d\n" % number for number in range(10_000)), 0)
    output.finish(0)
    assert logged == [*map(str, range(BURST_LINES)), 10_000 - BURST_LINES]
    assert output.last_lines()[-1] == "9999"


def test_the_reports_of_bridges_are_no_output(output, logged):
    output.feed(encode_report("in", has_moved=False) + encode_report("out", has_moved=True), 7)
    assert (output.bridges, logged, output.last_lines()) == ({"in": None, "out": 7}, [], [])


def test_the_last_lines_of_a_crash_outlast_the_limit_and_the_next_process(output, logged):
    output.feed(b"reading\n" * 1000 + b"ValueError", 0)
    output.finish(0)
    output.keep_last_lines("ended with status 1")
    output.feed(b"new\n" * 1000, 0)
    caption = "zbroker: these were the last lines of a process that ended with status 1"
    assert logged[-2:] == ["ValueError", caption]
    assert output.last_lines() == [*["reading"] * 49, "ValueError", caption, *["new"] * 50]


def test_the_last_lines_of_a_quiet_crash_appear_once(output, logged):
    output.feed(b"ValueError\n", 0)
    output.finish(0)
    output.keep_last_lines("ended with status 1")
    assert logged == output.last_lines() == ["ValueError"]


def test_a_zone_in_posix_form_has_its_summer_time(monkeypatch):
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    for last, following in ("2026-10-24T12:00", "2026-10-25T13:00"), ("2027-03-27T13:00", "2027-03-28T12:00"):
        assert schedule_of("0 14 * * *", launch.local_zone(), at(last)).next_run == at(following)

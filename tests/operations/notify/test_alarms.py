"""Where a URL continues after a reset, and messages that must not look like other news."""

import json
from datetime import UTC, datetime, timedelta, timezone
from unittest.mock import Mock

import pytest

from zbroker import Record
from zbroker.client.records import GroupSummary
from zbroker.operations.notify.alarm_groups import AlarmGroups, moved_by_reset
from zbroker.operations.notify.messages import RecordDigest, list_records
from zbroker.operations.notify.problems import Problem, ProblemId, observe_topic
from zbroker.operations.notify.reports import report
from zbroker.operations.notify.tracker import News, ProblemTracker
from zbroker.streams import App


@pytest.mark.parametrize(
    ("own", "named", "followed", "moved"),
    [(9, 5, 5, None), (2, 5, 5, None), (9, 0, 5, 0), (5, 9, 5, 9), (2, 4, 5, None), (2, 5, None, None)],
)
def test_only_a_reset_forward_skips_records(own, named, followed, moved):
    def offsets(offset):
        return {} if offset is None else {("alarms", 0): offset}

    assert moved_by_reset(offsets(own), offsets(named), offsets(followed)) == offsets(moved)


@pytest.mark.parametrize(("log_start", "resets"), [(5, 0), (2, 1)])
def test_retention_past_the_slowest_url_is_no_reset(log_start, resets, monkeypatch):
    offsets = {"people": 2, "people.followed": 5, "people.0123456789ab": 9}
    monkeypatch.setattr(AlarmGroups, "_offsets", lambda _, group: {("alarms", 0): offsets[group]})
    context = Mock()
    context.settings.topics = []
    context.admin.groups.return_value = [GroupSummary(group, "empty", 0) for group in offsets]
    context.admin.offsets.return_value = {0: log_start}
    sender = Mock()
    AlarmGroups(context, "people", [sender]).group_of(sender)
    assert context.admin.reset_group.call_count == resets


def test_only_a_late_record_is_sent_with_its_time():
    now = datetime(2026, 3, 2, 14, tzinfo=UTC)
    now_ms = int(now.timestamp() * 1000)
    digest = RecordDigest()
    digest.add([Record("alarms", 0, 0, now_ms - 3_600_000, None, b"old", ())])
    digest.add([Record("alarms", 0, 1, now_ms, None, b"new", ())])
    message = list_records("hall", digest.next_lines(), now)
    assert message.body == "alarms: old\n  timestamp: 2026-03-02 13:00:00 UTC\nalarms: new"


NOW = datetime(2026, 3, 2, 14, tzinfo=UTC)


def hours_ago(hours):
    return int(NOW.timestamp() * 1000 - hours * 3_600_000)


def van(*pairs):
    return [Record("alarms", 0, 0, hours_ago(hours), b"van", value, ()) for hours, value in pairs]


def items_for(records, now=NOW):
    digest = RecordDigest()
    digest.add(records)
    return list_records("hall", digest.next_lines(), now).items


def test_equal_records_keep_their_times_if_any_of_them_is_late():
    assert items_for(van((3, b"warm"), (2, b"warm"), (0, b"warm"), (0.01, b"cold"), (0, b"cold"))) == [
        (
            "alarms van: warm (3 times)\n"
            "  timestamps: 2026-03-02 11:00:00 UTC, 2026-03-02 12:00:00 UTC, 2026-03-02 14:00:00 UTC"
        ),
        "alarms van: cold (2 times)",
    ]


def test_a_line_says_when_it_lacks_times():
    (item,) = items_for(van(*((hours, b"warm") for hours in range(30, 0, -1))))
    assert item.startswith("alarms van: warm (30 times)\n  timestamps of the last 20: 2026-03-01 18:00:00 UTC, ")
    assert item.count("UTC") == 20


def test_a_time_that_was_delivered_is_not_sent_again():
    digest = RecordDigest()
    digest.add(van((4, b"warm"), (3, b"warm")))
    lines = digest.next_lines()
    digest.add(van((2, b"warm"), (1, b"warm")))
    digest.on_delivered(lines)
    body = list_records("hall", digest.next_lines(), NOW).body
    assert body.endswith("(2 times)\n  timestamps: 2026-03-02 12:00:00 UTC, 2026-03-02 13:00:00 UTC")


def test_the_records_of_an_alarm_become_sentences_with_local_times():
    app = App("cold")
    app.stream("vans").alarm("celsius", above=-15, after="20m").to("alarms")
    with app.simulate() as test:
        for celsius in [-20, -12, -9.1 - 0.2, -11, -8, -20]:
            test.send("vans", {"celsius": celsius}, key="van")
            test.advance("10m")
        records = van(*((9, json.dumps(record.value).encode()) for record in test.read("alarms")))
    raised, cleared = items_for(records, NOW.astimezone(timezone(timedelta(hours=1), "CET")))
    assert raised == (
        "alarms van: Alarm: celsius above -15 for 20m. It began at 2026-01-01 01:10:00 CET. "
        "The worst value so far is -9.3."
    )
    assert cleared == (
        "alarms van: Cleared: celsius above -15 for 20m. It lasted from 2026-01-01 01:10:00 CET "
        "to 2026-01-01 01:50:00 CET. The worst value was -8."
    )


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (b'{"alarm":"a\\nb","since":0,"worst":true}', r"Alarm: a\nb. It began at 1970-01-01 00:00:00 UTC."),
        (b'{"alarm":"a","since":%d,"worst":null}' % 10**18, f"Alarm: a. It began at timestamp {10**18}."),
        (b'{"alarm":"a","since":0,"worst":1,"hall":2}', None),
        (b'{"alarm":"a","since":"noon","worst":1}', None),
        (b'{"alarm":"a"}', None),
    ],
)
def test_odd_alarms_stay_on_their_line_and_other_records_stay_as_they_are(value, text):
    assert items_for(van((0, value))) == [f"alarms van: {text or value.decode()}"]


def test_a_title_does_not_call_an_unwatched_problem_resolved():
    news = News("unwatched", ProblemId("silent", "readings"), Problem("oven has not written"))
    assert report("hall", [news]).title == "zbroker hall: no longer watched: silent readings"
    assert report("hall", [news, news]).title == "zbroker hall: 2 problems no longer watched"


def test_a_topic_stays_unreadable_until_every_copy_may_read_it():
    refused = ProblemTracker(1, ())
    allowed = ProblemTracker(1, ())
    ledger = {}
    told = []
    for now in range(90):
        for tracker in (refused, allowed):
            refusal = "forbidden" if tracker is refused and now < 60 else ""
            tracker.observe(observe_topic("alarms", refusal), now, datetime(2026, 3, 2, tzinfo=UTC))
            tracker.merge(ledger)
            told += [(news.kind, now < 60) for news in tracker.news()]
            tracker.on_delivered(tracker.news())
            ledger = dict(tracker.ledger)
            tracker.on_saved()
    assert told == [("began", True), ("ended", False)]

"""Where a URL continues after a reset, and messages that must not look like other news."""

from datetime import UTC, datetime
from unittest.mock import Mock

import pytest

from zbroker import Record
from zbroker.client.records import GroupSummary
from zbroker.notify.alarm_groups import AlarmGroups, moved_by_reset
from zbroker.notify.messages import RecordDigest, list_records
from zbroker.notify.problems import Problem, ProblemId, observe_topic
from zbroker.notify.reports import report
from zbroker.notify.tracker import News, ProblemTracker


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

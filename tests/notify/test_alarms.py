"""Where a URL continues after a reset, and messages that must not look like other news."""

from datetime import UTC, datetime
from unittest.mock import Mock

import pytest

from zbroker import Record, TopicPartition
from zbroker.client.records import GroupSummary
from zbroker.errors import Forbidden, UnknownTopic
from zbroker.notify import alarm_starts, shared_ledger
from zbroker.notify.alarm_groups import AlarmGroups, moved_by_reset
from zbroker.notify.alarm_starts import RECREATED, AlarmStarts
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


@pytest.mark.parametrize(
    ("first_id", "expired", "seeks"),
    [("present", [], [("alarms", 0, 7)]), ("deleted", [], []), ("", [], []), ("present", [("alarms", 0)], [])],
)
def test_records_are_skipped_only_in_a_topic_that_is_older_than_the_option(first_id, expired, seeks, monkeypatch):
    monkeypatch.setattr(AlarmStarts, "_first_id", lambda *_: first_id)
    monkeypatch.setattr(AlarmStarts, "_load_earlier_start", Mock())
    context = Mock()
    context.settings.topics = ["alarms"]
    context.admin.describe_group.return_value.offsets = []
    context.admin.describe_topic.return_value = Mock(id="present", partitions=[Mock(start_offset=0, high_watermark=7)])
    context.admin.expired_offsets.return_value = set(expired)
    context.admin.past_end.return_value = Mock(offset=7, is_measured=True)
    consumer = Mock(committed=dict)
    starts = AlarmStarts(context, "people")
    starts.prepare(["alarms"])
    assert list(starts.seek(consumer, "people.1", [TopicPartition("alarms", 0)])) == expired
    assert [call.args for call in consumer.seek.call_args_list] == seeks
    assert [call.args for call in consumer.commit.call_args_list] == [({("alarms", 0): 7},)] * len(seeks)


@pytest.mark.parametrize(
    ("is_measured", "delay_s", "by_time", "start"),
    [(True, 0, 9, 4), (True, 0, 1, 4), (False, 0, 2, 2), (False, 0, 9, 4), (True, 5, 2, 2)],
)
def test_the_history_ends_where_readers_ended_at_the_start(is_measured, delay_s, by_time, start, monkeypatch):
    clock = Mock(time=lambda: 1000.0)
    clock.monotonic.return_value = 10.0
    monkeypatch.setattr(alarm_starts, "time", clock)
    monkeypatch.setattr(AlarmStarts, "_first_id", lambda *_: "id")
    monkeypatch.setattr(AlarmStarts, "_load_earlier_start", Mock())

    def past_end(_topic, _partition, ago_s):
        assert ago_s == 60
        clock.monotonic.return_value += delay_s
        return Mock(offset=4, is_measured=is_measured)

    admin = Mock(past_end=past_end, expired_offsets=lambda _: set())
    admin.describe_group.return_value.offsets = []
    admin.describe_topic.return_value = Mock(id="id", partitions=[Mock(high_watermark=9), Mock(high_watermark=None)])
    admin.offsets.return_value = {0: by_time}
    starts = AlarmStarts(Mock(admin=admin), "people")
    clock.monotonic.return_value += 60
    starts.prepare(["alarms"])
    consumer = Mock(committed=dict)
    starts.seek(consumer, "people.1", [TopicPartition("alarms", 1), TopicPartition("alarms", 0)])
    assert [call.args[1:] for call in consumer.seek.call_args_list] == [(1, ("time", 940_000)), (0, start)]
    consumer.commit.assert_called_once_with({("alarms", 0): start})


def test_a_start_that_cannot_be_saved_gets_one_warning_and_is_saved_later(monkeypatch):
    table = Mock()
    table.get.side_effect = [Forbidden("no"), Forbidden("no"), None]
    monkeypatch.setattr(shared_ledger, "KeyValueTable", Mock(return_value=table))
    context = Mock(cluster_id="c")
    starts = AlarmStarts(context, "people")
    for _ in range(4):
        starts.save_start(["alarms"])
    context.warn.assert_called_once_with("a restart before alarms can be read may skip its records: no")
    table.put.assert_called_once()


@pytest.mark.parametrize(("log_start", "resets"), [(5, 0), (2, 1)])
def test_retention_past_the_slowest_url_is_no_reset(log_start, resets, monkeypatch):
    offsets = {"people": 2, "people.followed": 5, "people.0123456789ab": 9}
    monkeypatch.setattr(AlarmGroups, "_offsets", lambda _, group: {("alarms", 0): offsets[group]})
    context = Mock()
    context.settings.topics = []
    context.admin.groups.return_value = [GroupSummary(group, "empty", 0) for group in offsets]
    context.admin.offsets.return_value = {0: log_start}
    sender = Mock()
    AlarmGroups(context, "people", [sender]).group_of(sender, [])
    assert context.admin.reset_group.call_count == resets


def test_only_a_late_record_is_sent_with_its_time():
    now = datetime(2026, 3, 2, 14, tzinfo=UTC)
    now_ms = int(now.timestamp() * 1000)
    digest = RecordDigest()
    digest.add([Record("alarms", 0, 0, now_ms - 3_600_000, None, b"old", ())])
    digest.add([Record("alarms", 0, 1, now_ms, None, b"new", ())])
    message = list_records("hall", digest.next_lines(), now)
    assert message.body == "alarms: old\n  written: 2026-03-02 13:00:00 UTC\nalarms: new"


def test_a_title_does_not_call_an_unwatched_problem_resolved():
    news = News("unwatched", ProblemId("silent", "readings"), Problem("oven has not written"))
    assert report("hall", [news]).title == "zbroker hall: no longer watched: silent readings"
    assert report("hall", [news, news]).title == "zbroker hall: 2 problems no longer watched"


@pytest.mark.parametrize("is_created_late", [False, True])
def test_a_topic_that_was_created_again_gets_one_notice(is_created_late, monkeypatch):
    rows = {}
    table = Mock(get=rows.get, put=lambda key, value: rows.update({key: Mock(value=value)}))
    monkeypatch.setattr(shared_ledger, "KeyValueTable", Mock(return_value=table))
    context = Mock(cluster_id="c")
    context.settings.topics = ["alarms"]
    context.admin.describe_group.return_value.offsets = []
    context.admin.expired_offsets.return_value = set()
    places = [TopicPartition("alarms", number) for number in range(2)]

    def notices(topic_id, committed=(), *, is_missing=False):
        topic = Mock(id=topic_id, partitions=[Mock(), Mock()])
        context.admin.describe_topic.side_effect = [UnknownTopic("no") if is_missing else topic, topic, topic]
        starts = AlarmStarts(context, "people")
        starts.prepare(["alarms"])
        return starts.seek(Mock(committed=lambda: committed), "people.1", places)

    assert notices("old", is_missing=is_created_late) == {}
    assert notices("new") == {places[0]: RECREATED}
    assert notices("new", places[:1]) == {}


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

"""Where a URL without offsets starts: at its topic's stored start, and in doubt at the first record."""

import json
import zlib
from unittest.mock import MagicMock, Mock

import pytest

from zbroker import TopicPartition
from zbroker.errors import Forbidden, UnknownTopic
from zbroker.operations.notify import alarm_starts, shared_ledger
from zbroker.operations.notify.alarm_starts import EXPIRED, RECREATED, AlarmStarts

FIRST = TopicPartition("alarms", 0)
EVERYTHING = None
"""No seek: the consumer starts at the first record."""


class Site:
    """A table, a clock, and a partition that gets a record each second, so that an offset is a time."""

    def __init__(self, monkeypatch):
        self.now = 1000
        self.clock_error_s = 0
        self.answer_s = 0
        self.is_measured = True
        self.topic = Mock(id="first", partitions=[Mock(start_offset=0, high_watermark=1)])
        self.rows = {}
        self.table = MagicMock(get=self.rows.get, put=lambda key, value: self.rows.update({key: Mock(value=value)}))
        self.admin = Mock(describe_topic=self._describe, past_end=self._past_end)
        self.admin.expired_offsets.return_value = set()
        self.commit()
        monkeypatch.setattr(shared_ledger, "KeyValueTable", Mock(return_value=self.table))
        clock = Mock(time=lambda: self.now + self.clock_error_s, monotonic=lambda: self.now)
        monkeypatch.setattr(alarm_starts, "time", clock)

    def _describe(self, _name):
        if isinstance(self.topic, Exception):
            raise self.topic
        return self.topic

    def _past_end(self, _topic, _partition, ago_s):
        self.now += self.answer_s
        return Mock(offset=max(0, self.now - ago_s), is_measured=self.is_measured)

    def commit(self, **offsets):
        commits = [Mock(topic=topic, partition=0, offset=offset) for topic, offset in offsets.items()]
        self.admin.describe_group.return_value.offsets = commits

    def start_copy(self, topic="alarms"):
        context = Mock(cluster_id="c", admin=self.admin)
        context.settings.topics = [topic]
        starts = AlarmStarts(context, "people")
        starts.save()
        self.now += 100
        return starts

    def seek(self, starts):
        """Returns the offset at which a copy starts, and its notice."""
        consumer = Mock(committed=dict)
        notices = starts.seek(consumer, "people.1", [FIRST])
        return consumer.seek.call_args.args[2] if consumer.seek.called else EVERYTHING, notices.get(FIRST)


@pytest.fixture
def site(monkeypatch):
    return Site(monkeypatch)


@pytest.mark.parametrize("refusal", [None, Forbidden("no"), UnknownTopic("no")])
def test_every_copy_starts_at_the_first_copys_start(site, refusal):
    topic = site.topic
    site.topic = refusal or topic
    first = site.start_copy()
    site.topic = topic
    assert site.seek(site.start_copy()) == (1000, None)
    assert site.seek(first) == (1000, None)


def test_a_topic_that_is_added_to_a_group_has_its_own_start(site):
    site.start_copy("doors")
    site.commit(doors=5)
    assert site.seek(site.start_copy()) == (1100, None)


@pytest.mark.parametrize("doubt", ["older node", "slow answer", "no leader", "no table"])
def test_in_doubt_every_record_is_sent(site, doubt):
    site.is_measured = doubt != "older node"
    site.answer_s = 5 if doubt == "slow answer" else 0
    if doubt == "no leader":
        site.topic.partitions[0].high_watermark = None
    if doubt == "no table":
        site.table.get = Mock(side_effect=Forbidden("no"))
    assert site.seek(site.start_copy()) == (EVERYTHING, None)


@pytest.mark.parametrize("error_s", [-900, -50, 50, 900])
def test_a_clock_that_is_set_while_a_copy_runs_skips_no_record(site, error_s):
    starts = site.start_copy()
    site.clock_error_s = error_s
    offset, _ = site.seek(starts)
    assert offset is EVERYTHING or offset <= 1000


def test_the_named_groups_offset_comes_before_the_start(site):
    starts = site.start_copy()
    site.commit(alarms=7)
    assert site.seek(starts) == (7, None)


def test_expired_offsets_get_a_notice_and_the_records_since_the_start(site):
    site.start_copy()
    site.admin.expired_offsets.return_value = {FIRST}
    assert site.seek(site.start_copy()) == (1000, EXPIRED)


@pytest.mark.parametrize("is_created_late", [False, True])
def test_a_topic_that_was_created_again_gets_a_notice_and_is_sent_whole(site, is_created_late):
    topic = site.topic
    if is_created_late:
        site.topic = UnknownTopic("no")
    starts = site.start_copy()
    site.topic = topic
    assert site.seek(starts) == (1000, None)
    topic.id = "second"
    assert site.seek(site.start_copy()) == (EVERYTHING, RECREATED)


@pytest.mark.parametrize(
    ("rows", "offsets", "expected"),
    [
        ({}, {"alarms": 7}, (7, None)),
        ({}, {"doors": 7}, (EVERYTHING, None)),
        ({"topic/people/alarms": [""]}, {}, (EVERYTHING, None)),
        ({"topic/people/alarms": ["", "deleted"]}, {}, (EVERYTHING, RECREATED)),
        ({"refused/people/alarms": [400_000]}, {}, (400, None)),
    ],
)
def test_the_state_of_earlier_releases_loses_no_alarm(site, rows, offsets, expected):
    for key, row in rows.items():
        site.table.put(key, zlib.compress(json.dumps(row).encode()))
    site.commit(**offsets)
    assert site.seek(site.start_copy()) == expected

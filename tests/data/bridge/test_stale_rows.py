"""When `--upsert` warns that a table may keep the rows of deleted keys."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from support.bridges import fill

from zbroker import TopicPartition
from zbroker.data.bridge.sql import stale_rows
from zbroker.protocol.messages import Topic


@pytest.mark.parametrize("is_running", [False, True])
def test_only_tombstones_that_were_removed_ahead_of_written_rows_cause_a_warning(monkeypatch, is_running):
    monkeypatch.setattr(stale_rows, "CHECK_INTERVAL_S", 0)
    job, admin = Mock(), Mock()
    positions = Mock(topics={"t": Topic(name="t", settings={"cleanup": "compact"})}, is_recreated=lambda _: False)
    checker = stale_rows.StaleRows(job, admin, positions)
    for position, removed_below, warnings in [(None, 9, 0), (5, 9, 0), (20, 20, 0), (20, 21, 1), (20, 21, 1)]:
        positions.next_offset.return_value = position
        admin.read.return_value.tombstones = removed_below
        if is_running or position is None:
            checker.check_progress([SimpleNamespace(topic="t", partition=0, offset=30)])
        else:
            checker.check_starts([TopicPartition("t", 0)])
        assert job.warn_seldom.call_count == warnings


def test_a_recreated_topic_causes_one_warning(servers, admin, topic, load):
    fill(servers, topic, [b"1"], [b"old"])
    assert "warning" not in load("--upsert")[1]
    admin.delete_topic(topic)
    admin.create_topic(topic, partitions=2)
    fill(servers, topic, [b"1"], [b"new"])
    assert load("--upsert")[1].count("was created again") == 1
    assert "warning" not in load("--upsert")[1]

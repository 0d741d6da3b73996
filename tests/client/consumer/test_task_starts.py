"""A stream app's worker may stop before its group has an offset in each commit log."""

from types import SimpleNamespace

import pytest

from zbroker import TopicPartition
from zbroker.client.consumer.group_starts import GroupStarts
from zbroker.protocol.messages import FetchOffsetsReply


@pytest.mark.parametrize(("topic", "warns"), [("vans", True), ("_streams.cold.hours.commits", False)])
def test_only_skipped_records_that_the_member_would_read_are_warned_of(topic, warns, caplog):
    fetcher = SimpleNamespace(start_position=lambda _: "latest", settings=SimpleNamespace(starts={}, until_end=False))
    starts, tp = GroupStarts("cold", fetcher), TopicPartition(topic, 0)
    starts.on_offsets(FetchOffsetsReply(has_deleted_offsets=True))
    assert starts.choose(tp, "id") == "latest"
    starts.on_start_found(tp, 11)
    assert ("has no offset" in caplog.text) == warns

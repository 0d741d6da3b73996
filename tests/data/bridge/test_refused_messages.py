"""A write to the topic of `--errors-to` counts for a bridge's waits."""

from math import inf
from time import monotonic
from unittest.mock import Mock

from zbroker.data.bridge.set_aside.error_topic import Message
from zbroker.data.bridge.set_aside.refused_messages import RefusedMessages
from zbroker.data.bridge.waits import Waits
from zbroker.errors import InvalidRecord


def test_a_bridge_waits_while_its_topic_for_errors_takes_nothing():
    waits = Waits(10)
    topic = Mock(moved_at=-inf)
    topic.wait.side_effect = [False, False, True]
    refused = RefusedMessages(Mock(waits=waits), topic)
    refused.add(InvalidRecord("no number"), None, Message(None, b"ovf", (), 0))
    assert not refused.wait()
    later = monotonic() + 40
    assert "--errors-to" in waits.longest(later, messages=7).cause
    topic.moved_at = later
    assert not refused.wait()
    assert waits.longest(later, messages=7) is None
    assert refused.wait()
    assert waits.longest(later + 40, messages=7) is None

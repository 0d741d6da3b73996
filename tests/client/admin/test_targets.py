"""`target_of` decides for the gateways and the stream apps which node answers a request."""

from __future__ import annotations

import pytest

from zbroker.client.admin.requests import GroupCoordinator, QueueCoordinator, TransactionCoordinator, target_of
from zbroker.client.records import TopicPartition
from zbroker.protocol import messages


@pytest.mark.parametrize(
    ("message", "target"),
    [
        (messages.Produce(topic="readings", partition=2), TopicPartition("readings", 2)),
        (messages.FetchOffsets(group="archive"), GroupCoordinator("archive")),
        (messages.DescribeQueue(queue="jobs"), QueueCoordinator("jobs")),
        (messages.InitProducerId(transactional_id="oven"), TransactionCoordinator("oven")),
        (messages.InitProducerId(), None),
        (messages.FindCoordinator(group="archive"), None),
        (messages.DeclareQueue(queue="jobs", topics=["readings"]), None),
    ],
)
def test_a_request_goes_to_whoever_holds_what_it_names(message, target):
    assert target_of(message) == target
